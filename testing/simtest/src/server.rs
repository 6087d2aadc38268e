//! A server of an anycast group: the state machine of `dmux member` on a simulated socket.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dmux_controller::model::GroupAddress;
use dmux_host::member::direct_return::DirectReturn;
use dmux_host::member::{Answer, MemberConfig, MemberCore};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use crate::certs;
use crate::topology::{REGISTRATION, Site, address};
use crate::world::{Clock, Port, World};

/// Timeout of an answer, as in `dmux member`.
const ANSWERS_WITHIN: Duration = Duration::from_millis(500);
const RENEWALS: u32 = 4;

/// The options of `dmux member`, and the server's health.
#[derive(Debug, Clone, Copy)]
pub struct ServerOptions {
    pub weight: u16,
    pub backup: bool,
    pub direct: bool,
    pub close_on_failure: Option<bool>,
    /// Its own health checks fail.
    pub is_failing: bool,
    /// It asks for the gateway's checks, and answers none.
    pub is_unreachable: bool,
    /// It asks for them, and answers.
    pub is_checked: bool,
}

impl ServerOptions {
    pub const DEFAULT: Self = Self {
        weight: 1,
        backup: false,
        direct: false,
        close_on_failure: None,
        is_failing: false,
        is_unreachable: false,
        is_checked: false,
    };
}

/// The machine of a server, at the address of the router with the same number.
pub struct Server {
    world: Arc<World>,
    n: usize,
    running: Option<AbortHandle>,
    is_stopping: Arc<AtomicBool>,
}

impl Server {
    /// Starts a server.
    pub fn start(world: &Arc<World>, n: usize, home: Site, group: GroupAddress) -> Result<Self, String> {
        Self::start_with(world, n, home, group, ServerOptions::DEFAULT)
    }

    pub fn start_with(
        world: &Arc<World>,
        n: usize,
        home: Site,
        group: GroupAddress,
        options: ServerOptions,
    ) -> Result<Self, String> {
        let mut server = Self { world: world.clone(), n, running: None, is_stopping: Arc::default() };
        let (inbox, datagrams) = mpsc::unbounded_channel();
        world.set_port(address(n), Port { home, path: home, inbox: Some(inbox) });
        let config = MemberConfig {
            group: group.address,
            transport: group.transport.number(),
            member: address(n),
            weight: options.weight,
            backup: options.backup,
        };
        let mut core = MemberCore::new(config, certs::server(n, group)?);
        core.set_draining(options.is_failing);
        core.set_close_on_failure(options.close_on_failure);
        if !options.is_unreachable {
            world.answering.lock().insert(*address(n).ip());
        }
        core.set_check((options.is_unreachable || options.is_checked).then(|| b"?".to_vec()));
        let direct = options.direct.then(|| (*group.address.ip(), DirectReturn::default()));
        let serving = serve(world.clone(), n, core, direct, server.is_stopping.clone(), datagrams);
        server.running = Some(tokio::spawn(serving).abort_handle());
        Ok(server)
    }

    /// Ends `dmux member` by SIGTERM, at its next renewal.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Cuts the power.
    pub fn pull(&mut self) {
        if let Some(running) = self.running.take() {
            running.abort();
            self.world.answering.lock().remove(address(self.n).ip());
        }
    }

    /// Anycast routes its datagrams to another gateway.
    pub fn route(&self, path: Site) {
        if let Some(port) = self.world.port(address(self.n)) {
            self.world.set_port(address(self.n), Port { path, ..port });
        }
    }
}

async fn serve(
    world: Arc<World>,
    n: usize,
    mut core: MemberCore,
    mut direct: Option<(Ipv4Addr, DirectReturn)>,
    is_stopping: Arc<AtomicBool>,
    mut datagrams: mpsc::UnboundedReceiver<(SocketAddrV4, Vec<u8>)>,
) {
    loop {
        let is_last = is_stopping.load(Ordering::Relaxed);
        if is_last {
            core.set_stopping();
        }
        let now = world.wall(Clock::Router(n));
        let nonce = world.net.pick(0..u64::MAX);
        let mut source = address(n);
        let question = match &direct {
            Some((group, path)) => {
                if path.is_from_group() {
                    source.set_ip(*group);
                }
                path.ask(&mut core, now, nonce)
            }
            None => core.ask(now, nonce, false),
        };
        world.from_host(address(n), source, REGISTRATION, &question);
        let answer = async {
            loop {
                let (_, payload) = datagrams.recv().await?;
                if let Some(answer) = core.answer(&payload) {
                    return Some(answer);
                }
            }
        };
        let mut answer = tokio::time::timeout(ANSWERS_WITHIN, answer).await.ok().flatten();
        if let Some((_, path)) = &mut direct {
            if answer.is_some() {
                path.note_answered(&core);
            }
            answer = path.on_answer(answer);
        }
        let pause = match answer {
            Some(Answer::Joined(_)) if is_last => return,
            Some(Answer::Joined(lease)) => lease / RENEWALS,
            Some(Answer::Refused { .. }) => Duration::from_secs(1),
            Some(Answer::Again) | None => Duration::ZERO,
        };
        tokio::time::sleep(pause).await;
    }
}

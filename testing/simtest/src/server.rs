//! A server of an anycast group: the state machine of `dmux member` on a simulated socket.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_controller::model::GroupAddress;
use dmux_host::member::{Answer, MemberConfig, MemberCore};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use crate::certs;
use crate::topology::{REGISTRATION, Site, address};
use crate::world::{Clock, Port, World};

/// Timeout of an answer, as in `dmux member`.
const ANSWERS_WITHIN: Duration = Duration::from_millis(500);
const RENEWALS: u32 = 4;

/// The machine of a server, at the address of the router with the same number.
pub struct Server {
    world: Arc<World>,
    n: usize,
    running: Option<AbortHandle>,
}

impl Server {
    /// Starts a server.
    pub fn start(world: &Arc<World>, n: usize, home: Site, group: GroupAddress) -> Result<Self, String> {
        let mut server = Self { world: world.clone(), n, running: None };
        let (inbox, datagrams) = mpsc::unbounded_channel();
        world.set_port(address(n), Port { home, path: home, inbox: Some(inbox) });
        let config = MemberConfig {
            group: group.address,
            transport: group.transport.number(),
            member: address(n),
            weight: 1,
            backup: false,
        };
        let core = MemberCore::new(config, certs::server(n, group)?);
        server.running = Some(tokio::spawn(serve(world.clone(), n, core, datagrams)).abort_handle());
        Ok(server)
    }

    /// Cuts the power.
    pub fn pull(&mut self) {
        if let Some(running) = self.running.take() {
            running.abort();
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
    mut datagrams: mpsc::UnboundedReceiver<(SocketAddrV4, Vec<u8>)>,
) {
    loop {
        let question = core.ask(world.wall(Clock::Router(n)), world.net.pick(0..u64::MAX), false);
        world.from_router(address(n), REGISTRATION, &question);
        let answer = async {
            loop {
                let (_, payload) = datagrams.recv().await?;
                if let Some(answer) = core.answer(&payload) {
                    return Some(answer);
                }
            }
        };
        let pause = match tokio::time::timeout(ANSWERS_WITHIN, answer).await.ok().flatten() {
            Some(Answer::Joined(lease)) => lease / RENEWALS,
            Some(Answer::Refused { .. }) => Duration::from_secs(1),
            Some(Answer::Again) | None => Duration::ZERO,
        };
        tokio::time::sleep(pause).await;
    }
}

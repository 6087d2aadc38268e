//! A server of an anycast group: the real state machine of `dmux member` on a simulated socket. Runs and scenarios own
//! the [`Server`]s.
//!
//! An *anycast group* is one address whose flows the gateways spread over a set of servers, its *members*. A server
//! joins at the gateway to which anycast routes its datagrams, and gets a *lease*: it is a member for that long, and
//! renews the lease with the same request until it is stopped. It may also ask the gateway to probe its service.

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
use crate::world::{Clock, Uplink, World};

/// Timeout of an answer, as in `dmux member`.
const ANSWERS_WITHIN: Duration = Duration::from_millis(500);
/// Number of renewals in the time of one lease.
const RENEWALS: u32 = 4;

/// The options of `dmux member`, and the server's health.
#[derive(Debug, Clone, Copy)]
pub struct ServerOptions {
    pub weight: u16,
    /// It gets flows only if no other member can take them.
    pub backup: bool,
    /// It answers clients directly, from the group's address (direct server return).
    pub direct: bool,
    /// Whether its flows move to other members while its checks fail. With `None`, only those of UDP move.
    pub close_on_failure: Option<bool>,
    /// Its own health checks fail.
    pub is_failing: bool,
    pub probes: Probes,
}

/// Whether a server asks its gateway to probe its service, and whether that service then answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probes {
    NotRequested,
    Answered,
    Unanswered,
}

impl ServerOptions {
    /// A healthy server that asks for no probes.
    pub const DEFAULT: Self = Self {
        weight: 1,
        backup: false,
        direct: false,
        close_on_failure: None,
        is_failing: false,
        probes: Probes::NotRequested,
    };
}

/// The machine of a server. Servers and routers take their addresses from one series, by their numbers.
pub struct Server {
    world: Arc<World>,
    n: usize,
    running: Option<AbortHandle>,
    is_stopping: Arc<AtomicBool>,
}

impl Server {
    /// Starts the server with the number `n` near the site `home`, with the default options.
    pub fn start(world: &Arc<World>, n: usize, home: Site, group: GroupAddress) -> Result<Self, String> {
        Self::start_with(world, n, home, group, ServerOptions::DEFAULT)
    }

    /// The same with other options.
    pub fn start_with(
        world: &Arc<World>,
        n: usize,
        home: Site,
        group: GroupAddress,
        options: ServerOptions,
    ) -> Result<Self, String> {
        let (inbox, datagrams) = mpsc::unbounded_channel();
        world.set_uplink(address(n), Uplink { home, routed_to: home, inbox: Some(inbox) });

        let config = MemberConfig {
            group: group.address,
            transport: group.transport.number(),
            member: address(n),
            weight: options.weight,
            backup: options.backup,
        };
        let mut core = MemberCore::new(config, certs::server(n, group)?);
        // A member whose own health checks fail asks to *drain*, which is to get new flows only if the group has no
        // other member.
        core.set_draining(options.is_failing);
        core.set_close_on_failure(options.close_on_failure);
        let wants_probes = options.probes != Probes::NotRequested;
        // The bytes are the payload of UDP probes. Simulated servers answer any.
        core.set_check(if wants_probes { Some(b"?".to_vec()) } else { None });
        if options.probes != Probes::Unanswered {
            world.answering_servers.lock().insert(*address(n).ip());
        }

        let is_stopping = Arc::new(AtomicBool::new(false));
        let process = Process {
            world: world.clone(),
            n,
            core,
            group: *group.address.ip(),
            direct: if options.direct { Some(DirectReturn::default()) } else { None },
            is_stopping: is_stopping.clone(),
            datagrams,
        };
        let task = tokio::spawn(process.run()).abort_handle();
        Ok(Self { world: world.clone(), n, running: Some(task), is_stopping })
    }

    /// Ends `dmux member` by SIGTERM, at its next renewal. The server's service goes on answering probes.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Cuts the power.
    pub fn power_off(&mut self) {
        if let Some(running) = self.running.take() {
            running.abort();
            self.world.answering_servers.lock().remove(address(self.n).ip());
        }
    }

    /// Lets anycast route its datagrams to the gateway of this site from now on.
    pub fn route_to(&self, site: Site) {
        if let Some(uplink) = self.world.uplink(address(self.n)) {
            self.world.set_uplink(address(self.n), Uplink { routed_to: site, ..uplink });
        }
    }
}

/// The task of a server.
struct Process {
    world: Arc<World>,
    n: usize,
    core: MemberCore,
    group: Ipv4Addr,
    /// For a direct server: the test of whether datagrams from the group's address arrive. Requests are sent from that
    /// address, and from the server's own one if those stay unanswered.
    direct: Option<DirectReturn>,
    is_stopping: Arc<AtomicBool>,
    datagrams: mpsc::UnboundedReceiver<(SocketAddrV4, Vec<u8>)>,
}

impl Process {
    async fn run(mut self) {
        loop {
            let is_last = self.is_stopping.load(Ordering::Relaxed);
            if is_last {
                self.core.set_stopping();
            }
            self.send_request();

            let mut answer = tokio::time::timeout(ANSWERS_WITHIN, self.receive_answer()).await.ok().flatten();
            if let Some(direct) = &mut self.direct {
                // A late answer may be to an earlier request, which had the other source address.
                if answer.is_some() {
                    direct.note_answered(&self.core);
                }
                // This selects the source of the next request, and returns what the answer means for the membership.
                answer = direct.on_answer(answer);
            }

            let pause = match answer {
                Some(Answer::Joined(_)) if is_last => return,
                Some(Answer::Joined(lease)) => lease / RENEWALS,
                Some(Answer::Refused { .. }) => Duration::from_secs(1),
                // `Again` asks for a repetition at once, for example with a cookie that the gateway has just sent to
                // verify the source address.
                Some(Answer::Again) | None => Duration::ZERO,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Asks to join, or to renew the lease.
    fn send_request(&mut self) {
        let now = self.world.unix_time(Clock::Host(self.n));
        let nonce = self.world.net.random_in(0..u64::MAX);
        let mut source = address(self.n);
        let request = match &self.direct {
            Some(direct) => {
                if direct.is_from_group() {
                    source.set_ip(self.group);
                }
                direct.ask(&mut self.core, now, nonce)
            }
            None => {
                // A server that stops does not leave, so that its flows survive a restart.
                let leaves = false;
                self.core.ask(now, nonce, leaves)
            }
        };
        self.world.from_host(address(self.n), source, REGISTRATION, &request);
    }

    /// Waits for the answer to the last request. `None` if another process has taken the socket.
    async fn receive_answer(&mut self) -> Option<Answer> {
        loop {
            let (_, payload) = self.datagrams.recv().await?;
            if let Some(answer) = self.core.answer(&payload) {
                return Some(answer);
            }
        }
    }
}

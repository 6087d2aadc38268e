//! A protocol router: the real state machine of `dmux router` on a simulated socket. It registers at the gateway to
//! which anycast routes its datagrams. Faults start, stop and move a [`Router`], and the checks read its view.
//!
//! The gateways tunnel the clients of a protocol to its registered routers. No clients are simulated, so a router here
//! only registers and sends keepalives. A router that *drains* asks to get no new clients.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_host::router::{Action, Event, Now, RetryPolicy, RouterConfig, RouterCore};
use dmux_wire::GatewayId;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::AbortHandle;

use crate::certs;
use crate::topology::{REGISTRATION, Site, address, protocol, provider};
use crate::world::{Clock, Uplink, World};

/// State of a router, as it sees it.
#[derive(Debug, Clone, Copy, Default)]
pub struct RouterView {
    /// Time at which its registration was last accepted, and by which gateway.
    pub accepted: Option<(Duration, GatewayId)>,
}

/// The machine of a router.
pub struct Router {
    world: Arc<World>,
    /// Its number, from which its address, protocol and provider follow.
    n: usize,
    view: Arc<Mutex<RouterView>>,
    running: Option<Running>,
    /// Whether the router drains.
    drains: watch::Sender<bool>,
    /// Time of the router's last stop.
    stopped_at: Duration,
    /// Whether a fault may have made it come and go, for which the cluster rightly gives it a penalty.
    pub may_have_flapped: bool,
    /// Whether its clock was wrong, so that gateways may refuse its sequence numbers.
    pub may_be_refused: bool,
}

impl Router {
    /// A machine that is off, near the site `home`.
    pub fn new(world: Arc<World>, n: usize, home: Site) -> Self {
        world.set_uplink(address(n), Uplink { home, routed_to: home, inbox: None });
        Self {
            world,
            n,
            view: Arc::default(),
            running: None,
            drains: watch::channel(false).0,
            stopped_at: Duration::ZERO,
            may_have_flapped: false,
            may_be_refused: false,
        }
    }

    /// Whether the router runs.
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Time of the router's last stop.
    pub fn stopped_at(&self) -> Duration {
        self.stopped_at
    }

    /// The router's own view.
    pub fn view(&self) -> RouterView {
        *self.view.lock()
    }

    /// Whether the router drains.
    pub fn drains(&self) -> bool {
        *self.drains.borrow()
    }

    /// Starts or ends draining.
    pub fn drain(&self, drains: bool) {
        self.drains.send_replace(drains);
    }

    /// Starts the router if it does not run.
    pub fn start(&mut self) -> Result<(), String> {
        if self.running.is_some() {
            return Ok(());
        }

        let config = RouterConfig {
            registration: REGISTRATION,
            router: address(self.n),
            protocol: protocol(self.n),
            provider: provider(self.n),
            weight: 1,
            keepalive: None,
            timers: RetryPolicy {
                max_retry: Duration::from_secs(4),
                refused_retry: Duration::from_secs(4),
                ..RetryPolicy::default()
            },
        };
        let credentials = certs::router(self.n, self.world.setup().cluster_of_router(self.n))?;
        let core = RouterCore::new(config, credentials, self.world.net.random_bytes());
        let (inbox, datagrams) = mpsc::unbounded_channel();
        if let Some(uplink) = self.world.uplink(address(self.n)) {
            self.world.set_uplink(address(self.n), Uplink { inbox: Some(inbox), ..uplink });
        }

        // The previous process may still be deregistering, and get late answers.
        self.view = Arc::default();

        let stop = Arc::new(Notify::new());
        let daemon = Daemon {
            world: self.world.clone(),
            n: self.n,
            core,
            view: self.view.clone(),
            drains: self.drains.subscribe(),
        };
        let task = tokio::spawn(daemon.run(datagrams, stop.clone())).abort_handle();
        self.running = Some(Running { task, stop });
        Ok(())
    }

    /// Stops the router, with a deregistration or by cutting its power.
    pub fn stop(&mut self, deregisters: bool) {
        let Some(Running { task, stop }) = self.running.take() else { return };
        self.stopped_at = self.world.now();
        self.view.lock().accepted = None;
        if deregisters {
            stop.notify_one();
            return;
        }
        task.abort();
        if let Some(uplink) = self.world.uplink(address(self.n)) {
            self.world.set_uplink(address(self.n), Uplink { inbox: None, ..uplink });
        }
    }

    /// Lets anycast route its datagrams to the gateway of this site from now on.
    pub fn route_to(&self, site: Site) {
        if let Some(uplink) = self.world.uplink(address(self.n)) {
            self.world.set_uplink(address(self.n), Uplink { routed_to: site, ..uplink });
        }
    }
}

/// The handles of a router's process.
struct Running {
    task: AbortHandle,
    /// Asks the process to deregister and exit.
    stop: Arc<Notify>,
}

/// The task of a router: it feeds the state machine, and performs its actions.
struct Daemon {
    world: Arc<World>,
    n: usize,
    core: RouterCore,
    view: Arc<Mutex<RouterView>>,
    drains: watch::Receiver<bool>,
}

impl Daemon {
    async fn run(mut self, mut datagrams: mpsc::UnboundedReceiver<(SocketAddrV4, Vec<u8>)>, stop: Arc<Notify>) {
        let now = self.now();
        let drains = *self.drains.borrow_and_update();
        self.core.set_draining(now, drains);
        let actions = self.core.start(now);
        self.perform(actions);

        while !self.core.is_stopped() {
            let due = self.core.deadline().unwrap_or(self.world.now() + Duration::from_secs(3600));
            let actions = tokio::select! {
                () = stop.notified() => {
                    let now = self.now();
                    self.core.stop(now)
                }
                Ok(()) = self.drains.changed() => {
                    let now = self.now();
                    let drains = *self.drains.borrow_and_update();
                    self.core.set_draining(now, drains)
                }
                datagram = datagrams.recv() => {
                    let Some((from, payload)) = datagram else { return };
                    let now = self.now();
                    self.core.datagram(now, from, &payload)
                }
                () = tokio::time::sleep_until(self.world.at(due)) => {
                    let now = self.now();
                    self.core.tick(now)
                }
            };
            self.perform(actions);
        }
    }

    fn now(&self) -> Now {
        Now { mono: self.world.now(), unix: self.world.unix_time(Clock::Host(self.n)) }
    }

    fn perform(&mut self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send { to, bytes } => self.world.from_router(address(self.n), to, &bytes),
                Action::Tell(event) => {
                    if let Event::Registered { gateway, .. } = event {
                        self.view.lock().accepted = Some((self.world.now(), gateway));
                    }
                    self.world.log(|| format!("router {}: {event:?}", self.n));
                }
            }
        }
    }
}

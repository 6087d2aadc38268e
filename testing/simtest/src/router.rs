//! An IPvN router: the real state machine of the router daemon on a simulated socket.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_host::router::{Action, Event, Now, RetryPolicy, RouterConfig, RouterCore};
use dmux_wire::GatewayId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::AbortHandle;

use crate::certs;
use crate::topology::{REGISTRATION, Site, address, protocol, provider};
use crate::world::{Clock, Port, World};

/// State of a router, as it sees it.
#[derive(Debug, Clone, Copy, Default)]
pub struct RouterView {
    /// Time at which its registration was last accepted, and by which gateway.
    pub accepted: Option<(Duration, GatewayId)>,
}

/// The machine of a router.
pub struct Router {
    world: Arc<World>,
    n: usize,
    belief: Arc<Mutex<RouterView>>,
    running: Option<(AbortHandle, Arc<Notify>)>,
    /// Whether the router drains.
    drains: watch::Sender<bool>,
    /// Time of the router's last stop.
    stopped: Duration,
    /// Whether a fault may have caused a penalty for the router.
    pub may_have_flapped: bool,
    /// Whether its clock was wrong, so that gateways may refuse its sequence numbers.
    pub may_be_refused: bool,
}

impl Router {
    /// A machine that is off.
    pub fn new(world: Arc<World>, n: usize, home: Site) -> Self {
        world.set_port(address(n), Port { home, path: home, inbox: None });
        Self {
            world,
            n,
            belief: Arc::default(),
            running: None,
            drains: watch::channel(false).0,
            stopped: Duration::ZERO,
            may_have_flapped: false,
            may_be_refused: false,
        }
    }

    /// Whether the router runs.
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Time of the router's last stop.
    pub fn stopped(&self) -> Duration {
        self.stopped
    }

    /// The router's own view.
    pub fn belief(&self) -> RouterView {
        *lock(&self.belief)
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
        let core =
            RouterCore::new(config, certs::router(self.n, self.world.setup().home_of(self.n))?, self.world.net.bytes());
        let (inbox, datagrams) = mpsc::unbounded_channel();
        if let Some(port) = self.world.port(address(self.n)) {
            self.world.set_port(address(self.n), Port { inbox: Some(inbox), ..port });
        }
        // The previous process may still be deregistering, and get late answers.
        self.belief = Arc::default();
        let stop = Arc::new(Notify::new());
        let daemon = Daemon {
            world: self.world.clone(),
            n: self.n,
            core,
            belief: self.belief.clone(),
            drains: self.drains.subscribe(),
        };
        let task = tokio::spawn(daemon.run(datagrams, stop.clone())).abort_handle();
        self.running = Some((task, stop));
        Ok(())
    }

    /// Stops the router, with a deregistration or by cutting its power.
    pub fn stop(&mut self, farewell: bool) {
        let Some((task, stop)) = self.running.take() else { return };
        self.stopped = self.world.now();
        lock(&self.belief).accepted = None;
        if farewell {
            stop.notify_one();
            return;
        }
        task.abort();
        if let Some(port) = self.world.port(address(self.n)) {
            self.world.set_port(address(self.n), Port { inbox: None, ..port });
        }
    }

    /// Anycast routes its datagrams to another gateway.
    pub fn route(&self, path: Site) {
        if let Some(port) = self.world.port(address(self.n)) {
            self.world.set_port(address(self.n), Port { path, ..port });
        }
    }
}

fn lock(belief: &Mutex<RouterView>) -> MutexGuard<'_, RouterView> {
    belief.lock()
}

struct Daemon {
    world: Arc<World>,
    n: usize,
    core: RouterCore,
    belief: Arc<Mutex<RouterView>>,
    drains: watch::Receiver<bool>,
}

impl Daemon {
    async fn run(mut self, mut datagrams: mpsc::UnboundedReceiver<(SocketAddrV4, Vec<u8>)>, stop: Arc<Notify>) {
        let (now, drains) = (self.now(), *self.drains.borrow_and_update());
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
                    let (now, drains) = (self.now(), *self.drains.borrow_and_update());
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
        Now { mono: self.world.now(), unix: self.world.wall(Clock::Router(self.n)) }
    }

    fn perform(&mut self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send { to, bytes } => self.world.from_router(address(self.n), to, &bytes),
                Action::Tell(event) => {
                    if let Event::Registered { gateway, .. } = event {
                        lock(&self.belief).accepted = Some((self.world.now(), gateway));
                    }
                    self.world.log(|| format!("router {}: {event:?}", self.n));
                }
            }
        }
    }
}

//! An *endpoint*, which is a machine on a gateway's LAN: the real state machine of `dmux endpoint` on a simulated
//! switch port. It asks the gateway's controller for one *metalink*, a leased share of the LAN's capacity, and keeps
//! renewing it.
//!
//! Runs and scenarios start and stop an [`Endpoint`]. Each start spawns a [`Process`], which publishes its state in an
//! [`EndpointView`] for the checks.

use std::sync::Arc;
use std::time::Duration;

use dmux_host::endpoint::{
    Action, ActiveMetalink, EndpointConfig, EndpointCore, Event, MetalinkRequest, Now, RetryPolicy,
};
use dmux_wire::MacAddr;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;

use crate::topology::Site;
use crate::world::{Clock, World};

/// State and events of an endpoint, as it sees them.
#[derive(Debug, Clone, Default)]
pub struct EndpointView {
    /// Its metalink.
    pub metalink: Option<ActiveMetalink>,
    /// All events so far.
    pub events: Vec<Event>,
    /// The endpoint has released everything, or has timed out doing so.
    pub stopped: bool,
    /// It has had a metalink since its start.
    has_had_metalink: bool,
}

/// The machine of an endpoint.
pub struct Endpoint {
    world: Arc<World>,
    site: Site,
    mac: MacAddr,
    view: Arc<Mutex<EndpointView>>,
    running: Option<Running>,
}

/// The handles of an endpoint's process.
struct Running {
    task: AbortHandle,
    /// Asks the process to release its metalink and exit.
    stop: Arc<Notify>,
}

impl Endpoint {
    /// A machine that is off.
    pub fn new(world: Arc<World>, site: Site, mac: MacAddr) -> Self {
        Self { world, site, mac, view: Arc::default(), running: None }
    }

    /// The endpoint's own view.
    pub fn view(&self) -> EndpointView {
        self.view.lock().clone()
    }

    /// Whether it has its metalink.
    pub fn has_metalink(&self) -> bool {
        self.view.lock().metalink.is_some()
    }

    /// Whether it has had a metalink since its start.
    pub fn has_had_metalink(&self) -> bool {
        self.view.lock().has_had_metalink
    }

    /// Whether the endpoint runs and is not leaving.
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// MAC address.
    pub fn mac(&self) -> MacAddr {
        self.mac
    }

    /// Starts the endpoint with one requested metalink, if it does not run.
    pub fn start(&mut self, wanted: MetalinkRequest) {
        if self.is_running() {
            return;
        }

        let timers = RetryPolicy {
            max_retry: Duration::from_secs(4),
            refused_retry: Duration::from_secs(4),
            farewell: Duration::from_secs(60),
            ..RetryPolicy::default()
        };
        let config = EndpointConfig { mac: self.mac, wanted: vec![wanted], timers };
        let core = EndpointCore::new(config, None, self.world.net.random_bytes());

        let (inbox, frames) = mpsc::unbounded_channel();
        self.world.join_lan(self.site, self.mac, inbox);
        let stop = Arc::new(Notify::new());
        // A previous instance that is still leaving keeps a separate view.
        self.view = Arc::default();
        let process = Process { world: self.world.clone(), site: self.site, core, view: self.view.clone() };
        let task = tokio::spawn(process.run(frames, stop.clone())).abort_handle();
        self.running = Some(Running { task, stop });
    }

    /// Releases everything and stops.
    pub fn leave(&mut self) {
        if let Some(Running { stop, .. }) = self.running.take() {
            stop.notify_one();
        }
    }

    /// Cuts the power.
    pub fn power_off(&mut self) {
        if let Some(Running { task, .. }) = self.running.take() {
            task.abort();
            self.view.lock().metalink = None;
        }
    }
}

/// The task of an endpoint: it feeds the state machine, and performs its actions.
struct Process {
    world: Arc<World>,
    site: Site,
    core: EndpointCore,
    view: Arc<Mutex<EndpointView>>,
}

impl Process {
    async fn run(mut self, mut frames: mpsc::UnboundedReceiver<Vec<u8>>, stop: Arc<Notify>) {
        let actions = self.core.start(self.now());
        self.perform(actions);
        while !self.core.is_stopped() {
            let due = self.core.deadline().unwrap_or(self.world.now() + Duration::from_secs(3600));
            let actions = tokio::select! {
                // A frame that arrives at the time of a deadline is handled first.
                biased;
                () = stop.notified() => {
                    let now = self.now();
                    self.core.stop(now)
                }
                frame = frames.recv() => {
                    let Some(frame) = frame else { return };
                    let now = self.now();
                    self.core.frame(now, &frame)
                }
                () = tokio::time::sleep_until(self.world.at(due)) => {
                    let now = self.now();
                    self.core.tick(now)
                }
            };
            self.perform(actions);
        }
        self.view.lock().stopped = true;
    }

    /// Endpoints have no wall clocks of their own, and read that of router 0.
    fn now(&self) -> Now {
        Now { mono: self.world.now(), unix: self.world.unix_time(Clock::Host(0)) }
    }

    fn perform(&mut self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send(frame) => self.world.from_endpoint(self.site, frame),
                Action::Tell(event) => {
                    self.world.log(|| format!("endpoint: {event:?}"));
                    self.view.lock().events.push(event);
                }
            }
        }

        let mut view = self.view.lock();
        // The argument is the place in the list of requested metalinks, which has only one.
        view.metalink = self.core.held(0).copied();
        if view.metalink.is_some() {
            view.has_had_metalink = true;
        }
    }
}

//! Crash points: a controller crashes at a certain step of a request instead of at a certain time. The requests are
//! those for a *metalink*, an endpoint's leased share of its gateway's LAN. A scenario chooses one crash by
//! [`CrashPoints::schedule`], and the simulated network and switch report each step by [`CrashPoints::note_step`].
//!
//! All effects of a controller pass the edges of its process: received and sent frames, calls to other controllers, and
//! writes to the switch. The applied state is also observable. So a crash between two of these points is equivalent to
//! one at the point. From its crash on, a controller has no effect at any edge. Its tasks still run until the scenario
//! ends the process.
//!
//! A controller *applies* a proposal to its copy of the cluster's state once Raft has committed it. From that state it
//! computes the entries that its switch should have:
//!
//! ```text
//!   endpoint ─ request ─▶ ① controller ─ proposal ─▶ ② others ─▶ ③ applied elsewhere ─▶ ④ applied here
//!            ◀─ answer ⑧ ── ⑦ ◀────────────────────── ⑥ written ◀── ⑤ writing ─ entries ◀┘
//! ```

use std::collections::BTreeSet;
use std::fmt;

use dmux_controller::model::Model;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::topology::Site;

/// The steps of a request at which a crash makes a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CrashPoint {
    /// ① The request arrives and is not processed.
    Heard,
    /// ② The proposal is about to be sent to the other controllers.
    Proposed,
    /// ③ Another controller has applied it.
    AppliedElsewhere,
    /// ④ The controller of the endpoint's gateway has applied it, without further effects.
    Applied,
    /// ⑤ The write to the switch is about to be sent.
    Writing,
    /// ⑥ The switch has the entries, but the controller does not get the result.
    Written,
    /// ⑦ The answer is about to be sent.
    Answering,
    /// ⑧ The answer is sent.
    Answered,
}

impl CrashPoint {
    /// All steps in order.
    pub const ALL: [Self; 8] = [
        Self::Heard,
        Self::Proposed,
        Self::AppliedElsewhere,
        Self::Applied,
        Self::Writing,
        Self::Written,
        Self::Answering,
        Self::Answered,
    ];
}

/// A planned crash.
pub struct PlannedCrash {
    pub point: CrashPoint,
    /// The site (a switch with its controller) on whose LAN the endpoint is. Its controller handles the request.
    pub home: Site,
    /// Site of the controller that crashes. It need not be the one that takes the step.
    pub victim: Site,
    /// The request is an operator's, so it arrives without a frame.
    pub by_operator: bool,
    /// Whether a state contains the effect of the request.
    pub has_effect: Box<dyn Fn(&Model) -> bool + Send>,
}

impl PlannedCrash {
    /// Whether this step of a site's controller causes the crash. All steps but one are those of the endpoint's own
    /// site.
    fn is_caused_by(&self, site: Site, point: CrashPoint) -> bool {
        let is_right_site = if point == CrashPoint::AppliedElsewhere { site != self.home } else { site == self.home };
        point == self.point && is_right_site
    }
}

impl fmt::Debug for PlannedCrash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of site {}, where site {} crashes", self.point, self.home, self.victim)
    }
}

/// The planned crash of a cluster. All simulated edges check it before they proceed.
#[derive(Debug, Default)]
pub struct CrashPoints(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The crash that has not happened yet, and the channel that reports it.
    planned: Option<(PlannedCrash, oneshot::Sender<()>)>,
    /// The request has arrived. Earlier steps belong to other requests.
    has_request: bool,
    /// The sites whose controllers have crashed, and have not been restarted.
    crashed: BTreeSet<Site>,
}

impl CrashPoints {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Plans a crash. The returned receiver resolves when the controller has crashed; then call
    /// [`finish_crash`](Self::finish_crash).
    pub fn schedule(&self, crash: PlannedCrash) -> oneshot::Receiver<()> {
        let (report, crashed) = oneshot::channel();
        let mut state = self.state();
        state.has_request = crash.by_operator;
        state.planned = Some((crash, report));
        crashed
    }

    /// Whether a site's controller has crashed.
    pub fn has_crashed(&self, site: Site) -> bool {
        self.state().crashed.contains(&site)
    }

    /// Ends the crash: the process is gone, and a new one at this site works normally.
    pub fn finish_crash(&self, site: Site) {
        self.state().crashed.remove(&site);
    }

    /// Reports that a site's controller is at a step. If that is the planned step, the victim crashes.
    pub fn note_step(&self, site: Site, point: CrashPoint) {
        let mut state = self.state();
        if state.crashed.contains(&site) {
            return;
        }

        if point == CrashPoint::Heard && state.planned.as_ref().is_some_and(|(crash, _)| crash.home == site) {
            state.has_request = true;
        }
        if state.has_request
            && let Some((crash, report)) = state.planned.take_if(|(crash, _)| crash.is_caused_by(site, point))
        {
            state.crashed.insert(crash.victim);
            // If the test has given up waiting, the crash is cancelled.
            if report.send(()).is_err() {
                state.crashed.remove(&crash.victim);
            }
        }
    }

    /// Reports a step like [`note_step`](Self::note_step). Returns whether the site's controller has crashed, now or
    /// earlier, and so must not proceed.
    pub fn crashes_at(&self, site: Site, point: CrashPoint) -> bool {
        self.note_step(site, point);
        self.has_crashed(site)
    }

    /// Reports the state that a site's controller has applied. A state with the request's effect is step ③ or ④.
    pub fn note_applied(&self, site: Site, model: &Model) {
        let point = match &self.state().planned {
            Some((crash, _)) if (crash.has_effect)(model) && crash.home == site => CrashPoint::Applied,
            Some((crash, _)) if (crash.has_effect)(model) => CrashPoint::AppliedElsewhere,
            _ => return,
        };
        self.note_step(site, point);
    }
}

//! Breaks one thing at a time in a network with real clients, and compares `dmux status` with what the clients get.
//!
//! Each kind of gateway has a module with its [`Setup`] and its faults. The faults are generated from the guides, the files
//! and the daemons' options, so they include some that no check was written for.

mod by_hand;
mod clients;
mod lan;
mod mistakes;
mod tofino;
mod up;

use std::fmt::Display;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::namespace::inside;
use crate::support::{DMUX, PATIENCE};

/// Time in which the status has to agree with the clients.
const WITHIN: Duration = Duration::from_secs(30);
/// Time for which a fault has to leave all clients served before it counts as harmless.
const HARMLESS_AFTER: Duration = Duration::from_secs(20);
/// Time in which the findings of a start end. They name gateways, too.
const SETTLES_WITHIN: Duration = Duration::from_secs(12);
const PAUSE: Duration = Duration::from_secs(2);

/// The program of the daemons: this build, or the one that `DMUX_SABOTAGED` names.
fn sabotaged_dmux() -> String {
    std::env::var("DMUX_SABOTAGED").unwrap_or(DMUX.into())
}

/// A network that is set up by its guide, with real clients.
trait Setup {
    type Fault: Breakage<Self>;

    /// Starts the daemons that have no process, or whose process has ended, as their units would.
    fn start(&mut self);

    /// Ends all daemons, and deletes what they have stored.
    fn wipe(&mut self);

    /// Repeats the guide's steps that a fault may have stopped, such as the creation of groups.
    fn complete(&self);

    /// Lifts the penalties that a series of faults causes.
    fn forgive(&self) {}

    /// Restarts a third-party program if this fault is known to leave it stuck, and has. Returns whether it did.
    fn restart_stuck_program(&mut self, _fault: &Self::Fault) -> bool {
        false
    }

    /// The kinds of client of which at least one gets no answer.
    fn failing_clients(&self) -> Vec<&'static str>;

    fn status(&self) -> Status;
}

/// One broken thing.
trait Breakage<S: ?Sized>: Display {
    /// The daemons that it ends are left to [`Setup::start`].
    fn cause(&self, setup: &mut S);

    fn repair(&self, setup: &mut S);

    /// A status names the fault if its findings have one of these texts.
    fn names(&self) -> Vec<String>;

    /// If no gateway can see it: the words by which a status says that it has not checked this.
    fn blind_spot(&self) -> Option<&'static str>;
}

#[derive(Debug)]
struct Status {
    code: Option<i32>,
    text: String,
}

impl Status {
    /// Runs `dmux status`, or another command that may fail.
    fn of(command: &mut Command) -> Self {
        let outcome = dmux_lab::outcome(command).unwrap();
        Self { code: outcome.code, text: outcome.text }
    }

    fn is_well(&self) -> bool {
        self.code == Some(0)
    }

    fn is_critical(&self) -> bool {
        self.code == Some(2)
    }

    /// Without the summary, which names gateways, too.
    fn findings(&self) -> &str {
        self.text.split("\ncontrollers  ").next().unwrap()
    }

    /// The verdict and the worst finding.
    fn brief(&self) -> String {
        self.findings().lines().filter(|line| !line.is_empty()).take(2).collect::<Vec<_>>().join("; ")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    BeforeTheFirstStart,
    Later,
}

/// The clients and the status at one time.
#[derive(Debug)]
struct Observation {
    failing_clients: Vec<&'static str>,
    status: Status,
}

impl Observation {
    fn of(network: &impl Setup) -> Self {
        Self { failing_clients: network.failing_clients(), status: network.status() }
    }

    /// `elapsed`: the age of the fault.
    fn is_right_about<S>(&self, fault: &impl Breakage<S>, elapsed: Duration) -> bool {
        if self.failing_clients.is_empty() {
            return elapsed >= HARMLESS_AFTER && !self.status.is_critical();
        }
        if self.status.is_well() {
            return elapsed >= HARMLESS_AFTER
                && fault.blind_spot().is_some_and(|words| self.status.text.contains(words));
        }
        fault.names().iter().any(|name| self.status.findings().contains(name))
    }
}

/// Returns the last observation, and whether it is right.
fn watch<S: Setup>(network: &S, fault: &S::Fault) -> (Observation, bool) {
    let began = Instant::now();
    loop {
        network.complete();
        let elapsed = began.elapsed();
        if elapsed < SETTLES_WITHIN {
            std::thread::sleep(PAUSE);
            continue;
        }

        let observation = Observation::of(network);
        let is_right = observation.is_right_about(fault, elapsed);
        if is_right || elapsed >= WITHIN {
            return (observation, is_right);
        }
        std::thread::sleep(PAUSE);
    }
}

/// Waits until all clients are served, and all is well. A gateway that has failed often holds its prefixes back for a minute.
fn recover(network: &impl Setup) -> Result<(), Observation> {
    let began = Instant::now();
    loop {
        network.complete();
        network.forgive();
        let observation = Observation::of(network);
        if observation.failing_clients.is_empty() && observation.status.is_well() {
            return Ok(());
        }
        if began.elapsed() >= 2 * PATIENCE {
            return Err(observation);
        }
        std::thread::sleep(PAUSE);
    }
}

fn sabotage<S: Setup>(set_up: fn() -> S, moment: Moment, faults_of: impl FnOnce(&S) -> Vec<S::Fault>) {
    inside(|| {
        let mut network = set_up();
        let faults = faults_of(&network);
        assert!(!faults.is_empty());
        if moment == Moment::Later {
            network.start();
            recover(&network).unwrap();
        }

        let mut wrong = Vec::new();
        for fault in &faults {
            if moment == Moment::BeforeTheFirstStart {
                network.wipe();
            }
            fault.cause(&mut network);
            network.start();

            let (Observation { failing_clients, status }, is_right) = watch(&network, fault);
            println!(
                "{}: {fault}: {failing_clients:?} fail; {}",
                if is_right { "right" } else { "WRONG" },
                status.brief()
            );
            if !is_right {
                wrong.push(format!("{fault}: {failing_clients:?} fail:\n{}", status.text));
            }

            fault.repair(&mut network);
            network.start();
            let mut recovery = recover(&network);
            if recovery.is_err() && network.restart_stuck_program(fault) {
                println!("a stuck program is restarted after: {fault}");
                recovery = recover(&network);
            }
            if let Err(observation) = recovery {
                wrong.push(format!("after the repair of {fault}: {observation:#?}"));
                network.wipe();
                network.start();
                recover(&network).unwrap();
            }
        }
        assert!(wrong.is_empty(), "{} of {} are wrong:\n{}", wrong.len(), faults.len(), wrong.join("\n"));
    });
}

/// Two tests for each list of faults. `$needs` is the text of their `ignore`.
macro_rules! at_both_moments {
    ($set_up:expr, $needs:literal, $($name:ident: $faults:expr,)+) => {$(
        mod $name {
            use super::*;

            #[test]
            #[ignore = $needs]
            fn before_the_first_start() {
                sabotage($set_up, Moment::BeforeTheFirstStart, $faults);
            }

            #[test]
            #[ignore = $needs]
            fn later() {
                sabotage($set_up, Moment::Later, $faults);
            }
        }
    )+};
}
use at_both_moments;

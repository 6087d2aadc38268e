//! Breaks one thing at a time in a network with real clients, and compares `dmux status` with what the clients get.
//!
//! The faults are generated (`faults`): from the table of firewall rules in docs/guide/sites.md, from the keys of a
//! controller's file, and from the daemons' options. So they include some that no check was written for.

mod faults;
mod network;

use std::time::{Duration, Instant};

use self::faults::Fault;
use self::network::{Network, Status};
use crate::support::PATIENCE;
use crate::support::namespace::inside;

/// Time in which the status has to agree with the clients.
const WITHIN: Duration = Duration::from_secs(30);
/// Time for which a fault has to leave all clients served before it counts as harmless.
const HARMLESS_AFTER: Duration = Duration::from_secs(20);
/// Time in which the findings of a start end. They name gateways, too.
const SETTLES_WITHIN: Duration = Duration::from_secs(12);
const PAUSE: Duration = Duration::from_secs(2);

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
    fn of(network: &Network) -> Self {
        Self { failing_clients: network.failing_clients(), status: network.status() }
    }

    /// `elapsed`: the age of the fault.
    fn is_right_about(&self, fault: &Fault, elapsed: Duration) -> bool {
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
fn watch(network: &Network, fault: &Fault) -> (Observation, bool) {
    let began = Instant::now();
    loop {
        network.create_services();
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
fn recover(network: &Network) -> Result<(), Observation> {
    let began = Instant::now();
    loop {
        network.create_services();
        network.forgive_router();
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

fn sabotage(moment: Moment, faults_of: impl FnOnce(&Network) -> Vec<Fault>) {
    inside(|| {
        let mut network = Network::new();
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
            if let Err(observation) = recover(&network) {
                wrong.push(format!("after the repair of {fault}: {observation:#?}"));
                network.wipe();
                network.start();
                recover(&network).unwrap();
            }
        }
        assert!(wrong.is_empty(), "{} of {} are wrong:\n{}", wrong.len(), faults.len(), wrong.join("\n"));
    });
}

#[test]
#[ignore = "needs nft and bird"]
fn a_blocked_tunnel_for_ipv6_is_named() {
    sabotage(Moment::Later, |_| {
        let mut blocks = faults::blocks();
        blocks.retain(|fault| fault.to_string() == "IP protocol 41 from gateways to gateways is blocked");
        blocks
    });
}

#[test]
#[ignore = "needs nft and bird"]
fn an_upstream_router_that_has_never_answered_is_named() {
    sabotage(Moment::BeforeTheFirstStart, |network| {
        let mut keys = faults::wrong_keys(network);
        keys.retain(|fault| fault.to_string().starts_with("site.next_hops.upstream.address is"));
        keys
    });
}

macro_rules! at_both_moments {
    ($($name:ident: $faults:expr,)+) => {$(
        mod $name {
            use super::*;

            #[test]
            #[ignore = "long, needs nft and bird"]
            fn before_the_first_start() {
                sabotage(Moment::BeforeTheFirstStart, $faults);
            }

            #[test]
            #[ignore = "long, needs nft and bird"]
            fn later() {
                sabotage(Moment::Later, $faults);
            }
        }
    )+};
}

at_both_moments! {
    blocked_packets: |_| faults::blocks(),
    links_and_processes: faults::links_and_processes,
    wrong_options: faults::wrong_options,
    wrong_keys: faults::wrong_keys,
}

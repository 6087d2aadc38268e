//! For `dmux status`: the queues that `dmux site queues` has made on this machine, and whether they still fit the
//! configuration.
//!
//! A switch such as BMv2 has no shaper of its own, so HTB qdiscs of the kernel keep the rates that are promised to
//! endpoints (metalinks). Each port has an output queue with the port's `rate`. One input queue in front of the switch
//! limits all ports together to `max_packet_rate`.
//!
//! ```text
//!   a port ─▶ the input queue of all ports ─▶ BMv2 ─▶ the output queue of a port ─▶ that port
//! ```
//!
//! `dmux site queues` prints the shell commands that make the queues. This file reads them back from the kernel, and
//! `priorities.rs` reports the problems.

use std::collections::{BTreeMap, BTreeSet};

use dmux_kernel::link::{self, Link};
use dmux_kernel::netlink::Netlink;
use dmux_kernel::qdisc::RootQdisc;
use dmux_wire::Rate;

use crate::internal::lines::qdisc_handle;
use crate::internal::switch_input::{FIRST_METALINK_CLASS, INPUT_HANDLE, PacketRate, ROOT_CLASS, switch_interface};
use crate::problem::Problem;

const RUN_AGAIN: &str = "run `dmux site queues … | sh` again, with all ports";

/// What the kernel has at one moment.
#[derive(Debug, Default)]
pub(super) struct KernelQueues {
    /// The rates of the ports' output queues in bytes per second, which is HTB's unit.
    output_rates: BTreeMap<u16, u64>,
    input_rate: Option<u64>,
    /// Whether metalinks have separate classes in the input queue, so that one cannot displace the others.
    metalinks_take_turns: bool,
    /// The ports whose frames the switch takes from the input queue.
    ports_behind_input: BTreeSet<u16>,
    /// The names of all interfaces of this machine that are down.
    interfaces_down: BTreeSet<String>,
}

/// The interfaces of `dmux site queues` that the frames of a port pass on their way to the switch.
fn interfaces_of(port: u16) -> [String; 5] {
    let own = |name| format!("dmux-{name}{port}");
    [own("split"), own("parts"), own("pipe"), "dmux-input".to_owned(), switch_interface(port)]
}

impl KernelQueues {
    /// Asks the kernel, and so may block. What cannot be read counts as missing.
    pub fn read(ports: &[u16]) -> Self {
        let qdiscs = RootQdisc::all().unwrap_or_default();
        let rate_of = |handle, class| qdiscs.iter().find(|qdisc| qdisc.handle == handle)?.htb_rate(class);
        let captured = link::with_packet_sockets().unwrap_or_default();
        let links = Netlink::open(libc::NETLINK_ROUTE).and_then(|socket| Link::all(&socket)).unwrap_or_default();

        let mut queues = Self {
            input_rate: rate_of(INPUT_HANDLE, ROOT_CLASS),
            metalinks_take_turns: rate_of(INPUT_HANDLE, FIRST_METALINK_CLASS).is_some(),
            interfaces_down: links.into_iter().filter(|link| !link.is_up).map(|link| link.name).collect(),
            ..Self::default()
        };
        for &port in ports {
            if let Some(rate) = rate_of(qdisc_handle(port), ROOT_CLASS) {
                queues.output_rates.insert(port, rate);
            }
            if link::index_of(&switch_interface(port)).is_some_and(|index| captured.contains(&index)) {
                queues.ports_behind_input.insert(port);
            }
        }
        queues
    }

    /// Whether the kernel shapes what the switch sends at this port.
    pub fn has_output_queue(&self, port: u16) -> bool {
        self.output_rates.contains_key(&port)
    }

    /// Compares the output queues with the `configured` rates of the ports, in bit/s.
    pub fn output_problems(&self, configured: &BTreeMap<u16, u64>) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (port, &rate) in configured {
            if let Some(&actual) = self.output_rates.get(port)
                && actual != rate / 8
            {
                let cause = format!("port {port} has a `rate` of {}, but its queue {}", Rate(rate), Rate(actual * 8));
                problems.push(Problem::new(cause, RUN_AGAIN.into()));
            }
        }
        problems
    }

    /// Checks that the frames of all `ports` pass an input queue with the configured rate, in which metalinks take
    /// turns.
    pub fn input_problem(&self, packet_rate: PacketRate, ports: &[u16]) -> Option<Problem> {
        let Some(actual) = self.input_rate else {
            let cause = "its switch has a `max_packet_rate`, but the kernel has no queue that keeps it";
            return Some(Problem::new(cause.into(), "run `dmux site queues … | sh` after each boot".into()));
        };

        let mut interfaces = ports.iter().flat_map(|port| interfaces_of(*port));
        if let Some(name) = interfaces.find(|name| self.interfaces_down.contains(name)) {
            let cause = format!("the interface {name} in front of its switch is down");
            return Some(Problem::new(cause, RUN_AGAIN.into()));
        }

        // This is checked before the rate, which earlier releases calculate differently.
        if !self.metalinks_take_turns {
            let cause =
                "the queue in front of its switch is of an earlier release, so one metalink can displace others";
            return Some(Problem::new(cause.into(), RUN_AGAIN.into()));
        }
        if actual != packet_rate.htb_rate() / 8 {
            let cause = "the queue in front of its switch was made for another `max_packet_rate`";
            return Some(Problem::new(cause.into(), RUN_AGAIN.into()));
        }

        if let Some(&port) = ports.iter().find(|port| !self.ports_behind_input.contains(port)) {
            let cause =
                format!("a flood at port {port} bypasses the queue in front of its switch, and can displace metalinks");
            let remedy = format!("{RUN_AGAIN}, and start BMv2 with `-i {port}@{}`", switch_interface(port));
            return Some(Problem::new(cause, remedy));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORTS: [u16; 2] = [1, 2];

    fn packet_rate(rate: u32) -> PacketRate {
        PacketRate::try_from(rate).unwrap()
    }

    /// Queues for 2,000 packets a second, and for 16 Mbit/s at port 1.
    fn queues() -> KernelQueues {
        KernelQueues {
            output_rates: [(1, 2_000_000)].into(),
            input_rate: Some(packet_rate(2000).htb_rate() / 8),
            metalinks_take_turns: true,
            ports_behind_input: PORTS.into(),
            interfaces_down: ["eth7".to_owned()].into(),
        }
    }

    #[test]
    fn an_output_queue_has_to_follow_the_rate_of_its_port() {
        assert!(queues().output_problems(&[(1, 16_000_001), (2, 5_000_000)].into()).is_empty());

        let problems = queues().output_problems(&[(1, 8_000_000)].into());
        assert_eq!(problems[0].cause, "port 1 has a `rate` of 8 Mbit/s, but its queue 16 Mbit/s");
    }

    #[test]
    fn the_input_queue_has_to_exist_with_the_configured_rate() {
        assert!(queues().input_problem(packet_rate(2000), &PORTS).is_none());

        let outdated = queues().input_problem(packet_rate(3000), &PORTS).unwrap();
        assert!(outdated.cause.contains("another `max_packet_rate`"));

        let after_boot = KernelQueues::default().input_problem(packet_rate(2000), &PORTS).unwrap();
        assert!(after_boot.cause.contains("no queue"));
    }

    #[test]
    fn metalinks_have_to_take_turns_in_the_input_queue() {
        let shared = KernelQueues { metalinks_take_turns: false, input_rate: Some(130_000_000), ..queues() };
        let problem = shared.input_problem(packet_rate(2000), &PORTS).unwrap();
        assert!(problem.cause.contains("one metalink can displace others"));
    }

    #[test]
    fn an_interface_of_the_queues_that_is_down_is_named() {
        let broken = KernelQueues { interfaces_down: ["dmux-pipe2".to_owned()].into(), ..queues() };
        let problem = broken.input_problem(packet_rate(2000), &PORTS).unwrap();
        assert!(problem.cause.contains("dmux-pipe2 in front of its switch is down"));
    }

    #[test]
    fn each_port_has_to_pass_the_input_queue() {
        let bypass = queues().input_problem(packet_rate(2000), &[1, 2, 3]).unwrap();
        assert!(bypass.remedy.contains("-i 3@dmux-port3"));
    }
}

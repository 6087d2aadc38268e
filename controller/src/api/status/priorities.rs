//! The findings of `dmux status` about ports at which other traffic can displace that of metalinks.
//!
//! A metalink is a rate that is promised to an endpoint, a host on the gateway's LAN. To keep it, the port must be fast
//! enough for all promises, and its queues must serve metalinks first. dmux's switch has a shaper for that. BMv2 needs
//! queues in the kernel, and a limit on its input (`max_packet_rate`). A `Line` is a port's rate together with the rate
//! that is promised on it.
//!
//! Each metalink leases its rate from the capacity of an access link, which is a set of ports towards endpoints.
//!
//! [`check`] goes in this order: the P4 program; the sums of capacities and leases; each port's rate; and the
//! queues, unless the operator vouches for them with `has_priority_queues`.

use std::collections::BTreeMap;

use dmux_p4rt::port_shaping::PortShaping;
use dmux_tables::internal::{Table, TrafficClassTable};
use dmux_wire::Rate;

use super::kernel_queues::KernelQueues;
use crate::api::services::DmuxService;
use crate::config::ConfigFile;
use crate::internal::UplinkUse;
use crate::internal::lines::{Line, needed_line_rate};
use crate::internal::model::Model;
use crate::problem::Problem;
use crate::switch::shaping::own_lines;

/// Time for which drops in an interface's queue are reported.
const OVERFLOW_MS: u64 = 600_000;
const PROMISE_LESS: &str = "promise less: `dmux access-link create NAME --capacity RATE`";
const LOWER_RATES: &str = "lower their rates with `dmux metalink adjust`";
const RELOAD: &str = "then `systemctl reload dmux-controller`";

/// Whether a port of this gateway has to give metalinks priority.
pub(super) fn has_promised_rates(controller: &DmuxService) -> bool {
    let file = controller.current_config.borrow().clone();
    controller.store.read(|r| own_lines(&file, r)).values().any(|line| line.promised > 0)
}

/// What the checks of this gateway have found.
#[derive(Default)]
pub(super) struct Findings {
    pub problems: Vec<Problem>,
    /// Whether the switch has answered the read of its shapers, if only to say that it has none. If not, an empty
    /// `problems` is no evidence that the queues are right.
    pub has_read_switch: bool,
}

/// Checks this gateway. Asks the switch and the kernel, so the caller sets a deadline.
pub(super) async fn check(controller: &DmuxService) -> Findings {
    let file = controller.current_config.borrow().clone();
    let mut lines = controller.store.read(|r| own_lines(&file, r));
    lines.retain(|_, line| line.promised > 0);
    if lines.is_empty() && file.routing.max_packet_rate.is_none() {
        return Findings::default();
    }

    let mut problems = Vec::new();
    if !lines.is_empty() && !controller.program_table_ids.contains(&TrafficClassTable::TABLE_ID) {
        let cause = "its switch's program gives metalinks no priority on the uplinks";
        problems.push(Problem::new(cause.into(), "name this release's program in `switch.pipeline`".into()));
    }
    problems.extend(controller.store.read(|r| excess_capacity(&file, r)));
    problems.extend(controller.store.read(|r| excess_leases(&file, r)));
    problems.extend(controller.store.read(|r| overbooked_uplink(&file, r)));

    // A switch that does not answer has a finding of its own.
    let Some(session) = controller.session() else { return Findings { problems, has_read_switch: false } };
    let Ok(shapers) = session.read_port_shaping().await else { return Findings { problems, has_read_switch: false } };

    problems.extend(queue_problems(&file, &lines, shapers.as_ref()).await);
    Findings { problems, has_read_switch: true }
}

/// The problems of the switch's shapers and of the kernel's queues. `shapers` is `None` if the switch has none.
async fn queue_problems(
    file: &ConfigFile,
    lines: &BTreeMap<u16, Line>,
    shapers: Option<&BTreeMap<u32, PortShaping>>,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    let shaper_of = |port: u16| shapers?.get(&port.into());
    for (&port, &line) in lines {
        problems.extend(overbooked(port, line, shaper_of(port)));
    }
    // The switch and its queues may be on another machine, so the operator can vouch for them.
    if file.routing.has_priority_queues {
        return problems;
    }

    let ports: Vec<_> = file.site.ports.iter().map(|port| port.number).collect();
    let to_read = ports.clone();
    let kernel = tokio::task::spawn_blocking(move || KernelQueues::read(&to_read)).await.unwrap_or_default();
    problems.extend(kernel.output_problems(&file.routing.port_rates));
    for &port in lines.keys().filter(|port| !kernel.has_output_queue(**port)) {
        // Higher queues are served first, so queue 0 comes before no other traffic.
        let is_in_queue_0 = file.site.access_links.iter().any(|link| link.queue == 0 && link.ports.contains(&port));
        problems.extend(without_priority(port, shaper_of(port), is_in_queue_0));
    }

    // A switch without a shaper whose frames pass the kernel's queues is BMv2.
    let is_bmv2 = shapers.is_none() && ports.iter().any(|port| kernel.has_output_queue(*port));
    if let Some(packet_rate) = file.routing.max_packet_rate {
        problems.extend(kernel.input_problem(packet_rate, &ports));
    } else if is_bmv2 {
        let cause = "metalinks have no priority at BMv2's input, where a flood that BMv2 cannot forward displaces them";
        problems.push(Problem::new(cause.into(), "set `max_packet_rate`, as in docs/guide/bmv2.md".into()));
    }
    problems
}

/// Access links with more capacity than the switch can forward. Another controller, or `dmux apply`, may have set a
/// capacity that this controller would refuse.
fn excess_capacity(file: &ConfigFile, model: &Model) -> Option<Problem> {
    let capacities = model.access_links_of(file.gateway_id()).map(|link| link.capacity);
    let excess = file.routing.max_packet_rate?.check_capacities(capacities).err()?;
    Some(Problem::new(excess.to_string(), PROMISE_LESS.into()))
}

/// Leases beyond what the switch can forward. TCP's acknowledgements take as much of a slow switch's time as full
/// frames.
fn excess_leases(file: &ConfigFile, model: &Model) -> Option<Problem> {
    let max_leased = file.routing.max_packet_rate?.max_leased();
    let leased = model.metalinks_of(file.gateway_id()).map(|metalink| metalink.rate).fold(0, u64::saturating_add);
    if leased <= max_leased {
        return None;
    }
    let cause = format!(
        "its metalinks have {}, but `max_packet_rate` is enough for only {} of TCP in both directions",
        Rate(leased),
        Rate(max_leased)
    );
    Some(Problem::new(cause, format!("raise `max_packet_rate` if the switch is fast enough, or {LOWER_RATES}")))
}

/// Leases beyond the capacity of the uplink. They go on when the uplink becomes slower.
fn overbooked_uplink(file: &ConfigFile, model: &Model) -> Option<Problem> {
    let UplinkUse { capacity, promised, .. } = UplinkUse::of(model, file.gateway_id())?;
    if promised <= capacity {
        return None;
    }
    let cause = format!("its uplink has {} for metalinks, and they have leased {}", Rate(capacity), Rate(promised));
    Some(Problem::new(cause, LOWER_RATES.into()))
}

/// A port that is too slow for what is promised on it.
fn overbooked(port: u16, line: Line, shaper: Option<&PortShaping>) -> Option<Problem> {
    // The shaper's rate is 0 if it does not shape this port. The configured rate is used then.
    let rate = shaper.map(|shaper| shaper.effective_rate).filter(|rate| *rate > 0).or(line.rate)?;
    let needed = needed_line_rate(line.promised);
    if needed <= rate {
        return None;
    }
    let cause = format!(
        "port {port} carries {}, and metalinks have {} with priority, for which they need {}",
        Rate(rate),
        Rate(line.promised),
        Rate(needed)
    );
    Some(Problem::new(cause, format!("{LOWER_RATES}, and then {PROMISE_LESS}")))
}

/// A port without a queue in the kernel, whose `shaper` in the switch is missing or cannot give metalinks priority.
fn without_priority(port: u16, shaper: Option<&PortShaping>, is_in_queue_0: bool) -> Option<Problem> {
    let set_rate = format!("give the port a `rate` just below that of its link in [[site.ports]], {RELOAD}");
    let (why, remedy) = match shaper {
        None => (
            "its switch has no shaper",
            "for BMv2, run `dmux site queues` as in docs/guide/bmv2.md; for Tofino, see docs/guide/tofino.md"
                .to_owned(),
        ),
        Some(_) if is_in_queue_0 => {
            ("they are in queue 0", format!("set `queue = 7` in [[site.access_links]], {RELOAD}"))
        }
        Some(shaper) if shaper.last_overflow_ms.is_some_and(|ms| ms < OVERFLOW_MS) => {
            ("its interface's queue has dropped frames", set_rate)
        }
        Some(shaper) if shaper.lacks_speed && shaper.effective_rate == 0 => {
            ("its interface reports no speed", set_rate)
        }
        Some(_) => return None,
    };
    Some(Problem::new(format!("metalinks have no priority at port {port}: {why}"), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_needs_a_tenth_more_than_its_metalinks_have() {
        let line = |rate| Line { rate: Some(rate), promised: 10_000_000 };

        assert!(overbooked(2, line(11_000_000), None).is_none());
        assert!(overbooked(2, line(10_000_000), None).unwrap().cause.ends_with("they need 11 Mbit/s"));
    }
}

//! Ports at which other traffic can displace that of metalinks.

use dmux_kernel::qdisc::RootQdisc;
use dmux_p4rt::port_shaping::PortShaping;
use dmux_tables::internal::{Table, TrafficClassTable};
use dmux_wire::Rate;

use crate::api::services::DmuxService;
use crate::internal::lines::{Line, qdisc_handle};
use crate::problem::Problem;
use crate::switch::shaping::own_lines;

/// Time for which drops in an interface's queue are reported.
const OVERFLOW_MS: u64 = 600_000;
const RELOAD: &str = "then `systemctl reload dmux-controller`";

pub(super) async fn problems(service: &DmuxService) -> Vec<Problem> {
    let file = service.current.borrow().clone();
    let mut lines = service.store.read(|r| own_lines(&file, r));
    lines.retain(|_, line| line.promised > 0);
    let mut problems = Vec::new();
    if lines.is_empty() {
        return problems;
    }

    if !service.tables.contains(&TrafficClassTable::TABLE_ID) {
        let cause = "its switch's program gives metalinks no priority on the uplinks";
        problems.push(Problem::new(cause.into(), "name this release's program in `switch.pipeline`".into()));
    }
    let Some(session) = service.session() else { return problems };
    let Ok(shapers) = session.read_port_shaping().await else { return problems };
    let qdiscs = tokio::task::spawn_blocking(RootQdisc::all).await.ok().and_then(Result::ok).unwrap_or_default();

    for (port, line) in lines {
        let shaper = shapers.as_ref().and_then(|shapers| shapers.get(&port.into()));
        problems.extend(overbooked(port, line, shaper));
        if file.routing.has_priority_queues || qdiscs.iter().any(|qdisc| qdisc.handle == qdisc_handle(port)) {
            continue;
        }
        let is_in_queue_0 = file.site.access_links.iter().any(|link| link.queue == 0 && link.ports.contains(&port));
        problems.extend(without_priority(port, shaper, is_in_queue_0));
    }
    problems
}

fn overbooked(port: u16, line: Line, shaper: Option<&PortShaping>) -> Option<Problem> {
    let rate = shaper.map(|shaper| shaper.effective_rate).filter(|rate| *rate > 0).or(line.rate)?;
    if line.promised <= rate {
        return None;
    }
    let cause = format!("port {port} carries {}, and metalinks have {} with priority", Rate(rate), Rate(line.promised));
    Some(Problem::new(cause, "promise less: `dmux access-link create NAME --capacity RATE`".into()))
}

fn without_priority(port: u16, shaper: Option<&PortShaping>, is_in_queue_0: bool) -> Option<Problem> {
    let set_rate = format!("give the port a `rate` just below that of its line in [[site.ports]], {RELOAD}");
    let (why, remedy) = match shaper {
        None => (
            "its switch has no shaper",
            format!("for BMv2, `dmux site queues --port {port}@INTERFACE | sh`; for Tofino, see docs/guide/tofino.md"),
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

//! The measurements of each part.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dmux_api::states::AnnouncementState;
use dmux_lab::wait::until;

use super::network::gateway_address;
use super::pings::Pings;
use super::routers::{Bfd, RouterKind, Software};
use super::routes::PREFIX;
use super::site::Site;
use super::{PATIENCE, PartResults};
use crate::machine;
use crate::table::{Better, Cell, Row, number};

const REPETITIONS: u32 = 5;
const QUICK_REPETITIONS: u32 = 2;
/// Times for which a killed controller is absent: in `systemctl restart`, and after a crash under systemd.
const ABSENCES: [Duration; 2] = [Duration::ZERO, Duration::from_secs(1)];
/// Time after a restart in which a router could still remove its route as stale.
const AFTERMATH: Duration = Duration::from_secs(2);
/// Drained gateways, and pings during each draining.
const DRAININGS: u32 = 2;
const PINGS: u16 = 12_000;
const PINGS_BEFORE: Duration = Duration::from_millis(500);
/// Spinning threads.
const LOAD: usize = 10;

fn repetitions(quick: bool) -> u32 {
    if quick { QUICK_REPETITIONS } else { REPETITIONS }
}

/// The routers whose software is installed.
fn installed(kinds: &[(Software, Bfd)]) -> Vec<RouterKind> {
    let kinds = kinds.iter().filter(|(software, _)| software.program().is_some());
    kinds.map(|&(software, bfd)| RouterKind { software, bfd }).collect()
}

#[derive(Debug, Clone, Copy)]
enum Failure {
    SwitchKilled,
    SwitchStopped,
    Silence,
}

impl Failure {
    /// Name, and the limit in milliseconds.
    fn describe(self) -> (&'static str, f64) {
        match self {
            Self::SwitchKilled => ("switch killed", 250.0),
            Self::SwitchStopped => ("switch stopped (SIGSTOP)", 3_500.0),
            Self::Silence => ("machine silent, its links up", 450.0),
        }
    }
}

/// Times from a failure until a router's kernel has no route to the gateway.
pub fn failures(pipeline: &Path, quick: bool) -> Result<PartResults> {
    let kinds = installed(&[(Software::Frr, Bfd::Fast), (Software::Bird, Bfd::Fast), (Software::Frr, Bfd::Default)]);
    let mut site = Site::start(pipeline, &[1], &kinds)?;
    let mut results = PartResults::default();
    for failure in [Failure::SwitchKilled, Failure::SwitchStopped, Failure::Silence] {
        let mut times = vec![Vec::new(); kinds.len()];
        for repetition in 0..repetitions(quick) {
            site.until_announced()?;
            // Vary the failure's phase relative to BFD packets and test frames.
            thread::sleep(Duration::from_millis(u64::from(repetition * 37 % 100)));
            let Site { gateways, lan, routers, .. } = &mut site;
            let gateway = gateways.first_mut().context("a site without a gateway")?;
            let event = match failure {
                Failure::SwitchKilled => gateway.kill_switch()?,
                Failure::SwitchStopped => gateway.stop_switch()?,
                Failure::Silence => {
                    let now = Instant::now();
                    lan.silence()?;
                    now
                }
            };
            for (router, times) in routers.iter().zip(&mut times) {
                let what = format!("{failure:?}: {} removes its route", router.kind.software.name());
                let removed = until(PATIENCE, &what, || router.routes.removed_since(event))?;
                times.push((removed - event).as_secs_f64() * 1e3);
            }
            lan.reconnect()?;
            gateway.restart()?;
        }
        let (name, limit) = failure.describe();
        for (RouterKind { software, bfd }, times) in kinds.iter().zip(times) {
            let what = format!("{name} → no route in the kernel of {}", software.name());
            let times = Cell::samples(times);
            results.rows.extend(match (failure, bfd) {
                (Failure::Silence, Bfd::Default) => {
                    let what = format!("{what}, BFD with its default intervals");
                    Some(Row::alone(what, "ms", Better::Lower, times))
                }
                (Failure::Silence, _) => Some(Row::limited(what + ", BFD 3 × 100 ms", "ms", times, limit)),
                // BFD does not matter here.
                (_, Bfd::Default) => None,
                _ => Some(Row::limited(what, "ms", times, limit)),
            });
        }
    }
    results.notes.push(format!(
        "A LAN with a `dmux switch`, a `dmux controller` and the routers, configured as in routing.md; all share the \
         processors. {} repetitions each. Times count from the signal, or from the command that silences the machine, \
         until `ip monitor route` in the router's namespace reports the removal.",
        repetitions(quick)
    ));
    Ok(results)
}

/// Times from the stop of a gateway's switch until a router's kernel sends all packets to the site's other gateway.
pub fn hang(pipeline: &Path, quick: bool) -> Result<PartResults> {
    const LIMIT_MS: f64 = 600.0;

    let mut site = Site::start(pipeline, &[1, 2], &installed(&[(Software::Frr, Bfd::Off)]))?;
    let mut times = Vec::new();
    for repetition in 0..repetitions(quick) {
        site.until_announced()?;
        let router = site.routers.first().context("FRR is not installed")?;
        let next_hops = || router.machine.ip(&format!("route show {PREFIX}"));
        let hung = format!("via {} ", gateway_address(1));
        until(PATIENCE, "FRR uses the first gateway", || next_hops().ok()?.find(&hung))?;

        // Vary the failure's phase relative to the test frames.
        thread::sleep(Duration::from_millis(u64::from(repetition * 37 % 100)));
        let gateway = site.gateways.first_mut().context("a site without a gateway")?;
        let event = gateway.stop_switch()?;
        let change = until(PATIENCE, "FRR changes its route", || router.routes.since(event).first().copied())?;
        until(PATIENCE, "FRR has a new route", || router.routes.exists().then_some(()))?;
        ensure!(!next_hops()?.contains(&hung), "FRR's new route leads to the hung switch");

        times.push((change.at - event).as_secs_f64() * 1e3);
        gateway.restart()?;
    }

    let what = "one of two switches stopped (SIGSTOP) → FRR uses only the other";
    Ok(PartResults { rows: vec![Row::limited(what, "ms", Cell::samples(times), LIMIT_MS)], notes: Vec::new() })
}

/// Route changes while a controller is killed and restarted.
pub fn restarts(pipeline: &Path, quick: bool) -> Result<PartResults> {
    let kinds = installed(&[(Software::Frr, Bfd::Fast), (Software::Bird, Bfd::Off), (Software::GoBgp, Bfd::Off)]);
    let mut site = Site::start(pipeline, &[1], &kinds)?;
    let mut changes = vec![Vec::new(); kinds.len()];
    for (absence, _) in ABSENCES.into_iter().cycle().zip(0..repetitions(quick)) {
        site.until_announced()?;
        let gateway = site.gateways.first_mut().context("a site without a gateway")?;
        let event = gateway.kill_controller()?;
        thread::sleep(absence);
        gateway.restart_controller()?;
        site.until_announced()?;
        thread::sleep(AFTERMATH);
        for (router, changes) in site.routers.iter().zip(&mut changes) {
            changes.push(router.routes.since(event).len() as f64);
        }
    }
    let row = |(kind, changes): (&RouterKind, Vec<f64>)| {
        let bfd = if kind.bfd == Bfd::Off { "without" } else { "with" };
        let what = format!("controller killed and restarted: route changes of {}, {bfd} BFD", kind.software.name());
        Row::limited(what, "changes", Cell::samples(vec![changes.iter().sum()]), 0.0)
    };
    let rows = kinds.iter().zip(changes).map(row).collect();
    let notes = vec![format!(
        "Controller killed {} times by SIGKILL, and started again at once or after {} s.",
        repetitions(quick),
        ABSENCES[1].as_secs()
    )];
    Ok(PartResults { rows, notes })
}

/// Lost pings while one of two gateways is drained, and announces its prefix again.
pub fn draining(pipeline: &Path, quick: bool) -> Result<PartResults> {
    let kinds = installed(&[(Software::Frr, Bfd::Off), (Software::Bird, Bfd::Off)]);
    let site = Site::start(pipeline, &[1, 2], &kinds)?;
    let mut lost = vec![0_usize; kinds.len()];
    let drainings = if quick { 1 } else { DRAININGS };
    // In turn, because pings of a router use one of the gateways.
    for (gateway, _) in site.gateways.iter().cycle().zip(0..drainings) {
        site.until_announced()?;
        let pings = site.routers.iter().map(|router| Pings::start(router, PINGS)).collect::<Result<Vec<_>>>()?;
        thread::sleep(PINGS_BEFORE);
        site.drain(gateway, true)?;
        until(PATIENCE, "a drained gateway withdraws its prefix", || {
            site.announcement(gateway).ok().filter(|one| one.state() == AnnouncementState::Withdrawn)
        })?;
        thread::sleep(PINGS_BEFORE);
        site.drain(gateway, false)?;
        site.until_announced()?;
        ensure!(pings.iter().all(Pings::is_running), "{PINGS} pings took less time than the draining");
        for (pings, lost) in pings.into_iter().zip(&mut lost) {
            *lost += pings.lost()?;
        }
    }
    let row = |(kind, &lost): (&RouterKind, &usize)| {
        let what = format!("gateway drained and undrained: lost pings of {}", kind.software.name());
        Row::limited(what, "pings", Cell::samples(vec![lost as f64]), 0.0)
    };
    let rows = kinds.iter().zip(&lost).map(row).collect();
    let notes = vec![format!(
        "Two gateways, drained in turn, {drainings} times. Each router sends {} pings to the service address meanwhile, \
         one each millisecond.",
        number(PINGS.into())
    )];
    Ok(PartResults { rows, notes })
}

/// Ends of sessions on a busy machine.
pub fn busy(pipeline: &Path, minutes: f64) -> Result<PartResults> {
    let kinds = installed(&[(Software::Frr, Bfd::Fast), (Software::Bird, Bfd::Fast)]);
    let site = Site::start(pipeline, &[1], &kinds)?;
    site.until_announced()?;
    let (before, began) = (site.established()?, Instant::now());
    let stop = Arc::new(AtomicBool::new(false));
    for _ in 0..LOAD {
        let stop = stop.clone();
        thread::spawn(move || {
            let mut x = 1_u64;
            while !stop.load(Ordering::Relaxed) {
                x = std::hint::black_box(x.wrapping_add(1));
            }
        });
    }
    thread::sleep(Duration::from_secs_f64(60.0 * minutes));
    let load = machine::load().unwrap_or(f64::NAN);
    stop.store(true, Ordering::Relaxed);
    site.until_announced()?;
    let after = site.established()?;
    let mut results = PartResults::default();
    for router in &site.routers {
        let address = router.address.to_string();
        let count = |counts: &BTreeMap<String, u64>| counts.get(&address).copied().unwrap_or_default();
        // Either end may detect a failure; both remove the route or establish the session again.
        let ended = (count(&after) - count(&before)).max(router.routes.since(began).len() as u64);
        let what =
            format!("{} min of load: BFD failures, 3 × 100 ms, {}", number(minutes), router.kind.software.name());
        results.rows.push(Row::limited(what, "failures", Cell::samples(vec![ended as f64]), 0.0));
    }
    results.notes.push(format!(
        "Load: {LOAD} spinning threads; the load average was {} at the end. A failure is an end of the session, or a \
         change of the router's route.",
        number(load)
    ));
    Ok(results)
}

//! `dmux lab metalinks`: two provisioned metalinks and legacy traffic on one access link of 100 Mbit/s, as in figure
//! 3b of "Network Access in a Diversified Internet" (Wilson, Kuhns, Turner, §5.3).
//!
//! ```text
//!   IPvN router, metanet 41 ─ port 1 ─┐
//!   IPvN router, metanet 42 ─ port 5 ─┤ dmux switch ─ port 2, 100 Mbit/s ─▶ the endpoint
//!   first sender, legacy ──── port 3 ─┤      │
//!   second sender, legacy ─── port 4 ─┘ dmux controller
//! ```
//! Switch, controller, routers and endpoint are processes that work as in production. The lab relays their frames,
//! injects more traffic than may pass, and counts the received frames by flow and time. With `--from-hosts` all flows
//! take the other direction, as in the paper. BMv2 gets its priorities from the kernel, as at a real site (`bmv2`).
//! A second experiment then sends a video and a TCP download over the same metalinks (`applications`).

mod applications;
mod bmv2;
mod cable;
mod channel;
mod download;
mod figure;
mod flows;
mod relay;
mod site;
mod video;

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use dmux_wire::Rate;
use serde_json::json;
use tokio::task::block_in_place;

use self::figure::Figure;
use self::flows::Flow;
use self::site::{NETS, Site};
use super::report::{Report, human};
use dmux_cli::output::print_warning;

/// Bytes of preamble, check sequence and gap.
const FRAME_OVERHEAD: usize = 24;
/// Interval between two events: the paper's, and that of a quick run.
const INTERVALS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(2)];
/// Number of intervals.
const WINDOWS: u32 = 6;
/// Length of the second experiment, in intervals.
const APPLICATION_WINDOWS: u32 = 2;
/// Part of each measurement that is excluded from its mean, because rates are still changing.
const TRANSITION: f64 = 0.2;
/// A metalink's rate may be this far off, in percent. Where that is less than a few frames, these count instead.
const TOLERANCE_PERCENT: f64 = 1.0;
const TOLERANCE_FRAMES: f64 = 2.0;
const MIN_FILLED_PERCENT: f64 = 97.0;
/// A stall from which senders exceed the bursts that meters and queues allow.
const HARMFUL_STALL: Duration = Duration::from_millis(10);

/// A variant of the experiment.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    pub is_bmv2: bool,
    pub from_hosts: bool,
    /// The lab runs in a network namespace of its own, and so can make further ones.
    pub has_namespace: bool,
}

/// The options of the measurements.
pub struct Demonstration<'a> {
    /// The file for the drawing.
    pub svg: &'a Path,
    pub is_quick: bool,
}

/// Builds the network, and runs the demonstration if there is one.
pub(crate) async fn run(
    report: &mut Report,
    dir: &Path,
    setup: Setup,
    demonstration: Option<Demonstration<'_>>,
) -> anyhow::Result<Site> {
    let mut site = Site::start(dir, setup, demonstration.is_some())?;
    let outcome = steps(report, &mut site, demonstration).await;
    if outcome.is_err() {
        site.processes.tails(super::TAIL).iter().for_each(print_warning);
    }
    outcome.map(|()| site)
}

/// Checks that a packet passes each metalink in both directions.
fn check_metalinks(report: &mut Report, site: &Site) -> anyhow::Result<()> {
    let mut lines = vec![format!("an endpoint has leased two metalinks on an access link of {}:", Rate(site.link))];
    for (net, channel) in NETS.iter().zip(&site.channels) {
        channel.open()?;
        lines.push(format!(
            "{} to metanet {}: packets pass in both directions",
            Rate(net.rate(site.link)),
            net.protocol
        ));
    }
    report.step("start", true, lines, json!({}));
    Ok(())
}

async fn steps(report: &mut Report, site: &mut Site, demonstration: Option<Demonstration<'_>>) -> anyhow::Result<()> {
    site.until_programmed().await?;
    let mut speed = None;
    if site.setup.is_bmv2 {
        speed = Some(block_in_place(|| bmv2::fit_site(report, site))?);
    }
    site.offer_metanets().await?;
    let mlis = site.connect().await?;
    let Some(Demonstration { svg, is_quick }) = demonstration else {
        return block_in_place(|| check_metalinks(report, site));
    };

    let interval = INTERVALS[usize::from(is_quick)];
    let flows = Flow::all(site, interval, &mlis)?;
    report.say(&format!("{} s with {} flows…", (interval * WINDOWS).as_secs(), flows.len()));
    let received = block_in_place(|| flows::run(site, &flows, interval * WINDOWS))?;
    let figure = Figure::new(&flows, &received.bits, interval, site.link);
    std::fs::write(svg, figure.svg()).with_context(|| format!("writing {}", svg.display()))?;

    for flow in &flows {
        report_metalink(report, &figure, flow, interval);
    }
    let filled = figure.filled() / (site.link as f64 / 1e6) * 100.0;
    let measured = json!({
        "windows": figure.windows,
        "filled_percent": filled,
        "out_of_profile_frames": site.out_of_profile().await?,
        "link_mbps": site.link as f64 / 1e6,
        "bmv2": speed,
    });
    report.step("link", filled > MIN_FILLED_PERCENT, figure.table(), measured);
    report.say(&format!("figure: {}", svg.display()));

    let mut stall = received.stall;
    if !site.setup.from_hosts {
        stall = stall.max(block_in_place(|| applications::run(report, site, interval * APPLICATION_WINDOWS))?);
    }
    if !report.ok() {
        block_in_place(|| explain_failure(site, speed, stall))?;
    }
    Ok(())
}

/// Compares a flow with the rate of its metalink, if it has one.
fn report_metalink(report: &mut Report, figure: &Figure, flow: &Flow, interval: Duration) {
    let Some(rate) = flow.provisioned else { return };
    let provisioned = rate as f64 / 1e6;
    let (lowest, highest) = figure.extremes(&flow.label);
    let off = figure.deviation(&flow.label, provisioned) * 100.0;

    let frames = rate as f64 * interval.as_secs_f64() * (1.0 - TRANSITION) / flow.bits() as f64;
    let tolerance = TOLERANCE_PERCENT.max(TOLERANCE_FRAMES / frames * 100.0);
    let line = format!(
        "{}: {lowest:.2} to {highest:.2} Mbit/s in each interval of {} provisioned, {off:.2} % off at most",
        flow.label,
        Rate(rate)
    );
    let measured =
        json!({ "provisioned_mbps": provisioned, "lowest_mbps": lowest, "highest_mbps": highest, "off_percent": off });
    report.step(flow.name, off <= tolerance, vec![line], measured);
}

/// Warns if the machine, and not the gateway, may have caused a failure. `stall` is the longest delay of the lab's sender.
fn explain_failure(site: &Site, speed: Option<bmv2::Speed>, stall: Duration) -> anyhow::Result<()> {
    const REMEDY: &str = "stop other processes, and run the lab again";
    if stall > HARMFUL_STALL {
        print_warning(format!("this machine has stalled the lab for {}, which distorts rates; {REMEDY}", human(stall)));
    }
    if let Some(speed) = speed
        && let Some(now) = speed.shortfall(site)?
    {
        let needed = speed.max_packet_rate;
        print_warning(format!("BMv2 now forwards only {now} of the {needed} packets a second that it gets; {REMEDY}"));
    }
    Ok(())
}

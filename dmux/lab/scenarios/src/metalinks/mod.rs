//! `dmux lab --metalinks`: two provisioned metalinks and legacy traffic on one access link of 100 Mbit/s, as in figure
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

mod bmv2;
mod cable;
mod figure;
mod flows;
mod relay;
mod site;

use std::path::Path;
use std::time::Duration;

use anyhow::Context;

use self::figure::Figure;
use self::flows::Flow;
use self::site::Site;
use super::report::Report;
use dmux_cli::output::print_warning;

/// Bytes of preamble, check sequence and gap.
const FRAME_OVERHEAD: usize = 24;
/// Interval between two events: the paper's, and that of a quick run.
const INTERVALS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(2)];
/// Number of intervals.
const WINDOWS: u32 = 6;

/// A variant of the experiment.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    pub is_bmv2: bool,
    pub from_hosts: bool,
}

impl Setup {
    /// Rate of the access link, bit/s.
    fn link(self) -> u64 {
        if self.is_bmv2 { 10_000_000 } else { 100_000_000 }
    }
}

/// Runs the experiment, and writes its drawing to `svg`.
pub(crate) async fn run(
    report: &mut Report,
    dir: &Path,
    svg: &Path,
    setup: Setup,
    quick: bool,
) -> anyhow::Result<Site> {
    let mut site = Site::start(dir, setup)?;
    let interval = INTERVALS[usize::from(quick)];
    let outcome = experiment(report, &mut site, interval, svg).await;
    if outcome.is_err() {
        site.processes.tails(super::TAIL).iter().for_each(print_warning);
    }
    outcome.map(|()| site)
}

async fn experiment(report: &mut Report, site: &mut Site, interval: Duration, svg: &Path) -> anyhow::Result<()> {
    let link = site.setup.link();
    site.ready(link).await?;
    let mlis = site.connect().await?;
    let flows = Flow::all(site.setup, interval, &mlis)?;
    report.say(&format!("{} s with {} flows…", (interval * WINDOWS).as_secs(), flows.len()));
    let counts = tokio::task::block_in_place(|| flows::run(site, &flows, interval * WINDOWS))?;
    let drops = site.out_of_profile().await?;
    let figure = Figure::new(&flows, &counts, interval, link);
    std::fs::write(svg, figure.svg()).with_context(|| format!("writing {}", svg.display()))?;
    for flow in flows.iter().filter(|f| f.provisioned.is_some()) {
        let (lowest, highest) = figure.extremes(flow.name);
        let provisioned = flow.provisioned.unwrap_or_default() as f64 / 1e6;
        let off = figure.deviation(flow.name, provisioned) * 100.0;
        report.step(
flow.name,
            off <= 1.0,
            vec![format!(
                "{}: {lowest:.2} to {highest:.2} Mbit/s in each interval of {provisioned} Mbit/s provisioned, {off:.2} % off at most",
                flow.name
            )],
            serde_json::json!({ "provisioned_mbps": provisioned, "lowest_mbps": lowest, "highest_mbps": highest, "off_percent": off }),
        );
    }
    let filled = figure.filled() / (link as f64 / 1e6) * 100.0;
    report.step(
        "link",
        filled > 97.0,
        figure.table(),
        serde_json::json!({ "windows": figure.windows, "filled_percent": filled, "out_of_profile_frames": drops }),
    );
    report.say(&format!("figure: {}", svg.display()));
    Ok(())
}

//! BMv2 as docs/guide/bmv2.md sets it up: on network interfaces, behind the kernel's queues of `dmux site queues`.
//!
//! ```text
//!   relay ─ UDP link ─ patch ─ far1 ═ veth ═ eth1 ─ the kernel's queues ─ dmux-port1 ─ BMv2
//! ```

use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use dmux_controller::internal::switch_input::switch_interface;
use dmux_lab::network::silent_cable;
use dmux_lab::{Gateway, Testbed};
use dmux_softswitch::PortSpec;
use dmux_softswitch::ports::cable::Cable;
use dmux_wire::Rate;
use rustix::process::Signal;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::flows;
use super::site::{PORTS, Site};
use crate::report::Report;

/// The limits of the queues while BMv2 is measured, which it cannot reach.
const UNLIMITED: Limits = Limits { packets_per_second: 100_000, link: 1_000_000_000 };
const MEASUREMENT: Duration = Duration::from_secs(2);
/// `max_packet_rate` is half of what BMv2 forwards, as in the guide, rounded down to a multiple of this.
const PACKET_RATE_STEP: u64 = 200;
/// The experiment needs this many packets a second for each Mbit/s of its link: the metalinks' senders offer 80, and
/// best effort fills the link with up to 90.
const PACKETS_PER_MEGABIT: u64 = 200;
const MAX_LINK: u64 = 10_000_000;
/// The part of `max_packet_rate` below which BMv2 counts as too slow.
const SHORTFALL_PERCENT: u64 = 90;
const VETH_QUEUES: u32 = 1;
/// Frames that wait in each direction of a patch. The patch is faster than the links, so they only bridge its stalls.
const PATCH_FRAMES: usize = 1024;

/// The rates of the kernel's queues.
#[derive(Debug, Clone, Copy)]
struct Limits {
    packets_per_second: u64,
    /// Of each port, bit/s.
    link: u64,
}

/// What BMv2 can do on this machine, in packets a second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Speed {
    pub forwarded: u64,
    pub max_packet_rate: u64,
}

impl Speed {
    /// Fails if BMv2 is too slow for the experiment.
    fn new(forwarded: u64) -> anyhow::Result<Self> {
        let max_packet_rate = forwarded / 2 / PACKET_RATE_STEP * PACKET_RATE_STEP;
        ensure!(
            max_packet_rate > 0,
            "BMv2 forwards only {forwarded} packets a second on this machine, and the lab needs {}; stop other processes, \
             or build BMv2 with optimisation and --disable-logging-macros",
            2 * PACKET_RATE_STEP
        );
        Ok(Self { forwarded, max_packet_rate })
    }

    fn limits(self) -> Limits {
        let link = MAX_LINK.min(self.max_packet_rate / PACKETS_PER_MEGABIT * 1_000_000);
        Limits { packets_per_second: self.max_packet_rate, link }
    }

    /// Measures again, now behind the input queue. Returns the packets a second if BMv2 no longer keeps up with it.
    pub fn shortfall(self, site: &Site) -> anyhow::Result<Option<u64>> {
        let now = flows::packets_per_second(site, MEASUREMENT)?;
        // A fast BMv2 is limited by the link instead.
        let possible = self.max_packet_rate.min(site.link / flows::SHORT_FRAME_BITS);
        Ok((100 * now < SHORTFALL_PERCENT * possible).then_some(now))
    }
}

/// Moves the ports of a gateway's switch from their UDP links to interfaces, and sets up the kernel's queues without
/// limits. The links stay connected while the returned tasks run.
pub fn set_up(testbed: &Testbed, gateway: &mut Gateway) -> anyhow::Result<JoinSet<()>> {
    gateway.switch.add_options(&["--priority-queues", "8"]);

    let mut patches = JoinSet::new();
    for link in std::mem::take(&mut gateway.switch.ports) {
        let link: PortSpec = link.parse()?;
        let number = link.number;
        silent_cable(&format!("eth{number}"), &format!("far{number}"), VETH_QUEUES)?;
        patches.spawn(patch(Cable::open(&link)?, Cable::open(&format!("{number}@far{number}").parse()?)?));
        gateway.switch.add_port(number, &switch_interface(number));
    }

    set_up_queues(testbed, gateway, UNLIMITED)?;
    Ok(patches)
}

/// Measures what BMv2 forwards, and chooses the site's `max_packet_rate` and the rate of its links by that. This blocks.
pub fn fit_site(report: &Report, site: &mut Site) -> anyhow::Result<Speed> {
    let speed = Speed::new(flows::packets_per_second(site, MEASUREMENT)?)?;
    let limits = speed.limits();
    report.say(&format!(
        "BMv2 forwards {} packets a second on this machine, so max_packet_rate is {}, and the link has {}",
        speed.forwarded,
        speed.max_packet_rate,
        Rate(limits.link)
    ));

    site.link = limits.link;
    set_up_queues(&site.testbed, &mut site.gateway, limits)?;
    site.processes.get(&format!("controller{}", site.gateway.id))?.signal(Signal::HUP)?;
    Ok(speed)
}

/// Writes the limits to the controller's configuration, and runs the commands of `dmux site queues`.
fn set_up_queues(testbed: &Testbed, gateway: &mut Gateway, limits: Limits) -> anyhow::Result<()> {
    gateway.set("site.max_packet_rate", i64::try_from(limits.packets_per_second)?);
    let mut queues = testbed.command(&["site", "queues"]);
    for number in 1..=PORTS {
        gateway.set_port_rate(number, limits.link);
        queues.args(["-i", &format!("{number}@eth{number}")]);
    }

    let script = testbed.path("queues.sh");
    std::fs::write(&script, dmux_lab::run(queues.args(["--config", &testbed.write_config(gateway)?]))?)?;
    dmux_lab::run(Command::new("sh").arg(script))?;
    Ok(())
}

/// Passes the frames of each cable to the other one.
async fn patch(one: Cable, other: Cable) {
    let (to_one, for_one) = mpsc::channel(PATCH_FRAMES);
    let (to_other, for_other) = mpsc::channel(PATCH_FRAMES);
    // A full channel loses the frame, as an overloaded link would.
    tokio::join!(
        one.run(for_one, |frame| drop(to_other.try_send(frame.to_vec()))),
        other.run(for_other, |frame| drop(to_one.try_send(frame.to_vec()))),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_follows_what_bmv2_forwards_up_to_its_maximum() {
        let slow = Speed::new(1300).unwrap().limits();
        assert_eq!(slow.packets_per_second, 600);
        assert_eq!(slow.link, 3_000_000);

        let fast = Speed::new(9000).unwrap().limits();
        assert_eq!(fast.packets_per_second, 4400);
        assert_eq!(fast.link, MAX_LINK);
    }

    #[test]
    fn a_bmv2_that_is_too_slow_is_named_as_the_cause() {
        let error = Speed::new(399).unwrap_err().to_string();
        assert!(error.contains("only 399 packets a second") && error.contains("needs 400"), "{error}");
    }
}

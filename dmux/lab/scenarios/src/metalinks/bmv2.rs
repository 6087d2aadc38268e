//! BMv2 as docs/guide/bmv2.md sets it up: on network interfaces, behind the kernel's queues of `dmux site queues`.
//!
//! ```text
//!   relay ─ UDP link ─ patch ─ far1 ═ veth ═ eth1 ─ the kernel's queues ─ dmux-port1 ─ BMv2
//! ```

use std::process::Command;

use dmux_controller::internal::switch_input::switch_interface;
use dmux_lab::network::silent_cable;
use dmux_lab::{Gateway, Testbed};
use dmux_softswitch::PortSpec;
use dmux_softswitch::ports::cable::Cable;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The guide's `max_packet_rate`.
const MAX_PACKET_RATE: i64 = 2000;
const VETH_QUEUES: u32 = 1;
/// Frames that wait in each direction of a patch. The patch is faster than the links, so they only bridge its stalls.
const PATCH_FRAMES: usize = 1024;

/// Moves the ports of a gateway's switch from their UDP links to interfaces, and sets up the kernel's queues. Each port
/// gets this `rate`, in bit/s. The links stay connected while the returned tasks run.
pub fn set_up(testbed: &Testbed, gateway: &mut Gateway, rate: u64) -> anyhow::Result<JoinSet<()>> {
    gateway.set("site.max_packet_rate", MAX_PACKET_RATE);
    gateway.switch.add_options(&["--priority-queues", "8"]);

    let mut patches = JoinSet::new();
    let mut queues = testbed.command(&["site", "queues"]);
    for link in std::mem::take(&mut gateway.switch.ports) {
        let link: PortSpec = link.parse()?;
        let number = link.number;
        silent_cable(&format!("eth{number}"), &format!("far{number}"), VETH_QUEUES)?;
        patches.spawn(patch(Cable::open(&link)?, Cable::open(&format!("{number}@far{number}").parse()?)?));

        gateway.set_port_rate(number, rate);
        gateway.switch.add_port(number, &switch_interface(number));
        queues.args(["-i", &format!("{number}@eth{number}")]);
    }

    let script = dmux_lab::run(queues.args(["--config", &testbed.write_config(gateway)?]))?;
    dmux_lab::run(Command::new("sh").args(["-c", &script]))?;
    Ok(patches)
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

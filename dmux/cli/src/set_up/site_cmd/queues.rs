//! `dmux site queues`: the kernel's priority queues, for a switch without a shaper, such as BMv2.
//!
//! The kernel cannot see the program's queue, so filters recognise the frames by what only the gateway sends: the
//! provisioned VLAN, which it does not bridge, and its own address, which it does not accept as a source.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use dmux_controller::config::ConfigFile;
use dmux_controller::internal::lines::qdisc_handle;
use dmux_wire::{DMUX_PORT, ethernet};

use crate::output::print_line;

/// Minor numbers of the classes, the highest priority first.
const METALINKS: u8 = 2;
const CONTROL: u8 = 3;
const BEST_EFFORT: u8 = 4;
/// Each queue holds a tenth of a second, and at least some frames.
const MIN_QUEUE_BYTES: u64 = 32 << 10;
const MAX_QUEUE_BYTES: u64 = 16 << 20;

#[derive(Debug, Args)]
pub struct QueuesArgs {
    /// Configuration of the controller. Each port needs its `rate` there.
    #[arg(long, value_name = "FILE", default_value = "/etc/dmux/controller.toml")]
    config: PathBuf,
    /// A port of the switch and its interface, as for BMv2's -i. Repeat for more.
    #[arg(short = 'i', long = "port", value_name = "NUMBER@INTERFACE", required = true, value_parser = port)]
    ports: Vec<(u16, String)>,
}

fn port(text: &str) -> anyhow::Result<(u16, String)> {
    let (number, interface) = text.split_once('@').context("write it as 2@eth1")?;
    let is_plain = !interface.is_empty() && interface.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    ensure!(is_plain, "the interface's name may have letters, digits, dots, hyphens and underscores");
    Ok((number.parse().context("write it as 2@eth1")?, interface.to_owned()))
}

pub fn run(args: &QueuesArgs) -> anyhow::Result<()> {
    let file = ConfigFile::read(&args.config)?;
    let mut lines = vec!["set -e".to_owned()];
    for (port, interface) in &args.ports {
        let rate = file.routing.port_rates.get(port).with_context(|| {
            format!(
                "{}: no port {port} has a `rate`; give it one just below that of its line, as in rate = \"95M\"",
                args.config.display()
            )
        })?;
        lines.extend(commands(&file, *port, interface, *rate));
    }
    print_line(lines.join("\n"))
}

fn commands(file: &ConfigFile, port: u16, interface: &str, rate: u64) -> Vec<String> {
    let root = format!("{:x}:", qdisc_handle(port));
    let add = |object| format!("tc {object} add dev {interface}");
    let line = format!("ceil {rate}bit overhead 24 quantum 1600");
    let mut commands = vec![
        format!("tc qdisc delete dev {interface} root 2>/dev/null || true"),
        format!("{} root handle {root} htb default {BEST_EFFORT}", add("qdisc")),
        format!("{} parent {root} classid {root}1 htb rate {rate}bit {line}", add("class")),
    ];

    // Classes borrow all of their rate, in the order of their priorities.
    let limit = (rate / 80).clamp(MIN_QUEUE_BYTES, MAX_QUEUE_BYTES);
    for class in [METALINKS, CONTROL, BEST_EFFORT] {
        commands
            .push(format!("{} parent {root}1 classid {root}{class} htb rate 1kbit {line} prio {class}", add("class")));
        commands.push(format!("{} parent {root}{class} bfifo limit {limit}", add("qdisc")));
    }
    for (class, matches) in filters(file, port) {
        commands
            .push(format!("{} parent {root} protocol all prio 1 u32 {matches} flowid {root}{class}", add("filter")));
    }
    commands
}

/// Offsets count from the header behind the EtherType, and behind the tag if there is one.
fn filters(file: &ConfigFile, port: u16) -> Vec<(u8, String)> {
    let of_type = |ether_type: u16| format!("match u16 {ether_type:#x} 0xffff at -2");
    let own = format!("{} match ip src {}/32", of_type(ethernet::IPV4), file.gateway.address);
    let shim = format!("{own} match ip protocol 17 0xff match ip sport {DMUX_PORT} 0xffff");
    let dscp = file.routing.metalink_dscp.map_or(0, |dscp| dscp.get() << 2);
    let mut filters = vec![
        // Kind 1 with flag M; kinds 4 and 5; checks of members.
        (METALINKS, format!("{shim} match u16 0x1101 0xffff at 28 match u8 {dscp:#x} 0xfc at 1")),
        (CONTROL, format!("{shim} match u8 0x14 0xfe at 28")),
        (CONTROL, format!("{own} match ip sport {} 0xffff", DMUX_PORT + 1)),
        (CONTROL, format!("{} match ip src {}/32", of_type(ethernet::IPV4), file.dmux.registration)),
        (CONTROL, of_type(ethernet::ARP)),
    ];
    if let Some(link) = file.site.access_links.iter().find(|link| link.ports.contains(&port)) {
        let tag =
            format!("match u16 {:#x} 0xffff at -6 match u16 {} 0xfff at -4", ethernet::VLAN, link.provisioned_vid);
        filters.push((METALINKS, format!("{tag} {}", of_type(ethernet::SUBSTRATE))));
        // Discovery.
        filters.push((CONTROL, format!("{} match u32 0 0xffffff at 0", of_type(ethernet::SUBSTRATE))));
    }
    filters
}

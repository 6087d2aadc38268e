//! The host of one trial: a new machine with `dmux client`, on the gateway's LAN or behind a modem.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::Result;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable};
use dmux_lab::{Process, run};

use super::network::{BRIDGE, CORE_FOR_HOSTS, Network};
use super::plan::{Limiter, Qdisc, Trial};

const FULL_FRAME_BYTES: u64 = 1514;
/// tbf's bucket makes up for late timers.
const TBF_BURST: Duration = Duration::from_millis(10);
const MIN_TBF_BURST_BYTES: u64 = 2 * FULL_FRAME_BYTES;
/// tbf's queue holds a video's key frame, and at least TCP's initial window.
const TBF_QUEUE: Duration = Duration::from_millis(150);
const MIN_TBF_QUEUE_BYTES: u64 = 10 * FULL_FRAME_BYTES;

/// Dropping it ends the client, which gives its lease back.
pub struct Host {
    pub client: Process,
    pub machine: NetNamespace,
    _modem: Option<NetNamespace>,
}

impl Host {
    /// Starts a host, and does not wait for its client. No other host of the network may have had this number.
    pub fn start(network: &Network, number: u8, trial: Trial) -> Result<Self> {
        let name = format!("host{number}");
        let machine = NetNamespace::new()?;
        let provider = network.server(trial.case.distance).provider;
        // The hosts share /etc/machine-id, so they need different device names to get different prefixes.
        let mut line = format!("client --provider {provider} --tun {name}");

        let modem = match trial.limiter {
            // The machine has no IPv4, so the client cannot fall back to a tunnel.
            Limiter::Metalink => {
                cable(End::of(&network.lan, &name).in_bridge(BRIDGE), End::of(&machine, "eth0"))?;
                line += &format!(" --interface eth0 --rate {}", trial.case.rate);
                None
            }
            Limiter::Qdisc(qdisc) => {
                let [a, b, c, _] = CORE_FOR_HOSTS.octets();
                let own = End::of(&machine, "eth0").address(Ipv4Addr::new(a, b, c, number), 24).via(CORE_FOR_HOSTS);
                let at_core = End::of(&network.core, &name).in_bridge(BRIDGE);
                Some(modem(own, at_core, &qdisc_arguments(qdisc, trial.case.rate))?)
            }
        };

        let arguments: Vec<_> = line.split(' ').collect();
        let client = network.testbed.on(&machine).start(&name, &arguments)?.graceful();
        Ok(Self { client, machine, _modem: modem })
    }
}

/// A bridge between two ends, with a queueing discipline in each direction.
fn modem(host: End<'_>, core: End<'_>, qdisc: &str) -> Result<NetNamespace> {
    let modem = NetNamespace::new()?;
    modem.ip("link add modem up type bridge")?;
    for (interface, far_end) in [("downstream", host), ("upstream", core)] {
        cable(End::of(&modem, interface).in_bridge("modem"), far_end)?;
        set_qdisc(&modem, interface, qdisc)?;
    }
    Ok(modem)
}

fn set_qdisc(machine: &NetNamespace, interface: &str, qdisc: &str) -> Result<()> {
    run(machine.command("tc").args(["qdisc", "replace", "dev", interface, "root"]).args(qdisc.split(' ')))?;
    Ok(())
}

/// The arguments of `tc` for a rate in bit/s.
fn qdisc_arguments(qdisc: Qdisc, rate: u64) -> String {
    let bytes_in = |time: Duration| (time.as_secs_f64() * rate as f64 / 8.0) as u64;
    match qdisc {
        Qdisc::Tbf => {
            let burst = bytes_in(TBF_BURST).max(MIN_TBF_BURST_BYTES);
            let limit = bytes_in(TBF_QUEUE).max(MIN_TBF_QUEUE_BYTES);
            format!("tbf rate {rate}bit burst {burst} limit {limit}")
        }
        Qdisc::Cake => format!("cake bandwidth {rate}bit"),
    }
}

/// Whether the kernel has `sch_cake`.
pub fn has_cake() -> Result<bool> {
    let machine = NetNamespace::new()?;
    Ok(set_qdisc(&machine, "lo", "cake").is_ok())
}

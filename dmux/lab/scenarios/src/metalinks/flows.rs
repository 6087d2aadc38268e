//! Traffic of the experiment: flows, their frames, and their senders.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use dmux_wire::frame::{Datagram, UdpFrame, udp_frame};
use dmux_wire::{
    DMUX_PORT, Ethernet, MacAddr, Origin, PROVISIONED_MLI_MAX, ProviderId, Rate, Shim, ShimKind, Substrate, Vlan,
    ethernet,
};
use std::net::SocketAddrV4;

use super::FRAME_OVERHEAD;
use super::cable::PriorityCable;
use super::site::{ENDPOINT, ENDPOINT_PORT, GATEWAY, GATEWAY_MAC, NETS, Net, SENDER_PORTS, Site, sender_mac};

/// Payload of a metaframe or a legacy frame, bytes.
const PAYLOAD: usize = 1400;
/// Length of a metaframe on the LAN, with its Ethernet header, tag and substrate header. Rates count these bytes.
const METAFRAME: usize = 14 + 4 + 4 + PAYLOAD;
/// The provisioned VLAN of `dmux site new`.
const PROVISIONED: Vlan = Vlan { pcp: 5, dei: false, vid: 100 };
/// EtherType of the legacy frames (IEEE 802 local experimental 2).
const LEGACY: u16 = 0x88b6;
/// Time resolution of the counts.
pub const BIN: Duration = Duration::from_millis(250);
/// Interval at which a sender reads the clock.
const TICK: Duration = Duration::from_micros(500);
/// Ethernet's shortest frame, bytes, and the bits that it takes on a link.
const SHORT_FRAME: usize = 60;
pub const SHORT_FRAME_BITS: u64 = 8 * (SHORT_FRAME + FRAME_OVERHEAD) as u64;
/// Frames under way while a switch's speed is measured. They keep BMv2 busy, and fit its queues of 64.
const IN_FLIGHT: u64 = 48;

/// A packet from a metanet's router to the endpoint.
fn packet(net: &Net, mli: u32) -> anyhow::Result<Vec<u8>> {
    let shim = Shim::new(ShimKind::Return, net.protocol, ProviderId::ANY);
    let origin = Some(Origin::Metalink { mli, gateway: GATEWAY.0 });
    let datagram = Datagram { shim, origin, payload: &[0; PAYLOAD] }.to_vec();
    let to = SocketAddrV4::new(GATEWAY.1, DMUX_PORT);
    Ok(udp_frame(net.router_mac(), GATEWAY_MAC, net.router, to, &datagram)?)
}

/// A frame from the endpoint to a metanet.
fn metaframe(mli: u32) -> Vec<u8> {
    let mut frame = Vec::new();
    Ethernet { dst: GATEWAY_MAC, src: ENDPOINT, vlan: Some(PROVISIONED), ether_type: ethernet::SUBSTRATE }
        .emit(&mut frame);
    Substrate::new(mli).emit(&mut frame);
    frame.resize(frame.len() + PAYLOAD, 0);
    frame
}

fn legacy_frame(src: MacAddr, dst: MacAddr) -> Vec<u8> {
    let mut frame = Vec::new();
    Ethernet { dst, src, vlan: None, ether_type: LEGACY }.emit(&mut frame);
    frame.resize(frame.len() + PAYLOAD, 0);
    frame
}

/// Identifies the flow of a received frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowKey {
    /// MLI of a metaframe.
    Mli(u32),
    /// Source address of a legacy frame.
    Source(MacAddr),
}

impl FlowKey {
    /// `None` for frames that are not part of the experiment.
    pub fn of(frame: &[u8]) -> Option<Self> {
        let (header, rest) = Ethernet::parse(frame).ok()?;
        match header.ether_type {
            ethernet::SUBSTRATE => {
                let (Substrate { mli, .. }, _) = Substrate::parse(rest).ok()?;
                (1..=PROVISIONED_MLI_MAX).contains(&mli).then_some(Self::Mli(mli))
            }
            ethernet::IPV4 => match Datagram::parse(UdpFrame::parse(frame).ok()?.payload).ok()?.origin? {
                Origin::Metalink { mli, .. } => Some(Self::Mli(mli)),
                Origin::Client { .. } => None,
            },
            LEGACY => Some(Self::Source(header.src)),
            _ => None,
        }
    }
}

/// A flow of the experiment.
#[derive(Debug, Clone)]
pub struct Flow {
    /// Name of its step in the report, which stays the same if the link is slower.
    pub name: &'static str,
    /// Display name.
    pub label: String,
    /// Provisioned rate, bit/s; `None` for best-effort legacy traffic.
    pub provisioned: Option<u64>,
    /// Sending rate, bit/s.
    offered: u64,
    /// Start and end.
    during: (Duration, Duration),
    /// The ports at which it enters and leaves the gateway.
    ports: [u16; 2],
    frame: Vec<u8>,
    /// Identifies the flow's frames.
    pub mark: FlowKey,
}

impl Flow {
    /// The flows of figure 3b, with one event each `interval`. Routers offer twice the rate of a metalink; hosts keep to
    /// it, as `dmux endpoint` does. `mlis`: the endpoint's MLIs, in the order of [`NETS`].
    pub fn all(site: &Site, interval: Duration, mlis: &[u32]) -> anyhow::Result<Vec<Self>> {
        let setup = site.setup;
        let ports = |far| if setup.from_hosts { [ENDPOINT_PORT, far] } else { [far, ENDPOINT_PORT] };
        let mut flows = Vec::new();
        for (start, (net, &mli)) in (0..).zip(NETS.iter().zip(mlis)) {
            let rate = net.rate(site.link);
            flows.push(Self {
                name: net.names[usize::from(setup.is_bmv2)],
                label: format!("metanet of {}", Rate(rate)),
                provisioned: Some(rate),
                offered: if setup.from_hosts { rate } else { 2 * rate },
                during: (interval * start, interval * (start + 3)),
                ports: ports(net.port),
                frame: if setup.from_hosts { metaframe(mli) } else { packet(net, mli)? },
                mark: FlowKey::Mli(mli),
            });
        }

        for (port, (name, start, end)) in
            SENDER_PORTS.into_iter().zip([("legacy, first sender", 2, 5), ("legacy, second sender", 0, super::WINDOWS)])
        {
            flows.push(Self::legacy(name, port, ports(port), site.link, (interval * start, interval * end)));
        }
        Ok(flows)
    }

    /// Legacy traffic towards the endpoint's port, as much as the `link` carries.
    pub fn flood(link: u64, length: Duration) -> Self {
        let port = SENDER_PORTS[0];
        Self::legacy("flood", port, [port, ENDPOINT_PORT], link, (Duration::ZERO, length))
    }

    /// `sender` is the port whose MAC address the frames have.
    fn legacy(name: &'static str, sender: u16, ports: [u16; 2], offered: u64, during: (Duration, Duration)) -> Self {
        Self {
            name,
            label: name.to_owned(),
            provisioned: None,
            offered,
            during,
            ports,
            frame: legacy_frame(sender_mac(sender), receiver_mac(ports[1])),
            mark: FlowKey::Source(sender_mac(sender)),
        }
    }

    /// Bits that a frame counts for: a metalink's as its meter counts them, and others as the link does.
    pub fn bits(&self) -> u64 {
        let bytes = if self.provisioned.is_some() { METAFRAME } else { self.frame.len() + FRAME_OVERHEAD };
        8 * bytes as u64
    }

    /// The time of the frame after `sent` others, unless the flow has ended.
    fn due(&self, sent: u64) -> Option<Duration> {
        let seconds = (8 * self.frame.len() as u64 * sent) as f64 / self.offered as f64;
        Some(self.during.0 + Duration::from_secs_f64(seconds)).filter(|due| *due < self.during.1)
    }

    /// Whether the flow sends during the whole time.
    pub fn runs(&self, from: Duration, to: Duration) -> bool {
        self.during.0 <= from && to <= self.during.1
    }
}

/// The result of [`run`].
pub struct Received {
    /// By flow and [`BIN`].
    pub bits: Vec<Vec<u64>>,
    /// The longest time by which the sender was late.
    pub stall: Duration,
}

/// Sends all flows for this time.
pub fn run(site: &Site, flows: &[Flow], length: Duration) -> anyhow::Result<Received> {
    let outlets: BTreeSet<_> = flows.iter().map(|flow| flow.ports[1]).collect();
    let begin = Instant::now();
    for &port in &outlets {
        announce_receiver(site, port)?;
        site.relay(port)?.count(flows, begin, length);
    }

    let stall = send(site, flows, begin)?;
    let mut counted = BTreeMap::new();
    for port in outlets {
        counted.insert(port, site.relay(port)?.counted());
    }
    let bits = flows.iter().enumerate().map(|(n, flow)| counted[&flow.ports[1]][n].clone()).collect();
    Ok(Received { bits, stall })
}

/// Measures how many packets a second the switch forwards. A frame is sent when another has arrived, so that the switch
/// is always busy but spends no time on dropping. The result is the median of the bins, which ignores a stall.
pub fn packets_per_second(site: &Site, length: Duration) -> anyhow::Result<u64> {
    let mut flow = Flow::flood(site.link, length);
    flow.frame.truncate(SHORT_FRAME);
    let inlet = site.relay(flow.ports[0])?;
    let outlet = site.relay(flow.ports[1])?;
    announce_receiver(site, flow.ports[1])?;

    let begin = Instant::now();
    outlet.count(std::slice::from_ref(&flow), begin, length);
    let mut sent = 0;
    let mut last_sent = begin;
    while begin.elapsed() < length {
        let arrived = outlet.frames();
        if last_sent.elapsed() > BIN {
            // The frames under way are lost.
            sent = arrived;
        }
        while sent < arrived + IN_FLIGHT {
            inlet.port.send(&flow.frame)?;
            sent += 1;
            last_sent = Instant::now();
        }
        std::thread::sleep(TICK);
    }

    let mut bins = outlet.counted().concat();
    bins.sort_unstable();
    let median = bins.get(bins.len() / 2).copied().unwrap_or_default();
    Ok(((median / SHORT_FRAME_BITS) as f64 / BIN.as_secs_f64()) as u64)
}

/// Lets the gateway learn the receiver behind a port, so that it does not flood.
fn announce_receiver(site: &Site, port: u16) -> anyhow::Result<()> {
    site.relay(port)?.port.send(&legacy_frame(receiver_mac(port), MacAddr::BROADCAST))?;
    Ok(())
}

/// MAC address of the host that receives legacy frames behind a port.
fn receiver_mac(port: u16) -> MacAddr {
    MacAddr([2, 0, 0, 0, 4, port as u8])
}

/// Returns the longest time by which a frame was late.
fn send(site: &Site, flows: &[Flow], begin: Instant) -> anyhow::Result<Duration> {
    let mut stall = Duration::ZERO;
    let mut lan_switch = PriorityCable::new(site.link);
    let mut sent = vec![0; flows.len()];
    while let Some((due, n)) = (0..flows.len()).filter_map(|n| Some((flows[n].due(sent[n])?, n))).min() {
        while begin.elapsed() < due {
            std::thread::sleep(TICK);
        }
        sent[n] += 1;
        stall = stall.max(begin.elapsed().saturating_sub(due));

        // Errors are losses, as on any overloaded link.
        let socket = &site.relay(flows[n].ports[0])?.port;
        if site.setup.from_hosts {
            lan_switch.offer(due, &flows[n].frame, |frame| drop(socket.send(frame)));
        } else {
            let _ = socket.send(&flows[n].frame);
        }
    }
    Ok(stall)
}

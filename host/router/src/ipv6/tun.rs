//! A sink for IPv6: a TUN device, so that the kernel routes the packets of clients.

mod path_mtus;

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::time::{Duration, Instant};

use dmux_host_base::ecn::{Ecn, decapsulate};
use dmux_netdev::tun::{Device, DeviceConfig, Settings, Sysctl};
use dmux_wire::internal::{Ipv6Prefix, MIN_MTU, fragment, packet_too_big};
use dmux_wire::{Ipv6, ORIGIN_LEN, Origin, SHIM_LEN};

use super::internet_only::{Decision, InternetOnly};
use super::machine_files::MachineFiles;
use super::peer_messages::PeerMessage;
use super::reservations::Reservation;
use super::validation::Validation;
use super::waiting::UnidentifiedPackets;
use super::{FirstHop, Peers, RouterPrefix};
use crate::denials::Denials;
use crate::{Delivery, Outgoing, ReturnPath, Sink};
use path_mtus::PathMtus;

/// Length of the headers before each packet.
const HEADERS: usize = SHIM_LEN + ORIGIN_LEN;

/// Exchanges clients' packets with the kernel through a TUN device, which ends with the process.
#[derive(Debug)]
pub struct TunSink {
    device: Device,
    first_hop: FirstHop,
    /// `None`: clients reach all that the kernel routes.
    filter: Option<InternetOnly>,
    peers: Option<Peers>,
    path_mtus: PathMtus,
    /// The gateway of the last outgoing packets.
    last_gateway: Option<SocketAddrV4>,
    /// Packets that leave before the next ones from the kernel.
    ready: VecDeque<Outgoing>,
    /// Payloads that wait for the validation of their return path.
    held: UnidentifiedPackets,
    /// Only on a joined machine.
    files: Option<MachineFiles>,
    started: Instant,
}

impl TunSink {
    /// Creates the device, and assigns the router's address and the route to its clients to it. Requires CAP_NET_ADMIN.
    /// Must be called within a tokio runtime.
    pub fn open(config: &DeviceConfig, prefix: RouterPrefix) -> io::Result<Self> {
        let mut device = Device::create(config)?;
        let address = Some((prefix.own().into(), prefix.length()));
        device.up(Settings { sysctls: vec![Sysctl::IPV6_ON], address, routes: Vec::new() })?;
        let validation = Some(Validation::new(&rand::random()));
        Ok(Self {
            device,
            first_hop: FirstHop { validation, ..FirstHop::new(prefix, config.mtu) },
            filter: None,
            peers: None,
            path_mtus: PathMtus::default(),
            last_gateway: None,
            ready: VecDeque::new(),
            held: UnidentifiedPackets::default(),
            files: None,
            started: Instant::now(),
        })
    }
}

impl TunSink {
    /// Shares clients with the other routers that have the same prefix: a client has the same address at each of them,
    /// and packets to it may arrive at any.
    pub fn share(&mut self, peers: Peers) {
        self.peers = Some(peers);
    }

    /// Lets clients reach only the internet and the `allowed` prefixes. Must be called within a tokio runtime.
    #[doc(hidden)]
    pub fn limit_to_internet(&mut self, allowed: &[Ipv6Prefix]) -> io::Result<()> {
        self.filter = Some(InternetOnly::open(self.device.index()?, self.first_hop.prefix, allowed)?);
        Ok(())
    }

    /// Makes this the router of the joined machine with this directory: it reserves the subnets of joined machines, and
    /// its filter closes the addresses of all gateways.
    #[doc(hidden)]
    pub fn run_on_joined_machine(&mut self, directory: &Path) -> io::Result<()> {
        let (files, reservations) = MachineFiles::open(directory)?;
        self.first_hop.has_joined_clients = true;
        self.first_hop.learn_reservations(&reservations);
        self.files = Some(files);
        Ok(())
    }

    fn follow_notice(&mut self) {
        let Some(notice) = self.files.as_mut().and_then(MachineFiles::changed_notice) else { return };
        self.first_hop.clients.reservations.set_removed(&notice.of_gateways.removed);
        if let Some(filter) = &mut self.filter {
            filter.set_gateways(notice.of_gateways.gateways, notice.is_on_gateway);
        }
    }

    /// Stores the reservations if they have changed. Returns the new ones.
    fn save_reservations(&mut self) -> Vec<Reservation> {
        let changed = self.first_hop.clients.reservations.take_changes();
        let first_hop = &self.first_hop;
        if let Some(files) = &self.files
            && !changed.is_empty()
        {
            files.save(first_hop.reservations());
        }

        let reserved = |subnet| Some(first_hop.reservation(subnet, first_hop.clients.reservations.owner(subnet)?));
        changed.into_iter().filter_map(reserved).collect()
    }

    /// Handles a packet from the `client` that the gateway has named. Returns the answer.
    fn receive(&mut self, delivery: &Delivery<'_>, client: Origin) -> Option<Vec<u8>> {
        let now = self.started.elapsed();
        self.follow_notice();
        if let Some((source, mtu)) = packet_too_big::parse_report(delivery.packet) {
            self.on_mtu_report(now, delivery, source, mtu);
            return None;
        }

        let verdict = self.first_hop.delivered_from(now, delivery, client);
        let mut filter_answer = None;
        for packet in &verdict.released {
            filter_answer = self.pass(now, packet).or(filter_answer);
        }
        if verdict.pass {
            filter_answer = self.pass(now, delivery.packet);
        }

        // A packet gets one answer. The first hop's is rare, and the client's retransmission then gets the filter's.
        let answer = verdict.answer.or(filter_answer);
        let Some(subnet) = self.first_hop.count_received(delivery) else { return answer };
        if !self.first_hop.is_limited(subnet) {
            self.release_held(delivery.way());
            return answer;
        }
        let answer = answer.filter(|answer| self.first_hop.admits_message(subnet, answer.len()));
        self.request_validation(now, subnet);
        answer
    }

    /// An unidentified client is ignored here, and repeats its report.
    fn on_mtu_report(&mut self, now: Duration, delivery: &Delivery<'_>, source: Ipv6Addr, mtu: u16) {
        let Some(subnet) = subnet_of(&self.first_hop, delivery, source) else { return };
        self.path_mtus.client(now, subnet, mtu);
        if let Some(peers) = &self.peers {
            peers.send_path_mtu(self.first_hop.prefix.upper(subnet), mtu);
        }
    }

    fn request_validation(&mut self, now: Duration, subnet: u64) {
        if let Some((way, request)) = self.first_hop.validation_request(now, subnet) {
            self.ready.push_back(single(way.gateway, way.answer(&request)));
        }
    }

    fn release_held(&mut self, way: ReturnPath) {
        if !self.held.is_empty() {
            self.ready.extend(self.held.take(&way.origin).into_iter().map(|payload| single(way.gateway, payload)));
        }
    }

    /// Queues packets for the client of a subnet, or holds them until its return path is validated.
    fn enqueue(&mut self, subnet: u64, outgoing: Outgoing) {
        let packets = outgoing.payloads.len().div_ceil(outgoing.length);
        if self.first_hop.admits_data(subnet, packets, outgoing.payloads.len() - packets * HEADERS) {
            self.ready.push_back(outgoing);
            return;
        }

        let now = self.started.elapsed();
        if let Some(client) = self.first_hop.clients.get(subnet) {
            for payload in outgoing.payloads.chunks(outgoing.length) {
                self.held.keep(now, client.way.origin, payload);
            }
        }
        self.request_validation(now, subnet);
    }

    /// Passes the packets for a client on: to the peer that has its keys, or in fragments if its path needs them.
    fn dispatch(&mut self, outgoing: Outgoing, mtu: u16) {
        let Some(subnet) = destination(&self.first_hop, &outgoing.payloads[HEADERS..outgoing.length]) else { return };
        if self.peers.as_ref().is_some_and(|peers| peers.relay(&outgoing)) {
            return;
        }

        if outgoing.length <= HEADERS + usize::from(mtu) {
            return self.enqueue(subnet, outgoing);
        }
        // The path is below the minimum MTU of IPv6, and its hops may not fragment.
        for payload in outgoing.payloads.chunks(outgoing.length) {
            self.enqueue(subnet, fragmented(outgoing.gateway, payload, mtu));
        }
    }

    /// The only way of a client's packet to the kernel. Returns the filter's answer to the client.
    fn pass(&mut self, now: Duration, packet: &[u8]) -> Option<Vec<u8>> {
        if let Some(filter) = &mut self.filter {
            match filter.decide(now, packet) {
                Decision::Pass => {}
                Decision::Answer(answer) => return Some(answer),
                Decision::Drop => return None,
            }
        }
        self.device.send(packet);
        None
    }

    /// Handles a message of a peer. Returns the packet in it, with its return path.
    fn handle_peer_message(&mut self, from: SocketAddr, said: PeerMessage) -> Option<(ReturnPath, Vec<u8>)> {
        match said {
            PeerMessage::Hello => {
                if let Some(peers) = &self.peers {
                    peers.answer(from, &self.first_hop.reservations(), &self.first_hop.everybody());
                }
            }
            PeerMessage::Clients(clients) => {
                let now = self.started.elapsed();
                clients.iter().for_each(|known| self.first_hop.learn(now, known));
            }
            PeerMessage::Reservations(reservations) => {
                self.follow_notice();
                self.first_hop.learn_reservations(&reservations);
                self.save_reservations();
            }
            PeerMessage::PathMtu { upper, mtu } => {
                let client = Ipv6Addr::from_bits(u128::from(upper) << 64);
                if let Some(subnet) = self.first_hop.prefix.subnet(client) {
                    self.path_mtus.client(self.started.elapsed(), subnet, mtu);
                }
            }
            PeerMessage::Relayed(packet) => return Some((self.first_hop.relayed(&packet)?, packet)),
        }
        None
    }
}

impl Sink for TunSink {
    fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        self.receive(delivery, delivery.origin)
    }

    fn packet_of_session(&mut self, delivery: &Delivery<'_>, outer: Ecn, client: Origin) -> Option<Vec<u8>> {
        let packet = decapsulate(delivery.packet, outer)?;
        self.receive(&Delivery { packet: &packet, ..*delivery }, client)
    }

    fn flush(&mut self) {
        self.device.flush();
        if let Some(filter) = &mut self.filter {
            filter.end_batch();
        }
        for duplicate in self.first_hop.take_duplicates() {
            tracing::warn!("{duplicate}");
        }
        let reservations = self.save_reservations();
        let news = self.first_hop.news();
        if let Some(peers) = &self.peers {
            peers.send_reservations(&reservations);
            peers.send_to_all(&news);
        }
    }

    async fn outgoing(&mut self) -> io::Result<Outgoing> {
        loop {
            if let Some(ready) = self.ready.pop_front() {
                self.last_gateway = Some(ready.gateway);
                return Ok(ready);
            }

            let (mut outgoing, mut too_big) = (None, None);
            let mut mtu = u16::MAX;
            let (first_hop, path_mtus, started) = (&mut self.first_hop, &self.path_mtus, self.started);
            let each = |packet: &[u8]| match &mut outgoing {
                // Packets that arrive together are of one stream, so the first one's return path is valid for all.
                Some(Outgoing { payloads, .. }) => {
                    payloads.extend_from_within(..HEADERS);
                    payloads.extend_from_slice(packet);
                }
                none => {
                    let Some(way) = first_hop.routed(packet) else { return };
                    mtu = path_mtus.to(started.elapsed(), destination(first_hop, packet), way.gateway);
                    *none = fitting(&way, packet, mtu, &mut too_big);
                }
            };
            tokio::select! {
                received = self.device.receive(each) => received?,
                (from, said) = next_peer_message(self.peers.as_mut()) => {
                    let Some((way, packet)) = self.handle_peer_message(from, said) else { continue };
                    mtu = self.path_mtus.to(started.elapsed(), destination(&self.first_hop, &packet), way.gateway);
                    outgoing = fitting(&way, &packet, mtu, &mut too_big);
                }
            }
            if let Some(error) = too_big
                && self.path_mtus.may_send_error(self.started.elapsed())
            {
                self.device.send(&error);
                self.device.flush();
            }
            if let Some(outgoing) = outgoing {
                self.dispatch(outgoing, mtu);
            }
        }
    }

    fn outer_ecn(&self, data: &Outgoing) -> Ecn {
        // Packets that are sent together are of one stream, and have one ECN field.
        let first = data.payloads.get(HEADERS..).unwrap_or_default();
        self.first_hop.outer_ecn(first)
    }

    fn finish(&mut self, data: Outgoing) -> Option<Outgoing> {
        // Packets to other gateways may have been sent while these were in a queue.
        self.last_gateway = Some(data.gateway);
        Some(data)
    }

    fn denials(&self) -> Option<Denials> {
        Some(self.filter.as_ref()?.denials(self.first_hop.dropped()))
    }

    fn too_long(&mut self, longest: usize) {
        let Some(gateway) = self.last_gateway else { return };
        let mtu = u16::try_from(longest.saturating_sub(HEADERS)).unwrap_or(u16::MAX);
        if self.path_mtus.gateway(self.started.elapsed(), gateway, mtu) {
            tracing::info!(%gateway, mtu, "the path to this gateway takes shorter packets only");
        }
    }
}

impl Drop for TunSink {
    fn drop(&mut self) {
        tracing::info!(dropped = ?self.first_hop.dropped(), "stopped forwarding clients' packets");
    }
}

/// The subnet of the client that sends from this origin, if the link-local address is the client's.
fn subnet_of(first_hop: &FirstHop, delivery: &Delivery<'_>, link_local: Ipv6Addr) -> Option<u64> {
    let subnet = first_hop.clients.at(&delivery.origin)?;
    let identifier = first_hop.clients.get(subnet)?.identifier?;
    (identifier == link_local.to_bits() as u64).then_some(subnet)
}

/// The subnet to which a packet is addressed.
fn destination(first_hop: &FirstHop, packet: &[u8]) -> Option<u64> {
    let (header, _) = Ipv6::parse(packet).ok()?;
    first_hop.prefix.subnet(header.dst)
}

async fn next_peer_message(peers: Option<&mut Peers>) -> (SocketAddr, PeerMessage) {
    match peers {
        Some(peers) => peers.receive().await,
        None => std::future::pending().await,
    }
}

fn fragmented(gateway: SocketAddrV4, payload: &[u8], mtu: u16) -> Outgoing {
    let (headers, packet) = payload.split_at(HEADERS);
    match &fragment::split(packet, mtu.into(), rand::random())[..] {
        [first, second] => {
            Outgoing { gateway, payloads: [headers, first, headers, second].concat(), length: HEADERS + first.len() }
        }
        _ => single(gateway, payload.to_vec()),
    }
}

/// The payload for a packet that fits the path. Otherwise sets the error for its sender: one for all packets of a stream
/// that arrive together.
fn fitting(way: &ReturnPath, packet: &[u8], mtu: u16, too_big: &mut Option<Vec<u8>>) -> Option<Outgoing> {
    // Senders ignore smaller MTUs.
    let mtu = mtu.max(MIN_MTU);
    if packet.len() > mtu.into() {
        if too_big.is_none() {
            *too_big = packet_too_big::answer(packet, mtu);
        }
        return None;
    }
    Some(single(way.gateway, way.answer(packet)))
}

fn single(gateway: SocketAddrV4, payload: Vec<u8>) -> Outgoing {
    Outgoing { gateway, length: payload.len(), payloads: payload }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use dmux_wire::{ProtocolId, ProviderId, ServiceIndex, Shim, ShimKind};

    use super::*;
    use crate::ipv6::Sender;

    #[test]
    fn only_the_client_itself_reports_its_path_mtu() {
        let mut first_hop = FirstHop::new("2001:db8:7::/48".parse().unwrap(), 1456);
        let origin = Origin::Client { address: Ipv4Addr::new(198, 18, 0, 1), port: 1000, service: ServiceIndex(1) };
        let shim = Shim::new(ShimKind::Forward, ProtocolId(41), ProviderId(7));
        let delivery = Delivery { gateway: "192.0.2.1:51700".parse().unwrap(), shim, origin, packet: &[] };
        let link_local = |identifier: u128| Ipv6Addr::from_bits(0xfe80 << 112 | identifier);
        assert_eq!(subnet_of(&first_hop, &delivery, link_local(0xa1)), None);
        let subnet = first_hop.clients.assign(Duration::ZERO, Sender::Stranger, 0xa1, delivery.way(), None);
        assert!(subnet.is_some());
        assert_eq!(subnet_of(&first_hop, &delivery, link_local(0xa1)), subnet);
        assert_eq!(subnet_of(&first_hop, &delivery, link_local(0xa2)), None);
    }
}

//! The sink for IPv6: a TUN device, so that the kernel routes the packets of clients. It does the IO for the pure
//! [`FirstHop`], which knows the subnet (a /64) and the return path of each client.
//!
//! ```text
//!  from a client ──▶ first hop ──▶ filter of --internet-only ──▶ device
//!
//!  device, or a peer ──▶ return path ──┬──▶ "packet too big" to the sender
//!                                      ├──▶ the peer that has the client's keys
//!                                      └──▶ fragments, if needed ──▶ validation, if needed ──▶ ready ──▶ to a client
//! ```
//!
//! *Peers* are the other routers with the same prefix. A return path *awaits validation* until its client has shown
//! that it receives there (`validation.rs`). Meanwhile it has a credit, a multiple of the bytes that have come from
//! there. Packets that the credit does not cover wait for the validation.
//!
//! A *joined machine* is a member of the network that runs the *agent*, `dmux agent`. The agent writes the *notice*, a
//! file with the gateways' addresses and the removed machines. A *reservation* binds a subnet to a joined machine.
//!
//! A *payload* is the tunnel headers and one IPv6 packet. An `Outgoing` has one or more payloads in a row, each of
//! `length` bytes except for the last.

mod path_mtus;

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::time::{Duration, Instant};

use dmux_host_base::ecn::{Ecn, decapsulate};
use dmux_netdev::tun::{Device, DeviceConfig, Settings, Sysctl};
use dmux_wire::internal::{Ipv6Prefix, MIN_MTU, fragment, packet_too_big};
use dmux_wire::{Ipv6, Origin};

use super::internet_only::{Decision, InternetOnly};
use super::machine_files::MachineFiles;
use super::peer_messages::PeerMessage;
use super::prefix::{SubnetNumber, first_address, interface_identifier};
use super::reservations::Reservation;
use super::validation::Validation;
use super::waiting::WaitingPackets;
use super::{FirstHop, Peers, RouterPrefix};
use crate::denials::Denials;
use crate::{Delivery, Outgoing, ReturnPath, Sink, TUNNEL_HEADERS_LEN};
use path_mtus::PathMtus;

/// Exchanges clients' packets with the kernel through a TUN device, which ends with the process.
#[derive(Debug)]
pub struct TunSink {
    device: Device,
    first_hop: FirstHop,
    /// `None`: clients reach all that the kernel routes.
    filter: Option<InternetOnly>,
    peers: Option<Peers>,
    path_mtus: PathMtus,
    /// The gateway of the last outgoing packets, to which a call of [`Sink::too_long`] refers.
    last_gateway: Option<SocketAddrV4>,
    /// Packets that leave before the next ones from the kernel.
    ready: VecDeque<Outgoing>,
    /// Payloads that wait for the validation of their return path. Their client may already be identified.
    awaiting_validation: WaitingPackets,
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
            awaiting_validation: WaitingPackets::default(),
            files: None,
            started: Instant::now(),
        })
    }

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
    /// its filter keeps clients from the addresses of all gateways.
    #[doc(hidden)]
    pub fn run_on_joined_machine(&mut self, directory: &Path) -> io::Result<()> {
        let (files, reservations) = MachineFiles::open(directory)?;
        self.first_hop.trusts_inner_addresses = true;
        self.first_hop.learn_reservations(&reservations);
        self.files = Some(files);
        Ok(())
    }

    /// Applies the agent's latest list of gateways and removed machines, if it has changed.
    fn apply_changed_notice(&mut self) {
        let Some(notice) = self.files.as_mut().and_then(MachineFiles::changed_notice) else { return };
        self.first_hop.clients.reservations.set_removed(&notice.of_gateways.removed);
        if let Some(filter) = &mut self.filter {
            filter.set_gateways(notice.of_gateways.gateways, notice.is_on_gateway);
        }
    }

    /// Stores the reservations if they have changed. Returns the new ones.
    fn save_reservations(&mut self) -> Vec<Reservation> {
        let changed = self.first_hop.clients.reservations.take_changes();
        if let Some(files) = &self.files
            && !changed.is_empty()
        {
            files.save(self.first_hop.reservations());
        }
        changed.into_iter().filter_map(|subnet| self.first_hop.reservation_of(subnet)).collect()
    }

    /// Handles a packet from a client. Returns the answer.
    ///
    /// `real_origin` is the client's address as the gateway has named it. It differs from the delivery's origin only
    /// for a decrypted packet, whose origin stands for its session.
    fn receive(&mut self, delivery: &Delivery<'_>, real_origin: Origin) -> Option<Vec<u8>> {
        let now = self.started.elapsed();
        self.apply_changed_notice();
        if let Some((source, mtu)) = packet_too_big::parse_report(delivery.packet) {
            self.on_mtu_report(now, delivery, source, mtu);
            return None;
        }

        let verdict = self.first_hop.delivered_from(now, delivery, real_origin);
        let mut filter_answer = None;
        // These are earlier packets, which have waited for this one to identify their sender.
        for packet in &verdict.released {
            filter_answer = self.pass_to_kernel(now, packet).or(filter_answer);
        }
        if verdict.pass {
            filter_answer = self.pass_to_kernel(now, delivery.packet);
        }

        // A packet gets only one answer, and the first hop's comes first. That is rare, so the client gets the filter's
        // answer when it retransmits.
        let answer = verdict.answer.or(filter_answer);
        self.validate_path(now, delivery, answer)
    }

    /// Counts a packet for the validation of its return path. Returns its answer, if that may be sent on this path.
    fn validate_path(&mut self, now: Duration, delivery: &Delivery<'_>, answer: Option<Vec<u8>>) -> Option<Vec<u8>> {
        let Some(subnet) = self.first_hop.count_received(delivery) else { return answer };
        if !self.first_hop.awaits_validation(subnet) {
            self.release_awaiting_validation(delivery.way());
            return answer;
        }

        let answer = answer.filter(|answer| self.first_hop.spend_on_message(subnet, answer.len()));
        self.request_validation(now, subnet);
        answer
    }

    /// Records the path MTU that a client reports, and tells the peers. An unidentified client is ignored, and repeats
    /// its report.
    fn on_mtu_report(&mut self, now: Duration, delivery: &Delivery<'_>, source: Ipv6Addr, mtu: u16) {
        let Some(subnet) = subnet_of_sender(&self.first_hop, delivery, source) else { return };
        self.path_mtus.set_for_client(now, subnet, mtu);
        if let Some(peers) = &self.peers {
            peers.send_path_mtu(self.first_hop.prefix.upper(subnet), mtu);
        }
    }

    fn request_validation(&mut self, now: Duration, subnet: SubnetNumber) {
        if let Some((return_path, request)) = self.first_hop.validation_request(now, subnet) {
            self.ready.push_back(Outgoing::single(return_path.gateway, return_path.answer(&request)));
        }
    }

    /// Lets the packets leave that have waited for the validation of this path.
    fn release_awaiting_validation(&mut self, return_path: ReturnPath) {
        // This saves a lookup for each packet.
        if self.awaiting_validation.is_empty() {
            return;
        }
        for payload in self.awaiting_validation.take(&return_path.origin) {
            self.ready.push_back(Outgoing::single(return_path.gateway, payload));
        }
    }

    /// Queues packets for the client of a subnet, or keeps them until its return path is validated.
    fn enqueue(&mut self, subnet: SubnetNumber, outgoing: Outgoing) {
        let packets = outgoing.payloads.len().div_ceil(outgoing.length);
        let bytes = outgoing.payloads.len() - packets * TUNNEL_HEADERS_LEN;
        if self.first_hop.spend_on_data(subnet, packets, bytes) {
            self.ready.push_back(outgoing);
            return;
        }

        let now = self.started.elapsed();
        if let Some(client) = self.first_hop.clients.get(subnet) {
            for payload in outgoing.payloads.chunks(outgoing.length) {
                self.awaiting_validation.push(now, client.return_path.origin, payload);
            }
        }
        self.request_validation(now, subnet);
    }

    /// Passes the packets for a client on: to the peer that has its keys, or in fragments if its path needs them.
    fn dispatch(&mut self, outgoing: Outgoing, mtu: u16) {
        let first_packet = &outgoing.payloads[TUNNEL_HEADERS_LEN..outgoing.length];
        let Some(subnet) = destination_subnet(&self.first_hop, first_packet) else { return };
        if let Some(peers) = &self.peers
            && peers.try_relay(&outgoing)
        {
            return;
        }

        if outgoing.length <= TUNNEL_HEADERS_LEN + usize::from(mtu) {
            return self.enqueue(subnet, outgoing);
        }
        // The path is below the minimum MTU of IPv6, and its hops may not fragment.
        for payload in outgoing.payloads.chunks(outgoing.length) {
            self.enqueue(subnet, fragmented(outgoing.gateway, payload, mtu));
        }
    }

    /// The only way of a client's packet to the kernel. Returns the filter's answer to the client.
    fn pass_to_kernel(&mut self, now: Duration, packet: &[u8]) -> Option<Vec<u8>> {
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

    /// Handles a message of a peer. Returns the packet in it, if the peer has relayed one.
    fn handle_peer_message(&mut self, from: SocketAddr, message: PeerMessage) -> Option<Vec<u8>> {
        match message {
            PeerMessage::Hello => {
                if let Some(peers) = &self.peers {
                    let reservations = self.first_hop.reservations();
                    let own_clients = self.first_hop.everybody();
                    peers.answer_hello(from, &reservations, &own_clients);
                }
            }
            PeerMessage::Clients(clients) => {
                let now = self.started.elapsed();
                for client in &clients {
                    self.first_hop.learn(now, client);
                }
            }
            PeerMessage::Reservations(reservations) => {
                self.apply_changed_notice();
                self.first_hop.learn_reservations(&reservations);
                self.save_reservations();
            }
            PeerMessage::PathMtu { upper, mtu } => {
                if let Some(subnet) = self.first_hop.prefix.subnet(first_address(upper)) {
                    self.path_mtus.set_for_client(self.started.elapsed(), subnet, mtu);
                }
            }
            PeerMessage::Relayed(packet) => return Some(packet),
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
        let changed_clients = self.first_hop.news();
        if let Some(peers) = &self.peers {
            peers.send_reservations(&reservations);
            peers.send_clients(&changed_clients);
        }
    }

    async fn outgoing(&mut self) -> io::Result<Outgoing> {
        loop {
            if let Some(ready) = self.ready.pop_front() {
                self.last_gateway = Some(ready.gateway);
                return Ok(ready);
            }

            let mut batch = Batch::new();
            let on_packet = |packet: &[u8]| {
                if batch.is_started() {
                    batch.append(packet);
                } else if let Some(return_path) = self.first_hop.routed(packet) {
                    let subnet = destination_subnet(&self.first_hop, packet);
                    let mtu = self.path_mtus.to_client(self.started.elapsed(), subnet, return_path.gateway);
                    batch.start(&return_path, packet, mtu);
                }
            };
            tokio::select! {
                received = self.device.receive(on_packet) => received?,
                (from, message) = next_peer_message(self.peers.as_mut()) => {
                    let Some(packet) = self.handle_peer_message(from, message) else { continue };
                    let Some(return_path) = self.first_hop.return_path_of_relayed(&packet) else { continue };
                    let subnet = destination_subnet(&self.first_hop, &packet);
                    let mtu = self.path_mtus.to_client(self.started.elapsed(), subnet, return_path.gateway);
                    batch.start(&return_path, &packet, mtu);
                }
            }

            if let Some(error) = batch.too_big
                && self.path_mtus.may_send_error(self.started.elapsed())
            {
                self.device.send(&error);
                self.device.flush();
            }
            if let Some(outgoing) = batch.outgoing {
                self.dispatch(outgoing, batch.mtu);
            }
        }
    }

    fn outer_ecn(&self, data: &Outgoing) -> Ecn {
        // Packets that are sent together are of one stream, and have one ECN field.
        let first = data.payloads.get(TUNNEL_HEADERS_LEN..).unwrap_or_default();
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
        let mtu = u16::try_from(longest.saturating_sub(TUNNEL_HEADERS_LEN)).unwrap_or(u16::MAX);
        if self.path_mtus.set_for_gateway(self.started.elapsed(), gateway, mtu) {
            tracing::info!(%gateway, mtu, "the path to this gateway takes shorter packets only");
        }
    }
}

impl Drop for TunSink {
    fn drop(&mut self) {
        tracing::info!(dropped = ?self.first_hop.dropped(), "stopped forwarding clients' packets");
    }
}

/// The packets of one read from the device, or one relayed packet. Packets that are read together are of one stream, so
/// they have one return path.
struct Batch {
    /// `None` until a packet has a return path, and fits it.
    outgoing: Option<Outgoing>,
    /// The MTU of that path.
    mtu: u16,
    /// The ICMPv6 error for the first packet that was too long. One is enough for a stream.
    too_big: Option<Vec<u8>>,
}

impl Batch {
    fn new() -> Self {
        Self { outgoing: None, mtu: u16::MAX, too_big: None }
    }

    fn is_started(&self) -> bool {
        self.outgoing.is_some()
    }

    /// Starts the batch with a packet, unless that is too long for its path.
    fn start(&mut self, return_path: &ReturnPath, packet: &[u8], mtu: u16) {
        self.mtu = mtu;

        // Senders ignore MTUs below the minimum of IPv6, so packets up to that length are fragmented later.
        let longest = mtu.max(MIN_MTU);
        if packet.len() <= longest.into() {
            self.outgoing = Some(Outgoing::single(return_path.gateway, return_path.answer(packet)));
        } else if self.too_big.is_none() {
            self.too_big = packet_too_big::answer(packet, longest);
        }
    }

    /// Adds a further packet, with the headers of the first one. It fits the path, because no packet of a read is
    /// longer than those before it.
    fn append(&mut self, packet: &[u8]) {
        if let Some(Outgoing { payloads, .. }) = &mut self.outgoing {
            payloads.extend_from_within(..TUNNEL_HEADERS_LEN);
            payloads.extend_from_slice(packet);
        }
    }
}

/// The subnet of the client that sends from this origin, if the link-local address is the client's.
fn subnet_of_sender(first_hop: &FirstHop, delivery: &Delivery<'_>, link_local: Ipv6Addr) -> Option<SubnetNumber> {
    let subnet = first_hop.clients.subnet_at(&delivery.origin)?;
    let identifier = first_hop.clients.get(subnet)?.identifier?;
    if identifier == interface_identifier(link_local) { Some(subnet) } else { None }
}

/// The subnet to which a packet is addressed.
fn destination_subnet(first_hop: &FirstHop, packet: &[u8]) -> Option<SubnetNumber> {
    let (header, _) = Ipv6::parse(packet).ok()?;
    first_hop.prefix.subnet(header.dst)
}

/// The next message of a peer. Never returns if the router has no peers. Cancel safe.
async fn next_peer_message(peers: Option<&mut Peers>) -> (SocketAddr, PeerMessage) {
    match peers {
        Some(peers) => peers.receive().await,
        None => std::future::pending().await,
    }
}

/// A payload as two, each with a fragment of its packet. It stays whole if the packet is not split in two.
fn fragmented(gateway: SocketAddrV4, payload: &[u8], mtu: u16) -> Outgoing {
    let (headers, packet) = payload.split_at(TUNNEL_HEADERS_LEN);
    match &fragment::split(packet, mtu.into(), rand::random())[..] {
        [first, second] => Outgoing {
            gateway,
            payloads: [headers, first, headers, second].concat(),
            length: TUNNEL_HEADERS_LEN + first.len(),
        },
        _ => Outgoing::single(gateway, payload.to_vec()),
    }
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
        assert_eq!(subnet_of_sender(&first_hop, &delivery, link_local(0xa1)), None);
        let subnet = first_hop.clients.assign(Duration::ZERO, Sender::Stranger, 0xa1, delivery.way(), None);
        assert!(subnet.is_some());
        assert_eq!(subnet_of_sender(&first_hop, &delivery, link_local(0xa1)), subnet);
        assert_eq!(subnet_of_sender(&first_hop, &delivery, link_local(0xa2)), None);
    }
}

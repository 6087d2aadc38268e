//! Collects the status of a client.
//!
//! The tunnel tells the [`ClientMonitor`] what it sends and receives. The monitor answers the requests of
//! `dmux client status` from that, and logs the device's address. `monitor/diagnosis.rs` finds the reason why a client
//! does not work.
//!
//! A *probe* is a packet that the router echoes. The client sends probes to find the path MTU, and the monitor takes
//! the round-trip time and the loss from them. A *silence* is a time in which packets that expect an answer get none.
//! A *metalink* is a link on an access LAN, which packets use in place of the UDP tunnel while it works.

mod diagnosis;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use dmux_host_access::MetalinkProblem;
use dmux_host_base::advertisement::{self, RouterNotice};
use dmux_host_base::gateway_check::{Finding, GatewayCheck};
use dmux_host_base::status::{PathStatistics, StatusRequests};
use dmux_host_encryption::EncryptionStatus;
use dmux_netdev::ipv6_state;
use dmux_wire::{ProtocolId, ProviderId};
use tokio::sync::oneshot;
use tracing::field::display;

use super::{ClientStatus, InboundStatus};

/// Number of times that the address is looked up after an advertisement, because it may be configured late.
const ADDRESS_LOOKUPS: u8 = 20;

/// Collects the status of a client.
#[derive(Debug)]
pub(crate) struct ClientMonitor {
    requests: StatusRequests<ClientStatus>,
    service: SocketAddr,
    protocol: ProtocolId,
    provider: ProviderId,
    /// Name of the TUN device; `None` with a socket.
    device: Option<String>,
    /// Whether the tunnel carries IPv6 for a device. Its router then echoes probes and sends advertisements.
    has_ipv6_device: bool,
    /// Round-trip time and loss of the probes.
    path: PathStatistics,
    /// Tests whether a gateway is reached, while the router does not answer.
    gateway_check: GatewayCheck,
    /// Length of a silence that is logged as soon as its cause is found.
    unreported_silence: Option<Duration>,
    /// When the client first sent from a new UDP port after the last answer; the start counts as that. While it is
    /// `None`, a silence may only mean that a NAT drops the packets of the old port.
    new_port_since: Option<Duration>,
    inbound: InboundStatus,
    /// Interface of the LAN behind this host.
    downstream_lan: Option<String>,
    /// The last router advertisement.
    last_advertisement: RouterNotice,
    encryption: Option<EncryptionStatus>,
    /// Reason why client and router cannot agree on encryption, if no packets pass because of it.
    encryption_problem: Option<String>,
    metalink_problem: Option<MetalinkProblem>,
    /// Whether the device has the path's MTU. The log line with the address waits for that, because it shows the MTU.
    has_path_mtu: bool,
    /// Remaining lookups of the address after an advertisement.
    address_lookups: u8,
    /// The address in the log.
    logged_address: Option<Ipv6Addr>,
}

impl ClientMonitor {
    /// `device`: name of the TUN device, if there is one. `has_ipv6_device`: whether that carries IPv6.
    pub(crate) fn new(
        service: SocketAddrV4,
        protocol: ProtocolId,
        provider: ProviderId,
        device: Option<String>,
        has_ipv6_device: bool,
    ) -> Self {
        Self {
            requests: StatusRequests::default(),
            service: service.into(),
            protocol,
            provider,
            device,
            has_ipv6_device,
            path: PathStatistics::default(),
            gateway_check: GatewayCheck::new(service),
            unreported_silence: None,
            new_port_since: Some(Duration::ZERO),
            inbound: InboundStatus::default(),
            downstream_lan: None,
            last_advertisement: RouterNotice::default(),
            encryption: None,
            encryption_problem: None,
            metalink_problem: None,
            has_path_mtu: false,
            address_lookups: 0,
            logged_address: None,
        }
    }

    /// Answers these requests.
    pub(crate) fn answer_requests(&mut self, requests: StatusRequests<ClientStatus>) {
        self.requests = requests;
    }

    /// Records that only answers and connections to these ports are accepted.
    pub(crate) fn set_inbound_filter(&mut self, open: Vec<String>) {
        self.inbound = InboundStatus { filtered: true, open };
    }

    /// Name of the TUN device, if there is one.
    pub(crate) fn device(&self) -> Option<&String> {
        self.device.as_ref()
    }

    /// Records that packets go to another service address.
    pub(crate) fn set_service(&mut self, service: SocketAddr) {
        self.service = service;
        self.gateway_check = GatewayCheck::new(service);
    }

    /// Records that this interface gets addresses, too.
    pub(crate) fn set_downstream_lan(&mut self, interface: &str) {
        self.downstream_lan = Some(interface.to_owned());
    }

    /// The next request for the status. Cancel safe.
    pub(crate) async fn next_request(&mut self) -> oneshot::Sender<ClientStatus> {
        self.requests.next().await
    }

    /// Sets the state of the encryption, for the next answer.
    pub(crate) fn set_encryption(&mut self, encryption: Option<EncryptionStatus>) {
        self.encryption = encryption;
    }

    /// Sets the reason why encryption, or its absence, lets no packets pass, for the next answer.
    pub(crate) fn set_encryption_problem(&mut self, problem: Option<String>) {
        self.encryption_problem = problem;
    }

    /// Sets the reason why there is no working metalink, for the next answer.
    pub(crate) fn set_metalink_problem(&mut self, problem: Option<MetalinkProblem>) {
        self.metalink_problem = problem;
    }

    /// Answers a request. Returns whether the client should send probes now, so that the next status is up to date.
    #[must_use]
    pub(crate) fn answer(
        &mut self,
        now: Duration,
        uses_metalink: bool,
        request: oneshot::Sender<ClientStatus>,
    ) -> bool {
        let finding = if self.path.is_unanswered() { self.poll_finding(now, uses_metalink) } else { None };
        let status = self.status(now, uses_metalink, finding);
        let should_probe = status.is_measuring && !self.path.is_probing(now);

        // The command that requested it may have exited.
        let _ = request.send(status);
        should_probe
    }

    /// Records probes that are sent together, by their lengths.
    pub(crate) fn on_probes_sent(&mut self, now: Duration, lengths: &[u16]) {
        self.path.probed(now, lengths);
    }

    /// Records repetitions of the last probes.
    pub(crate) fn on_probes_repeated(&mut self, now: Duration, lengths: &[u16]) {
        self.path.repeated(now, lengths);
    }

    /// Records that packets leave from another port.
    pub(crate) fn port_changed(&mut self, now: Duration) {
        self.new_port_since.get_or_insert(now);
    }

    /// Records a router solicitation, or a keepalive that the router answers.
    pub(crate) fn expect_answer(&mut self, now: Duration) {
        self.path.expect_answer(now);
    }

    /// The smoothed round-trip time of probes; zero before the first measurement.
    pub(crate) fn round_trip(&self) -> Duration {
        self.path.round_trip()
    }

    /// Records that a received packet is a probe.
    pub(crate) fn on_probe_returned(&mut self, now: Duration, length: usize) {
        self.path.returned(now, u16::try_from(length).unwrap_or(u16::MAX));
    }

    /// Records that packets take another path from now on.
    pub(crate) fn path_changed(&mut self) {
        self.path.path_changed();
    }

    /// Records that the device has the path's MTU.
    pub(crate) fn on_path_mtu_adopted(&mut self) {
        self.has_path_mtu = true;
    }

    /// Records a packet from the other end. Router advertisements may change the address.
    pub(crate) fn received(&mut self, now: Duration, packet: &[u8]) {
        self.path.answered(now);
        self.gateway_check.end();
        self.new_port_since = None;
        self.unreported_silence = None;

        if self.has_ipv6_device
            && let Some(notice) = advertisement::parse(packet)
        {
            self.last_advertisement = notice;
            self.address_lookups = ADDRESS_LOOKUPS;
        }
    }

    /// Logs the address, the router and the MTU once they are known, and after each change of the address.
    pub(crate) fn log_address(&mut self) {
        if self.address_lookups == 0 || !self.has_path_mtu {
            return;
        }

        self.address_lookups -= 1;
        let Some(name) = &self.device else { return };
        let Some(address) = ipv6_state::address(name) else { return };
        self.address_lookups = 0;
        if self.logged_address == Some(address) {
            return;
        }

        self.logged_address = Some(address);
        let router = self.last_advertisement.router.map(display);
        let mtu = ipv6_state::mtu(name);
        tracing::info!(%address, router, mtu, device = name, "IPv6 is configured");
    }

    /// The present status. `finding` says where unanswered packets end, as far as that is known.
    fn status(&self, now: Duration, uses_metalink: bool, finding: Option<Finding>) -> ClientStatus {
        let path = self.path.report(now);
        let name = self.device.as_deref();
        let address = name.and_then(ipv6_state::address);

        let needs_probes = self.has_ipv6_device && self.path.is_outdated(now);
        let awaits_cause_of_silence = path.silent && finding.is_none();
        let problem = self.problem(&path, uses_metalink, finding, address.is_some());

        let (service, ipv6_service) = match self.service {
            SocketAddr::V4(service) => (service, None),
            SocketAddr::V6(_) => (SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0), Some(self.service)),
        };
        ClientStatus {
            device: self.device.clone(),
            protocol: self.protocol.0,
            provider: self.provider.0,
            service,
            ipv6_service,
            metalink: uses_metalink,
            metalink_problem: self.metalink_problem.as_ref().map(MetalinkProblem::to_string),
            address,
            router: self.last_advertisement.router,
            mtu: name.and_then(ipv6_state::mtu),
            encryption: self.encryption.clone(),
            inbound: name.map(|_| self.inbound.clone()),
            path,
            problem,
            is_measuring: needs_probes || awaits_cause_of_silence,
        }
    }
}

#[cfg(test)]
mod tests;

//! The status of a client, fed by its run loop.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use dmux_host_access::MetalinkProblem;
use dmux_host_base::advertisement::{self, RouterNotice};
use dmux_host_base::gateway_check::{Finding, GatewayCheck};
use dmux_host_base::status::{PathReport, PathStatistics, Status, StatusRequests};
use dmux_host_encryption::EncryptionStatus;
use dmux_netdev::ipv6_state;
use dmux_wire::{ProtocolId, ProviderId};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tracing::field::display;

/// Number of times that the address is looked up after an advertisement, because it may be configured late.
const ADDRESS_LOOKUPS: u8 = 20;
/// Time for the answer to the first packets from a new port.
const NEW_PORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The status of a client.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClientStatus {
    /// Name of the TUN device; `None` with `--socket`.
    pub device: Option<String>,
    /// Number of the protocol.
    pub protocol: u16,
    /// Number of the requested provider; 1 means any.
    pub provider: u32,
    /// The service address and port, at which the nearest gateway receives the packets.
    pub service: SocketAddrV4,
    /// The same while the tunnel runs over IPv6. `service` is unspecified then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipv6_service: Option<SocketAddr>,
    /// Whether packets use a metalink instead of the tunnel.
    pub metalink: bool,
    /// Reason why a client on an access LAN has no working metalink. The tunnel may work nevertheless.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metalink_problem: Option<String>,
    /// Global IPv6 address of the device.
    pub address: Option<Ipv6Addr>,
    /// The router's own address, if it advertises it.
    pub router: Option<Ipv6Addr>,
    /// IPv6 MTU of the device.
    pub mtu: Option<u32>,
    /// Encryption between the client and its router; `None` if it is off.
    pub encryption: Option<EncryptionStatus>,
    /// Which connections from outside are accepted; `None` with `--socket`.
    pub inbound: Option<InboundStatus>,
    /// Quality of the path to the router and back. Only IPv6 and programs with events have probes.
    #[serde(flatten)]
    pub path: PathReport,
    /// Reason why the client does not work.
    pub problem: Option<String>,
    /// A measurement has begun.
    #[serde(skip)]
    is_measuring: bool,
}

impl Status for ClientStatus {
    fn is_measuring(&self) -> bool {
        self.is_measuring
    }
}

/// The filter of packets from outside.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct InboundStatus {
    /// Whether only answers, and connections to the open ports, are accepted.
    pub filtered: bool,
    /// The open ports, as `--open` takes them.
    pub open: Vec<String>,
}

/// Collects the status of a client.
#[derive(Debug)]
pub(crate) struct ClientMonitor {
    requests: StatusRequests<ClientStatus>,
    service: SocketAddr,
    protocol: ProtocolId,
    provider: ProviderId,
    device: Option<String>,
    /// Whether routers of the protocol return probes and configure addresses, as those of IPv6.
    is_probed: bool,
    path: PathStatistics,
    gateway: GatewayCheck,
    /// Length of a silence that is logged as soon as its cause is found.
    unreported: Option<Duration>,
    /// Time of the first new port after the last answer. Until then, a NAT may drop the packets of one port only.
    new_port: Option<Duration>,
    inbound: InboundStatus,
    /// Interface of the LAN behind this host.
    lan: Option<String>,
    /// The last router advertisement.
    notice: RouterNotice,
    encryption: Option<EncryptionStatus>,
    /// Reason why client and router cannot agree on encryption, if no packets pass because of it.
    encryption_problem: Option<String>,
    metalink_problem: Option<MetalinkProblem>,
    /// Whether the device has the path's MTU.
    has_path_mtu: bool,
    /// Remaining lookups of the address after an advertisement.
    lookups: u8,
    /// The address in the log.
    logged: Option<Ipv6Addr>,
}

impl ClientMonitor {
    /// `device`: name of the TUN device, if there is one. `is_probed`: whether the client sends probes for the path MTU.
    pub(crate) fn new(
        service: SocketAddrV4,
        protocol: ProtocolId,
        provider: ProviderId,
        device: Option<String>,
        is_probed: bool,
    ) -> Self {
        Self {
            requests: StatusRequests::default(),
            service: service.into(),
            protocol,
            provider,
            device,
            is_probed,
            path: PathStatistics::default(),
            gateway: GatewayCheck::new(service),
            unreported: None,
            new_port: Some(Duration::ZERO),
            inbound: InboundStatus::default(),
            lan: None,
            notice: RouterNotice::default(),
            encryption: None,
            encryption_problem: None,
            metalink_problem: None,
            has_path_mtu: false,
            lookups: 0,
            logged: None,
        }
    }

    /// Answers these requests.
    pub(crate) fn answer_requests(&mut self, requests: StatusRequests<ClientStatus>) {
        self.requests = requests;
    }

    /// Records that only answers and connections to these ports are accepted.
    pub(crate) fn filters_inbound(&mut self, open: Vec<String>) {
        self.inbound = InboundStatus { filtered: true, open };
    }

    pub(crate) fn device(&self) -> Option<&String> {
        self.device.as_ref()
    }

    pub(crate) fn set_service(&mut self, service: SocketAddr) {
        self.service = service;
        self.gateway = GatewayCheck::new(service);
    }

    /// Records that this interface gets addresses, too.
    pub(crate) fn serves_lan(&mut self, interface: &str) {
        self.lan = Some(interface.to_owned());
    }

    /// The next request for the status. Cancel safe.
    pub(crate) async fn request(&mut self) -> oneshot::Sender<ClientStatus> {
        self.requests.next().await
    }

    /// Sets the state of the encryption, for the next answer.
    pub(crate) fn encrypts(&mut self, encryption: Option<EncryptionStatus>) {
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
    pub(crate) fn answer(&mut self, now: Duration, metalink: bool, request: oneshot::Sender<ClientStatus>) -> bool {
        let finding = self.path.is_unanswered().then(|| self.find(now, metalink)).flatten();
        let status = self.status(now, metalink, finding);
        let should_probe = status.is_measuring && !self.path.is_probing(now);
        // The command that requested it may have ended.
        let _ = request.send(status);
        should_probe
    }

    /// Records probes that are sent together, by their lengths.
    pub(crate) fn probed(&mut self, now: Duration, lengths: &[u16]) {
        self.path.probed(now, lengths);
    }

    /// Records repetitions of the last probes.
    pub(crate) fn repeated(&mut self, now: Duration, lengths: &[u16]) {
        self.path.repeated(now, lengths);
    }

    /// Records that packets leave from another port.
    pub(crate) fn port_changed(&mut self, now: Duration) {
        self.new_port.get_or_insert(now);
    }

    /// Records a router solicitation, or a keepalive that the router answers.
    pub(crate) fn solicited(&mut self, now: Duration) {
        self.path.expect_answer(now);
    }

    /// The smoothed round-trip time of probes; zero before the first measurement.
    pub(crate) fn round_trip(&self) -> Duration {
        self.path.round_trip()
    }

    /// Records that a received packet is a probe.
    pub(crate) fn returned(&mut self, now: Duration, length: usize) {
        self.path.returned(now, u16::try_from(length).unwrap_or(u16::MAX));
    }

    /// Records that packets take another path from now on.
    pub(crate) fn path_changed(&mut self) {
        self.path.path_changed();
    }

    /// Records that the device has the path's MTU.
    pub(crate) fn fits_path(&mut self) {
        self.has_path_mtu = true;
    }

    /// Records a packet from the other end. Router advertisements may change the address.
    pub(crate) fn received(&mut self, now: Duration, packet: &[u8]) {
        self.path.answered(now);
        self.gateway.end();
        self.new_port = None;
        self.unreported = None;
        if self.is_probed
            && let Some(notice) = advertisement::parse(packet)
        {
            (self.notice, self.lookups) = (notice, ADDRESS_LOOKUPS);
        }
    }

    /// Logs the address, the router and the MTU once they are known, and after each change of the address.
    pub(crate) fn log_address(&mut self) {
        if self.lookups == 0 || !self.has_path_mtu {
            return;
        }
        self.lookups -= 1;
        let Some(name) = &self.device else { return };
        let Some(address) = ipv6_state::address(name) else { return };
        self.lookups = 0;
        if self.logged.replace(address) != Some(address) {
            let (router, mtu) = (self.notice.router.map(display), ipv6_state::mtu(name));
            tracing::info!(%address, router, mtu, device = name, "IPv6 is configured");
        }
    }

    /// Logs a silence that has lasted so long, with its cause. Called at each solicitation of an unreachable router,
    /// because it takes some seconds to find the cause.
    pub(crate) fn log_silence(&mut self, now: Duration, metalink: bool, lasting: Option<Duration>) {
        self.unreported = lasting.or(self.unreported);
        if let Some(lasting) = self.unreported
            && let Some(finding) = self.find(now, metalink)
            && (finding != Finding::OldPort || self.encryption_problem.is_some())
        {
            self.unreported = None;
            let cause = self.encryption_problem.clone().unwrap_or_else(|| self.silence_cause(metalink, &finding));
            tracing::warn!(?lasting, "no answers, so IPv6 has no route here until a router answers: {cause}");
        }
    }

    /// Where unanswered packets end; `None` until that is known.
    fn find(&mut self, now: Duration, metalink: bool) -> Option<Finding> {
        // The check of the gateway would take the tunnel.
        if metalink {
            return Some(Finding::NoRouter);
        }
        let has_tried_new_port = self.new_port.is_some_and(|since| now >= since + NEW_PORT_TIMEOUT);
        match self.gateway.poll(now)? {
            Finding::NoRouter if !has_tried_new_port => Some(Finding::OldPort),
            finding => Some(finding),
        }
    }

    /// Cause and remedy of a silence. The metalink's problem comes first, because a host on an access LAN needs no tunnel.
    fn silence_cause(&self, metalink: bool, finding: &Finding) -> String {
        match &self.metalink_problem {
            Some(problem) if metalink || *finding == Finding::NoRoute => problem.to_string(),
            _ => self.path_cause(finding),
        }
    }

    /// Cause and remedy of a silence on the path in use.
    fn path_cause(&self, finding: &Finding) -> String {
        let Self { service, protocol, .. } = self;
        if let Some(problem) = finding.path_problem(*service, "--service") {
            return problem;
        }
        match finding {
            Finding::OldPort => {
                "a gateway answers, but no router so far; the client tries another UDP port next".into()
            }
            _ => {
                let provider = match self.provider {
                    ProviderId::ANY => String::new(),
                    provider => format!(" and provider {provider}"),
                };
                // The keys may be those of a router that has restarted without encryption.
                let needs_encryption = self.encryption.as_ref().is_some_and(|state| state.required);
                let encryption = if needs_encryption { " with the encryption that this client requires" } else { "" };
                format!(
                    "a gateway answers, but no router of protocol {protocol}{provider}{encryption}; the network's operator \
                     sees the routers in `dmux get routers`"
                )
            }
        }
    }

    /// The fault in this host's configuration, if there is one.
    fn device_problem(&self, name: &str, has_address: bool, is_answered: bool) -> Option<String> {
        if self.notice.has_duplicate {
            Some(
                "another machine has the same /etc/machine-id, as copied images do, and takes packets of this one; on one of \
                 them, run `rm -f /etc/machine-id /var/lib/dbus/machine-id; systemd-machine-id-setup`, and restart `dmux \
                 client`"
                    .into(),
            )
        } else if ipv6_state::is_up(name) == Some(false) {
            Some(format!("the device is down; `ip link set {name} up` restores its address and routes"))
        } else if !has_address && ipv6_state::is_ipv6_disabled(name) {
            Some(format!("IPv6 is disabled on the device; `sysctl -w net.ipv6.conf.{name}.disable_ipv6=0` enables it"))
        } else if !has_address && is_answered {
            Some("a router answers, and the device has no address yet".into())
        } else {
            self.lan.as_deref().and_then(lan_problem)
        }
    }

    /// `finding`: where unanswered packets end, as far as that is known.
    fn status(&self, now: Duration, metalink: bool, finding: Option<Finding>) -> ClientStatus {
        let path = self.path.report(now);
        let name = self.device.as_deref();
        let address = name.and_then(ipv6_state::address);
        let is_measuring = self.is_probed && self.path.is_outdated(now) || path.silent && finding.is_none();
        let problem = match name {
            // With other protocols, only the keepalives of a program with events expect an answer.
            _ if !self.is_probed && !path.silent => None,
            _ if self.encryption_problem.is_some() => self.encryption_problem.clone(),
            _ if path.silent => Some(self.silence_cause(metalink, &finding.unwrap_or(Finding::NoGateway))),
            Some(name) => self.device_problem(name, address.is_some(), path.last_answer_ms.is_some()),
            None => None,
        };
        ClientStatus {
            device: self.device.clone(),
            protocol: self.protocol.0,
            provider: self.provider.0,
            service: if let SocketAddr::V4(service) = self.service {
                service
            } else {
                SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0)
            },
            ipv6_service: Some(self.service).filter(SocketAddr::is_ipv6),
            metalink,
            metalink_problem: self.metalink_problem.as_ref().map(MetalinkProblem::to_string),
            address,
            router: self.notice.router,
            mtu: name.and_then(ipv6_state::mtu),
            encryption: self.encryption.clone(),
            inbound: name.map(|_| self.inbound.clone()),
            path,
            problem,
            is_measuring,
        }
    }
}

/// The reason why the interface of a LAN has no addresses, if there is one.
fn lan_problem(interface: &str) -> Option<String> {
    match ipv6_state::is_up(interface) {
        None => Some(format!("--lan {interface}: there is no such interface; `ip link` lists all")),
        Some(false) => Some(format!("the LAN's interface is down; run `ip link set {interface} up`")),
        Some(true) => ipv6_state::is_ipv6_disabled(interface).then(|| {
            format!("IPv6 is disabled on the LAN; `sysctl -w net.ipv6.conf.{interface}.disable_ipv6=0` enables it")
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limited broadcast address, to which sockets refuse to send: so checks of the gateway send nothing.
    const SERVICE: SocketAddrV4 = SocketAddrV4::new(std::net::Ipv4Addr::BROADCAST, 51700);

    fn monitor(device: Option<&str>, is_probed: bool) -> ClientMonitor {
        ClientMonitor::new(SERVICE, ProtocolId(41), ProviderId::ANY, device.map(str::to_owned), is_probed)
    }

    /// The answer to a request at this time in ms, and whether probes are due.
    fn ask(monitor: &mut ClientMonitor, now: u64) -> (ClientStatus, bool) {
        let (request, mut answer) = oneshot::channel();
        let should_probe = monitor.answer(Duration::from_millis(now), false, request);
        (answer.try_recv().unwrap(), should_probe)
    }

    #[test]
    fn an_answer_closes_the_sockets_of_the_search_for_a_cause() {
        let gateway = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        gateway.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
        let mut monitor = monitor(None, true);
        monitor.set_service(gateway.local_addr().unwrap());
        monitor.log_silence(Duration::ZERO, false, Some(Duration::from_secs(3)));
        let (_, check) = gateway.recv_from(&mut []).unwrap();
        assert!(std::net::UdpSocket::bind(check).is_err());

        monitor.received(Duration::from_secs(1), &[]);
        // A child process of another test has a copy of the socket until its `exec`.
        dmux_lab::testing::wait("the port is free", || std::net::UdpSocket::bind(check).ok());
    }

    #[test]
    fn a_request_causes_probes_unless_the_last_measurement_is_recent() {
        let ms = Duration::from_millis;
        // No device has a name with a slash.
        let mut monitor = monitor(Some("a/b"), true);
        let (status, should_probe) = ask(&mut monitor, 0);
        assert!(status.is_measuring() && should_probe && status.path == PathReport::default());
        monitor.probed(ms(1), &[1456, 1280]);
        let (status, should_probe) = ask(&mut monitor, 20);
        assert!(status.is_measuring() && !should_probe, "an answer is on its way");
        monitor.returned(ms(31), 1456);
        let (status, should_probe) = ask(&mut monitor, 40);
        assert!(!status.is_measuring() && !should_probe);
        assert_eq!((status.path.rtt_ms, status.path.silent), (Some(30.0), false));
        assert!(status.problem.unwrap().contains("IPv6 is disabled"), "the kernel has no settings of such a device");

        for at in [60_000, 60_200, 60_700] {
            monitor.probed(ms(at), &[1456]);
        }
        let (status, should_probe) = ask(&mut monitor, 61_500);
        assert!(!should_probe && status.path.silent, "an answer to the last probe is still possible");
        assert!(ask(&mut monitor, 61_700).1, "the path may work again");
    }

    #[test]
    fn the_silence_of_other_protocols_is_no_problem() {
        let mut monitor = monitor(None, false);
        let (status, should_probe) = ask(&mut monitor, 60_000);
        assert!(!status.is_measuring() && !should_probe);
        assert_eq!((status.problem, status.address, status.mtu), (None, None, None));
    }

    #[test]
    fn a_silent_router_may_lack_the_encryption_that_the_client_requires() {
        let mut monitor = monitor(Some("a/b"), true);
        [1, 200, 700].into_iter().for_each(|at| monitor.probed(Duration::from_millis(at), &[1456]));
        for required in [true, false] {
            let state = dmux_host_encryption::SecureClient::new(required, None, 1).unwrap().status();
            monitor.encrypts(Some(state.clone()));
            for (finding, blames_router) in [(Finding::NoRouter, true), (Finding::NoGateway, false)] {
                let status = monitor.status(Duration::from_secs(60), false, Some(finding));
                assert_eq!(status.problem.unwrap().contains("encryption"), required && blames_router);
                assert_eq!(status.encryption.as_ref(), Some(&state));
            }
        }
    }

    #[test]
    fn a_client_on_a_metalink_needs_no_ipv4_route() {
        let mut monitor = monitor(Some("a/b"), true);
        assert_eq!(monitor.find(Duration::ZERO, false), Some(Finding::NoRoute));
        assert_eq!(monitor.find(Duration::ZERO, true), Some(Finding::NoRouter));
    }

    #[test]
    fn a_client_without_a_route_blames_its_metalink() {
        let mut monitor = monitor(Some("a/b"), true);
        [1, 200, 700].into_iter().for_each(|at| monitor.probed(Duration::from_millis(at), &[1456]));
        monitor.set_metalink_problem(Some(MetalinkProblem::NoCertificate));
        let expected = Some(MetalinkProblem::NoCertificate.to_string());

        let without_route = monitor.status(Duration::from_secs(60), false, Some(Finding::NoRoute));
        assert_eq!(without_route.problem, expected);

        let behind_firewall = monitor.status(Duration::from_secs(60), false, Some(Finding::Firewall));
        assert!(behind_firewall.problem.unwrap().contains("firewall"));
        assert_eq!(behind_firewall.metalink_problem, expected);
    }

    #[test]
    fn a_status_survives_its_json_and_may_grow() {
        let (status, _) = ask(&mut monitor(None, false), 0);
        let json = serde_json::to_string(&status).unwrap();
        assert_eq!(serde_json::from_str::<ClientStatus>(&json).unwrap(), status);
        let later = json.replacen('{', r#"{"added":1,"#, 1);
        assert_eq!(serde_json::from_str::<ClientStatus>(&later).unwrap(), status);
    }
}

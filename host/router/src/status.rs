//! The status of a protocol router and its registrations, as `dmux status` shows it.
//!
//! Requests arrive at the router's status socket. `daemon.rs` takes them from its [`RouterMonitor`] and supplies the
//! counters, and the monitor adds what the kernel knows about the device.

use std::net::{Ipv6Addr, SocketAddrV4};

use dmux_host_base::silence_reports::find_cause;
use dmux_host_base::status::{Daemon, PathReport, Status, StatusRequests, query, running};
use dmux_host_encryption::RouterEncryptionStatus;
use dmux_netdev::ipv6_state;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::denials::Denials;

/// The status of a router.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RouterStatus {
    /// Name of the TUN device, if the kernel routes the clients' packets.
    pub device: Option<String>,
    /// Global IPv6 address of the device.
    pub address: Option<Ipv6Addr>,
    /// IPv6 MTU of the device.
    pub mtu: Option<u32>,
    /// A setting of the kernel that keeps packets of the device from being routed, with its remedy.
    pub kernel_warning: Option<String>,
    /// Number of packets from clients.
    pub delivered: u64,
    /// Number of packets to clients.
    pub returned: u64,
    /// Number of packets to clients on metalinks that were dropped, because their senders exceeded the metalink's rate.
    #[serde(default)]
    pub over_rate: u64,
    /// `None` if the router does not encrypt.
    pub encryption: Option<RouterEncryptionStatus>,
    /// One for each protocol.
    pub registrations: Vec<RegistrationStatus>,
    /// `None` without `--internet-only`.
    #[serde(skip_serializing_if = "Option::is_none")]
    dropped: Option<Denials>,
}

impl RouterStatus {
    /// The clients' packets that were dropped. `None` if the router does not filter them.
    #[doc(hidden)]
    pub fn denials(&self) -> Option<&Denials> {
        self.dropped.as_ref()
    }
}

impl Status for RouterStatus {}

/// The reasons for which the running router with this device has dropped packets of its clients, and the number for each
/// since its start. A reason completes "packets were dropped because". Empty if no such router answers.
pub async fn denied_client_packets(device: &str) -> Vec<(String, u64)> {
    for name in running(Daemon::Router).unwrap_or_default() {
        let Ok(status) = query::<RouterStatus>(Daemon::Router, &name).await else { continue };
        if status.device.as_deref() == Some(device) {
            let denials = status.dropped.unwrap_or_default();
            return denials.into_iter().map(|(denial, count)| (denial.to_string(), count)).collect();
        }
    }
    Vec::new()
}

/// The status of a router's registration for one protocol.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RegistrationStatus {
    /// The router's address and port.
    pub router: SocketAddrV4,
    /// The registration address and port.
    pub registration: SocketAddrV4,
    /// Number of the protocol.
    pub protocol: u16,
    /// Number of the router's provider.
    pub provider: u32,
    /// Id of the gateway that receives the keepalives; `None` while the router is not registered.
    pub gateway: Option<u16>,
    /// Whether the router gets no new clients, because it drains.
    pub draining: bool,
    /// Remaining time for which the router gets no clients, because its registration changed too often (flap
    /// dampening).
    pub suppressed_ms: Option<u64>,
    /// Quality of the path to the gateway, from keepalives.
    #[serde(flatten)]
    pub path: PathReport,
    /// Reason why the router is not registered or serves no clients: its missing program, a gateway's refusal,
    /// or the likely cause of silence.
    pub problem: Option<String>,
}

/// The packet counters of a [`RouterStatus`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct RouterPackets {
    pub delivered: u64,
    pub returned: u64,
    pub over_rate: u64,
}

/// Answers requests for the status of a router. By default there are none.
#[derive(Debug, Default)]
pub struct RouterMonitor {
    requests: StatusRequests<RouterStatus>,
    device: Option<String>,
    is_routed: bool,
}

impl RouterMonitor {
    /// `device`: name of the TUN device, if there is one. `is_routed`: whether the kernel routes packets to the gateway,
    /// so that its routes may explain a silence.
    pub fn new(requests: StatusRequests<RouterStatus>, device: Option<String>, is_routed: bool) -> Self {
        Self { requests, device, is_routed }
    }

    /// The next request for the status. Cancel safe.
    pub(crate) async fn request(&mut self) -> oneshot::Sender<RouterStatus> {
        self.requests.next().await
    }

    /// Answers a request. The answer is sent by a task of its own.
    pub(crate) fn answer(
        &self,
        packets: RouterPackets,
        dropped: Option<Denials>,
        encryption: Option<RouterEncryptionStatus>,
        registrations: Vec<RegistrationStatus>,
        request: oneshot::Sender<RouterStatus>,
    ) {
        let name = self.device.as_deref();
        let RouterPackets { delivered, returned, over_rate } = packets;
        let mut status = RouterStatus {
            device: self.device.clone(),
            address: name.and_then(ipv6_state::address),
            mtu: name.and_then(ipv6_state::mtu),
            kernel_warning: name.and_then(ipv6_state::routing_warning),
            delivered,
            returned,
            over_rate,
            encryption,
            registrations,
            dropped,
        };

        let is_routed = self.is_routed;
        // The search for a cause waits for ICMP errors, which must not delay packets.
        tokio::spawn(async move {
            if is_routed {
                explain_silence(&mut status.registrations).await;
            }
            // The command that requested it may have exited.
            let _ = request.send(status);
        });
    }
}

/// Adds the likely cause to the registrations that get no answers and have no other problem.
async fn explain_silence(registrations: &mut [RegistrationStatus]) {
    let mut cause = None;
    for status in registrations {
        if !status.path.silent || status.problem.is_some() {
            continue;
        }
        // All registrations of a router go to one address, so one search is enough.
        if cause.is_none() {
            cause = Some(find_cause(status.registration).await);
        }
        status.problem.clone_from(&cause);
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};

    use super::*;

    fn path(is_silent: bool) -> PathReport {
        let mut path = PathReport::default();
        path.silent = is_silent;
        path
    }

    #[tokio::test]
    async fn a_refusal_explains_more_than_the_cause_of_silence() {
        // An address of this test alone, so that no other test takes the closed port.
        let ip = Ipv4Addr::new(127, 41, 12, 1);
        let closed = UdpSocket::bind((ip, 0)).unwrap().local_addr().unwrap();
        let address = SocketAddrV4::new(ip, closed.port());
        let registration = |silent, problem: Option<&str>| RegistrationStatus {
            router: address,
            registration: address,
            protocol: 41,
            provider: 7,
            gateway: None,
            draining: false,
            suppressed_ms: None,
            path: path(silent),
            problem: problem.map(str::to_owned),
        };
        let problems = async |is_routed| {
            let (request, answer) = oneshot::channel();
            let registrations =
                vec![registration(false, None), registration(true, None), registration(true, Some("no"))];
            RouterMonitor::new(StatusRequests::default(), None, is_routed).answer(
                RouterPackets { delivered: 3, returned: 4, over_rate: 5 },
                None,
                None,
                registrations,
                request,
            );
            let status = answer.await.unwrap();
            assert_eq!((status.delivered, status.returned, status.over_rate), (3, 4, 5));
            let json = serde_json::to_string(&status).unwrap();
            assert_eq!(serde_json::from_str::<RouterStatus>(&json).unwrap(), status);
            status.registrations.into_iter().map(|registration| registration.problem).collect::<Vec<_>>()
        };
        assert_eq!(problems(false).await, [None, None, Some("no".to_owned())]);
        let rejected = format!("packets to {address} are rejected with an ICMP error; check --registration");
        assert_eq!(problems(true).await, [None, Some(rejected), Some("no".to_owned())]);
    }
}

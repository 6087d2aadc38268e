//! A gateway's public address: what a name stands for, and whether an address leads to this machine.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{bail, ensure};
use dmux_controller::machines::internal::identify;
use dmux_controller::machines::{Caller, JOIN_PORT};
use dmux_controller::model::Fingerprint;
use dmux_netdev::kernel::{self, Ipv6Uplink};
use dmux_wire::Ipv4Prefix;
use futures_util::future::join_all;
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::time::timeout;

const RESOLVE_WITHIN: Duration = Duration::from_secs(2);
/// Time for a connection to the machine's own public address, which goes no further than its provider's NAT.
const HAIRPIN_WITHIN: Duration = Duration::from_secs(1);
/// Maximum addresses of one name that count. A network has fewer gateways than half of them.
const MAX_ADDRESSES: usize = 32;
/// The addresses of carriers' NATs (RFC 6598).
const SHARED: Ipv4Prefix = Ipv4Prefix::containing(Ipv4Addr::new(100, 64, 0, 0), 10);

/// Whether a NAT must stand between this address and the internet.
pub(crate) fn is_private(address: Ipv4Addr) -> bool {
    address.is_private() || address.is_link_local() || SHARED.contains(address)
}

/// An IPv6 address without the brackets in which people often write it. Any other host stays as it is.
pub(crate) fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host)
}

/// The addresses of a name, or the address itself. Empty if the DNS does not answer.
pub(crate) async fn look_up(host: &str) -> Vec<IpAddr> {
    let Ok(Ok(found)) = timeout(RESOLVE_WITHIN, lookup_host((host, 0))).await else { return Vec::new() };
    let mut addresses: Vec<_> = found.map(|address| address.ip()).collect();
    // /etc/hosts often gives the machine's own name such an address, at which no other machine could reach it.
    addresses.retain(|address| !address.is_loopback() && !address.is_unspecified());
    addresses.truncate(MAX_ADDRESSES);
    addresses
}

/// The IPv4 addresses of a name, or the address itself.
pub(crate) async fn resolve(host: &str) -> Vec<Ipv4Addr> {
    let mut addresses = Vec::new();
    for address in look_up(host).await {
        if let IpAddr::V4(address) = address {
            addresses.push(address);
        }
    }
    addresses
}

/// Whether a tunnel could lead to an address.
pub(crate) fn has_route(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => kernel::source_to(address).is_some(),
        IpAddr::V6(_) => has_ipv6_uplink(),
    }
}

/// The IPv6 that dmux itself provides does not count, because it needs the tunnel.
pub(crate) fn has_ipv6_uplink() -> bool {
    Ipv6Uplink::find().is_some_and(|uplink| !uplink.interface.starts_with("dmux"))
}

/// The address under which the cluster knows this gateway's controller. It is never a name, because a name may come to list
/// other gateways. `present` is the address in use, if there is one.
pub(crate) async fn for_cluster(host: &str, present: Option<Ipv4Addr>) -> anyhow::Result<Ipv4Addr> {
    let addresses = resolve(host).await;
    ensure!(
        !addresses.is_empty(),
        "--address: {host} has no IPv4 address that other machines could use; check the DNS, and /etc/hosts"
    );

    if let Some(own) = addresses.iter().find(|address| kernel::has(**address) || Some(**address) == present) {
        return Ok(*own);
    }
    match addresses[..] {
        [only] => Ok(only),
        _ => {
            bail!("--address: {host} has several addresses; give this machine's own one, or a name that has only that")
        }
    }
}

/// Where a gateway's address leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    Elsewhere,
    /// The machine is behind a NAT, and many NATs do not let a machine reach its own public address.
    Unknown,
    Here,
}

impl Destination {
    /// The result for an address at which this machine has not answered.
    fn of_silence() -> Self {
        if kernel::default_source().is_some_and(|own| !is_private(own)) { Self::Elsewhere } else { Self::Unknown }
    }

    /// Tests the address of a gateway whose controller runs, and has this authority.
    pub async fn of_running(host: &str, caller: &Caller, own: Fingerprint) -> Self {
        let addresses = resolve(host).await;
        if addresses.iter().any(|address| kernel::has(*address)) {
            return Self::Here;
        }

        let found = join_all(addresses.iter().map(|address| identify(caller, (*address).into(), HAIRPIN_WITHIN))).await;
        if found.contains(&Some(own)) {
            return Self::Here;
        }
        if !found.is_empty() && found.iter().all(Option::is_some) { Self::Elsewhere } else { Self::of_silence() }
    }

    /// Tests an address with a listener of its own. `None` if a controller has the port.
    pub async fn of_stopped(address: Ipv4Addr) -> Option<Self> {
        if kernel::has(address) {
            return Some(Self::Here);
        }

        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, JOIN_PORT)).await.ok()?;
        let visit = async {
            let _connection = TcpStream::connect((address, JOIN_PORT)).await?;
            listener.accept().await
        };
        Some(if matches!(timeout(HAIRPIN_WITHIN, visit).await, Ok(Ok(_))) { Self::Here } else { Self::of_silence() })
    }
}

/// The cause and the remedy for [`Destination::Elsewhere`].
pub(crate) fn wrong_address(host: &str) -> (String, String) {
    let own = match kernel::default_source() {
        Some(own) if !is_private(own) => own.to_string(),
        _ => "ADDRESS".to_owned(),
    };
    (
        format!("{host} does not lead to this machine"),
        format!("run `dmux up --address {own}`; if {host} is right, let firewalls pass TCP {JOIN_PORT} to it"),
    )
}

//! IPv6 on the client's device: router discovery, configuration and reachability of the router.
//!
//! The client does this in place of the kernel, because it then works whatever the host's IPv6 settings and firewall
//! are, and because the client sees whether answers come back.
//!
//! The tunnel shows its packets to an [`Ipv6Client`], which joins these parts:
//!
//! ```text
//!  received packet ─┬─▶ advertisement ──▶ Autoconfiguration ── addresses, routes ──▶ KernelConfig
//!                   │                            ▲ routes only while reachable
//!                   └─▶ any packet ─────▶ Reachability ──▶ solicitations; errors for PendingHandshakes
//! ```
//!
//! The *device* is the tunnel's TUN device. Besides advertisements, the router sends *identification requests*: echo
//! requests whose answer tells it which client is at the other end of a path. The client answers them itself.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use dmux_host_base::ecn::Ecn;
use dmux_kernel::link::index_of;
use dmux_netdev::tun::{Device, DeviceConfig, Settings, Sysctl};

use super::autoconf::Autoconfiguration;
use super::handshakes::PendingHandshakes;
use super::kernel_config::{self, KernelConfig};
use super::reachability::Reachability;
use super::router_advertisements::{self, RouterAdvertisement, RouterMessage, solicitation};
use super::routes::IpPrefix;
use super::stable_address::{device_secret, stable_address};

/// Any address of the link-local prefix.
const LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0);

/// Minimum interval of the solicitations that only offer ECN. A router of an earlier release never accepts the offer.
const ECN_OFFER_INTERVAL: Duration = Duration::from_secs(60);

/// The IPv6 configuration of the client's device.
#[derive(Debug)]
pub(super) struct Ipv6Client {
    /// The router identifies the client by this address.
    link_local: Ipv6Addr,
    configuration: Autoconfiguration,
    reachability: Reachability,
    tcp_handshakes: PendingHandshakes,
    kernel: KernelConfig,
    /// Packets for the router that are due at once: answers to its identification requests, and offers of ECN.
    outgoing: Vec<Vec<u8>>,
    /// Whether another machine uses this one's identity. Reported once.
    has_duplicate: bool,
    /// Whether the last advertisement on this path said that the router passes congestion marks on.
    router_takes_ecn: bool,
    /// Time from which ECN may be offered again.
    next_ecn_offer: Duration,
}

impl Ipv6Client {
    /// Sets the device up for IPv6. `prefixes` are routed to it in addition to the default route. `address` is a
    /// fixed one, with its prefix length, besides those from advertisements.
    ///
    /// Those derive from a secret, so that they stay the same after a restart. The secret comes from the `identity` of
    /// a machine that has enrolled in a network, and otherwise from the machine id.
    pub(super) fn start(
        device: &mut Device,
        config: &DeviceConfig,
        address: Option<(IpAddr, u8)>,
        prefixes: Vec<(Ipv6Addr, u8)>,
        identity: Option<&str>,
    ) -> io::Result<Self> {
        let secret = device_secret(&config.name, identity);
        kernel_config::prepare(&config.name, secret)?;
        // The kernel must ignore advertisements, because the client handles them.
        device.up(Settings {
            sysctls: vec![Sysctl::NO_ADVERTISEMENTS, Sysctl::IPV6_ON],
            address,
            routes: Vec::new(),
        })?;

        let index =
            index_of(&config.name).and_then(|index| u32::try_from(index).ok()).ok_or(io::ErrorKind::NotFound)?;
        // The kernel's link-local address is the one that follows from the secret, unless the kernel has refused the
        // secret.
        let link_local = kernel_config::link_local_address(&config.name);
        Ok(Self {
            link_local: link_local.unwrap_or_else(|| stable_address(secret, LINK_LOCAL)),
            configuration: Autoconfiguration::new(secret, prefixes),
            reachability: Reachability::new(Duration::ZERO),
            tcp_handshakes: PendingHandshakes::default(),
            kernel: KernelConfig::open(&config.name, index, config.mtu)?,
            outgoing: Vec::new(),
            has_duplicate: false,
            router_takes_ecn: false,
            next_ecn_offer: Duration::ZERO,
        })
    }

    /// Routes only the configured prefixes to the device.
    pub(super) fn without_default_route(&mut self) {
        self.configuration.without_default_route();
    }

    /// Also gives the interface of a LAN behind this host an address from the client's /64.
    pub(super) fn with_lan(&mut self, interface: &str) {
        self.kernel.with_lan(interface);
    }

    /// The address by which the router identifies the client. It authenticates the client, so it is confidential.
    pub(super) fn link_local(&self) -> Ipv6Addr {
        self.link_local
    }

    /// Whether packets come back from the router.
    pub(super) fn is_reachable(&self) -> bool {
        self.reachability.is_reachable()
    }

    /// Time of the last received packet.
    pub(super) fn received_at(&self) -> Duration {
        self.reachability.received_at()
    }

    /// Time of the next call of [`take_control_packets`](Self::take_control_packets).
    pub(super) fn due(&self) -> Duration {
        if self.outgoing.is_empty() { self.reachability.due() } else { Duration::ZERO }
    }

    /// Whether [`take_control_packets`](Self::take_control_packets) has a solicitation now.
    pub(super) fn is_solicitation_due(&self, now: Duration) -> bool {
        now >= self.reachability.due()
    }

    /// Handles a packet of the host's applications.
    pub(super) fn sent(&mut self, now: Duration, packet: &[u8]) {
        self.reachability.sent(now);
        self.tcp_handshakes.sent(packet);
    }

    /// The ECN field for the datagram that carries a packet to the router.
    pub(super) fn outer_ecn(&self, packet: &[u8]) -> Ecn {
        if self.router_takes_ecn { Ecn::of(packet).unwrap_or_default() } else { Ecn::NotEct }
    }

    /// Handles the start of a round of MTU probes, which the router should answer, too.
    pub(super) fn expect_answer(&mut self, now: Duration) {
        self.reachability.sent(now);
    }

    /// Handles a packet from the network. Returns whether it is for the kernel, which gets all but the router's
    /// advertisements and identification requests.
    pub(super) fn received(&mut self, now: Duration, packet: &[u8]) -> bool {
        let message = router_advertisements::parse(packet, self.link_local);
        let is_from_router = message.is_some();
        let is_advertisement = matches!(message, Some(RouterMessage::Advertisement(_)));

        // Before the device has an address, only an advertisement shows that a router serves this client.
        let is_served = is_advertisement || self.configuration.has_address(now);
        let mut has_become_reachable = false;
        if is_served {
            has_become_reachable = self.reachability.received(now, is_from_router);
        }
        // Packets come back, so no TCP handshake is stuck behind a lost router.
        self.tcp_handshakes.clear();
        if has_become_reachable {
            tracing::info!("a router answers");
        }

        match message {
            Some(RouterMessage::Advertisement(advertisement)) => self.on_advertisement(now, &advertisement),
            Some(RouterMessage::Identification(answer)) => self.outgoing.push(answer),
            None => {}
        }
        if has_become_reachable || is_advertisement {
            let is_reachable = true;
            self.kernel.apply(&self.configuration.update_routes(now, is_reachable));
        }
        !is_from_router
    }

    fn on_advertisement(&mut self, now: Duration, advertisement: &RouterAdvertisement) {
        if advertisement.has_duplicate && !self.has_duplicate {
            self.has_duplicate = true;
            tracing::warn!(
                "another machine takes the address from this one, and both lose packets: probably they have \
                 the same /etc/machine-id, as copied images do; on one, run `rm -f /etc/machine-id \
                 /var/lib/dbus/machine-id; systemd-machine-id-setup`, and restart `dmux client`"
            );
        }

        self.follow_ecn(now, advertisement.takes_ecn);
        self.kernel.apply(&self.configuration.advertised(now, advertisement));
    }

    /// Follows what an advertisement says about ECN. The client offers ECN in its solicitations, and a router may never
    /// have had one, because it has restarted, or has found the client by a keepalive. So the client repeats the offer.
    fn follow_ecn(&mut self, now: Duration, router_takes_ecn: bool) {
        self.router_takes_ecn = router_takes_ecn;
        if !router_takes_ecn && now >= self.next_ecn_offer {
            self.next_ecn_offer = now + ECN_OFFER_INTERVAL;
            self.outgoing.push(solicitation(self.link_local));
        }
    }

    /// Restores addresses and routes that are missing in the kernel. `may_have_lost_route`: some route of this host may
    /// have been removed.
    pub(super) fn restore(&self, now: Duration, may_have_lost_route: bool) {
        self.kernel.restore(&self.configuration.current(now), may_have_lost_route);
    }

    /// Makes a solicitation due at once, and negotiates ECN anew, because another router may answer, as on a new path.
    pub(super) fn rediscover_router(&mut self, now: Duration) {
        self.reachability.path_changed(now);
        self.router_takes_ecn = false;
        self.next_ecn_offer = now;
    }

    /// Packets to the router that are due. If the router has become unreachable, withdraws the routes to the device and
    /// passes ICMPv6 errors for the applications' pending connections to `send_to_kernel`.
    pub(super) fn take_control_packets(
        &mut self,
        now: Duration,
        mut send_to_kernel: impl FnMut(&[u8]),
    ) -> Vec<Vec<u8>> {
        let mut packets = std::mem::take(&mut self.outgoing);
        let was_reachable = self.reachability.is_reachable();
        if self.reachability.take_due_solicitation(now) {
            packets.push(solicitation(self.link_local));
        }

        let is_reachable = self.reachability.is_reachable();
        if was_reachable && !is_reachable {
            for icmp_error in self.tcp_handshakes.fail() {
                send_to_kernel(&icmp_error);
            }
        }

        // This also ends the routes of a router whose lifetime has passed.
        self.kernel.apply(&self.configuration.update_routes(now, is_reachable));
        packets
    }
}

/// A configured prefix, with host bits of 0, as the kernel requires.
pub(super) fn ipv6_prefix(prefix: &IpPrefix) -> io::Result<(Ipv6Addr, u8)> {
    let IpAddr::V6(address) = prefix.address else {
        let why = format!("{prefix}: routes are for IPv6 prefixes");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    };
    let mask = u128::MAX.checked_shl(128 - u32::from(prefix.length)).unwrap_or(0);
    Ok((Ipv6Addr::from_bits(address.to_bits() & mask), prefix.length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_prefixes_lose_their_host_bits() {
        for (text, prefix) in [("2001:db8::1/32", "2001:db8::"), ("::1/0", "::"), ("2001:db8::1/128", "2001:db8::1")] {
            let parsed: IpPrefix = text.parse().unwrap();
            assert_eq!(ipv6_prefix(&parsed).unwrap(), (prefix.parse().unwrap(), parsed.length), "{text}");
        }
        assert!(ipv6_prefix(&"10.0.0.0/8".parse().unwrap()).is_err());
    }
}

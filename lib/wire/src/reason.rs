//! Reasons for which a switch drops packets or punts them to its controller.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! reasons {
    ($(#[$doc:meta])* $name:ident { $($(#[$vdoc:meta])* $variant:ident = $code:expr, $text:expr;)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        #[repr(u8)]
        pub enum $name {
            $($(#[$vdoc])* $variant = $code,)*
        }

        impl $name {
            /// All reasons, in the order of their codes.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The code in the P4 program.
            pub const fn code(self) -> u8 {
                self as u8
            }

            /// The reason with this code.
            pub const fn from_code(code: u8) -> Option<Self> {
                match code {
                    $(_ if code == $code => Some(Self::$variant),)*
                    _ => None,
                }
            }

            /// The name in the P4 program and in output.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.name())
            }
        }
    };
}
pub(crate) use reasons;

reasons! {
    /// The reason for a dropped packet. The code is the index into the switch's `drops` counter.
    DropReason {
        /// The packet ends inside a header.
        ParseError = 1, "parse_error";
        /// EtherType IPv4, but another version in the header.
        BadIpVersion = 2, "bad_ip_version";
        /// The IPv4 length field is inconsistent with the header or the frame.
        BadIpLength = 3, "bad_ip_length";
        /// Wrong IPv4 header checksum.
        BadIpChecksum = 4, "bad_ip_checksum";
        /// The IPv4 header has options.
        IpOptions = 5, "ip_options";
        /// A fragment sent to an address of the gateway.
        Fragment = 6, "fragment";
        /// The UDP length field is inconsistent with the packet.
        BadUdpLength = 7, "bad_udp_length";
        /// Unsupported shim version.
        BadShimVersion = 8, "bad_shim_version";
        /// The shim kind is not permitted to this address.
        BadShimKind = 9, "bad_shim_kind";
        /// The time to live expired.
        TtlExpired = 10, "ttl_expired";
        /// The port has no role.
        NoPortRole = 11, "no_port_role";
        /// The Ethernet destination is not the port's address.
        NotForUs = 12, "not_for_us";
        /// The source address is not permitted on this port.
        SpoofedSource = 13, "spoofed_source";
        /// The EtherType is neither IPv4 nor sent to the controller.
        UnsupportedEthertype = 14, "unsupported_ethertype";
        /// An address of the gateway, but no service at this port.
        NoService = 15, "no_service";
        /// No router is registered for the protocol and provider.
        NoRoute = 16, "no_route";
        /// The router set has no router for this client's hash bucket.
        NoBucket = 17, "no_bucket";
        /// The router index has no router.
        NoRouter = 18, "no_router";
        /// A return packet from an unregistered router.
        UnregisteredReturner = 19, "unregistered_returner";
        /// A return packet with an unknown service index.
        BadServiceIndex = 20, "bad_service_index";
        /// No IPv4 route to the destination.
        NoIpv4Route = 21, "no_ipv4_route";
        /// The route's next hop does not exist.
        NoNexthop = 22, "no_nexthop";
        /// The packet exceeds the next hop's MTU.
        TooBig = 23, "too_big";
        /// The meter for packets to the controller was exceeded.
        PuntRate = 24, "punt_rate";
        /// A malformed probe.
        BadProbe = 25, "bad_probe";
        /// A probe from an address that belongs to no gateway.
        UnknownProber = 26, "unknown_prober";
        /// A frame on a substrate VLAN without a substrate header, or with an unsupported version.
        BadSubstrate = 27, "bad_substrate";
        /// A substrate frame on a VLAN that is neither the provisioned nor the multipoint one.
        WrongVlan = 28, "wrong_vlan";
        /// No endpoint with that Ethernet address is attached at that port.
        UnknownEndpoint = 29, "unknown_endpoint";
        /// The endpoint has no metalink with this MLI.
        UnknownMetalink = 30, "unknown_metalink";
        /// The metalink's rate was exceeded.
        MetalinkRate = 31, "metalink_rate";
        /// A frame between two stations behind the same port.
        LanHairpin = 32, "lan_hairpin";
        /// A new flow to an anycast group, but all of its possible cells in the flow table are in use.
        FlowsFull = 33, "flows_full";
        /// No flow uses this port, or the packet is not from the flow's group member.
        UnknownFlow = 34, "unknown_flow";
        /// A filter of the group or protocol denies the client.
        Filtered = 35, "filtered";
        /// No IPv6 route leads to the destination.
        NoIpv6Route = 36, "no_ipv6_route";
        /// A neighbour solicitation or advertisement is invalid, or has passed a router.
        BadNeighbourDiscovery = 37, "bad_neighbour_discovery";
    }
}

reasons! {
    /// The reason for a packet sent to the controller. The code is in the packet-in header, and is the index into
    /// `punt_meter`.
    #[non_exhaustive]
    PuntReason {
        /// A control message.
        Control = 1, "control";
        /// An ARP request.
        Arp = 2, "arp";
        /// The reply to a probe of this gateway.
        ProbeReply = 3, "probe_reply";
        /// The packet's time to live expired here.
        TtlExpired = 4, "ttl_expired";
        /// The packet exceeds the next hop's MTU.
        TooBig = 5, "too_big";
        /// No router is registered for the protocol and provider.
        NoRoute = 6, "no_route";
        /// A return packet with the gateway itself as the client.
        Return = 7, "return";
        /// Substrate discovery: a frame with MLI 0 on an access port.
        Discovery = 8, "discovery";
        /// A frame on an endpoint's control MLI.
        MetalinkControl = 9, "metalink_control";
        /// A ping to an address of the gateway. The switch answers it by itself, within the meter's limit.
        Echo = 10, "echo";
        /// An ARP reply, such as the answer of a next hop.
        ArpReply = 11, "arp_reply";
        /// A TCP segment or UDP datagram to an address of the gateway, at which nothing receives it.
        Unreachable = 12, "unreachable";
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_contiguous_from_one_and_names_are_unique() {
        for (n, &reason) in DropReason::ALL.iter().enumerate() {
            assert_eq!(reason.code() as usize, n + 1);
            assert_eq!(DropReason::from_code(reason.code()), Some(reason));
        }
        assert_eq!(DropReason::from_code(0), None);
        assert_eq!(DropReason::from_code(DropReason::ALL.len() as u8 + 1), None);
        let mut names: Vec<_> = DropReason::ALL.iter().map(|r| r.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), DropReason::ALL.len());
        assert_eq!(PuntReason::from_code(PuntReason::ALL.len() as u8 + 1), None);
        assert_eq!(format!("{:>10}|", PuntReason::Arp), "       arp|");
    }
}

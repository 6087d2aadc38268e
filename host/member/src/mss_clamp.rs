//! Limits the TCP segments of clients with direct server return (DSR). The gateway tunnels them to the server, and does
//! not see the server's answers, in which it would otherwise reduce the maximum segment size (MSS).
//!
//! The limit is an nftables rule for packets from the group's address: unlike a route's `advmss`, it holds for clients
//! on all routes, also for those that change later.

use std::io;
use std::net::Ipv4Addr;

use dmux_nftables::{Expression, Hook, OwnedRule};

/// Maximum segment size that fits the tunnel on links of 1,500 bytes, without two IPv4 headers and that of TCP.
/// Gateways use the same (`TUNNEL_MSS` in p4src).
const TUNNEL_MSS: u16 = 1440;
/// `saddr` of `struct iphdr`.
const SOURCE_ADDRESS: Expression<'_> = Expression::NetworkHeader { offset: 12, length: 4 };
/// The TCP option with the MSS (netinet/tcp.h).
const TCPOPT_MAXSEG: u8 = 2;

/// The limit, as long as this exists.
#[derive(Debug)]
pub struct MssClamp {
    _rule: OwnedRule,
}

impl MssClamp {
    /// Limits the segments of clients that connect to `group`. The name of the nftables table begins with
    /// `name`. Requires CAP_NET_ADMIN and Linux 5.12.
    pub fn new(name: &str, group: Ipv4Addr) -> io::Result<Self> {
        // `ip saddr GROUP tcp option maxseg size set 1440`. The kernel only ever reduces an MSS.
        let rule = [
            SOURCE_ADDRESS,
            Expression::Compare(libc::NFT_CMP_EQ, &group.octets()),
            Expression::Immediate(&TUNNEL_MSS.to_be_bytes()),
            // The MSS follows the option's kind and length.
            Expression::SetTcpOption { kind: TCPOPT_MAXSEG, offset: 2, length: 2 },
        ];
        Ok(Self { _rule: OwnedRule::new(name, Hook::Ipv4Output, &rule)? })
    }
}

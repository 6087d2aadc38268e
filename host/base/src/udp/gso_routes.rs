//! Routes on which datagrams are sent one by one, because a switch on this machine would lose a batch.
//!
//! Before Linux 6.2, a batch (`UDP_SEGMENT`) crosses a veth pair or a bridge as one packet, which the packet socket of a
//! switch cannot receive.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use dmux_kernel::link::{Uplink, packet_sockets_have_udp_gso};
use dmux_kernel::netlink::Netlink;

/// Time after which routes are looked up again. It also bounds their number.
const LIFETIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct GsoRoutes {
    takes_batches: HashMap<IpAddr, bool>,
    expires: Option<Instant>,
}

impl GsoRoutes {
    pub(super) fn takes_batches(&mut self, to: IpAddr) -> bool {
        if packet_sockets_have_udp_gso() {
            return true;
        }

        let now = Instant::now();
        if self.expires.is_none_or(|expires| expires <= now) {
            self.takes_batches.clear();
            self.expires = Some(now + LIFETIME);
        }
        *self.takes_batches.entry(to).or_insert_with(|| look_up(to))
    }
}

fn look_up(to: IpAddr) -> bool {
    let uplink = Netlink::for_routing().ok().and_then(|socket| Uplink::to(&socket, to));
    uplink.is_some_and(|uplink| !uplink.link.loses_udp_gso())
}

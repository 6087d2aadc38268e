//! Queueing disciplines of interfaces (tc(8)).

use std::io;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcMessage, TcMessageBuffer};

use crate::netlink::Netlink;

/// Of linux/pkt_sched.h and linux/rtnetlink.h.
const TC_H_ROOT: u32 = u32::MAX;
const TCA_STATS: u16 = 3;
/// Offset of `drops` in `struct tc_stats`.
const DROPS: usize = 12;

/// The root queueing discipline of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RootQdisc {
    /// The interface's index.
    pub interface: i32,
    /// The major number of its handle.
    pub handle: u16,
    /// Packets dropped by it and its children.
    pub drops: u32,
}

impl RootQdisc {
    /// Those of this thread's network namespace.
    pub fn all() -> io::Result<Vec<Self>> {
        let mut all = Vec::new();
        let query = RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default());
        Netlink::open(libc::NETLINK_ROUTE)?.dump(&query, |payload| all.extend(Self::parse(payload)))?;
        Ok(all)
    }

    fn parse(payload: &[u8]) -> Option<Self> {
        let qdisc = TcMessageBuffer::new_checked(payload).ok().filter(|qdisc| qdisc.parent() == TC_H_ROOT)?;
        let stats = qdisc.attributes().map_while(Result::ok).find(|attribute| attribute.kind() == TCA_STATS)?;
        let drops = u32::from_ne_bytes(*stats.value().get(DROPS..)?.first_chunk()?);
        Some(Self { interface: qdisc.index(), handle: (qdisc.handle() >> 16) as u16, drops })
    }
}

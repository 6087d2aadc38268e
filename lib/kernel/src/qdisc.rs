//! Queueing disciplines of interfaces (tc(8)).

use std::io;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcHeader, TcMessage};

use crate::htb::{TC_H_ROOT, TCA_HTB_PARMS, TCA_HTB_RATE64};
use crate::netlink::{self, Netlink};

/// Length of `struct tcmsg`, which the attributes follow.
const HEADER_LEN: usize = 20;
/// Of linux/rtnetlink.h.
const TCA_OPTIONS: u16 = 2;
const TCA_STATS: u16 = 3;
/// Offset of `rate.rate` in `struct tc_htb_opt`.
const HTB_RATE: usize = 8;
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
        let query = RouteNetlinkMessage::GetQdisc(TcMessage::default());
        Netlink::for_routing()?.dump(&query, |payload| all.extend(Self::parse(payload)))?;
        Ok(all)
    }

    /// The rate of one of its classes in bytes per second, if it is an HTB and has that class.
    pub fn htb_rate(&self, minor: u16) -> Option<u64> {
        let class = u32::from(self.handle) << 16 | u32::from(minor);
        let query = RouteNetlinkMessage::GetClass(TcMessage::with_index(self.interface));
        let mut rate = None;
        let netlink = Netlink::for_routing().ok()?;
        netlink.dump(&query, |payload| rate = rate.or(parse_htb_rate(payload, class))).ok()?;
        rate
    }

    fn parse(payload: &[u8]) -> Option<Self> {
        let qdisc = TcHeader::parse(payload).ok().filter(|qdisc| u32::from(qdisc.parent) == TC_H_ROOT)?;
        let stats = netlink::attribute(payload, HEADER_LEN, TCA_STATS)?;
        let drops = u32::from_ne_bytes(*stats.get(DROPS..)?.first_chunk()?);
        Some(Self { interface: qdisc.index, handle: qdisc.handle.major, drops })
    }
}

/// `None` if the message is about another class.
fn parse_htb_rate(payload: &[u8], class: u32) -> Option<u64> {
    TcHeader::parse(payload).ok().filter(|header| u32::from(header.handle) == class)?;
    let options = netlink::attribute(payload, HEADER_LEN, TCA_OPTIONS)?;

    let mut rate = None;
    for (kind, value) in netlink::attributes(options, 0) {
        match kind {
            TCA_HTB_PARMS => rate = Some(u32::from_ne_bytes(*value.get(HTB_RATE..)?.first_chunk()?).into()),
            // Present only if the rate does not fit the other field.
            TCA_HTB_RATE64 => return Some(u64::from_ne_bytes(*value.first_chunk()?)),
            _ => {}
        }
    }
    rate
}

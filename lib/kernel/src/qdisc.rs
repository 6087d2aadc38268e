//! Queueing disciplines of interfaces (tc(8)).

use std::io;

use netlink_packet_core::NlasIterator;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcMessage, TcMessageBuffer};

use crate::htb::{TC_H_ROOT, TCA_HTB_PARMS, TCA_HTB_RATE64};
use crate::netlink::Netlink;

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
        let query = RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default());
        Netlink::for_routing()?.dump(&query, |payload| all.extend(Self::parse(payload)))?;
        Ok(all)
    }

    /// The rate of one of its classes in bytes per second, if it is an HTB and has that class.
    pub fn htb_rate(&self, minor: u16) -> Option<u64> {
        let class = u32::from(self.handle) << 16 | u32::from(minor);
        let query = RouteNetlinkMessage::GetTrafficClass(TcMessage::with_index(self.interface));
        let mut rate = None;
        let netlink = Netlink::for_routing().ok()?;
        netlink.dump(&query, |payload| rate = rate.or(parse_htb_rate(payload, class))).ok()?;
        rate
    }

    fn parse(payload: &[u8]) -> Option<Self> {
        let qdisc = TcMessageBuffer::new_checked(payload).ok().filter(|qdisc| qdisc.parent() == TC_H_ROOT)?;
        let stats = qdisc.attributes().map_while(Result::ok).find(|attribute| attribute.kind() == TCA_STATS)?;
        let drops = u32::from_ne_bytes(*stats.value().get(DROPS..)?.first_chunk()?);
        Some(Self { interface: qdisc.index(), handle: (qdisc.handle() >> 16) as u16, drops })
    }
}

/// `None` if the message is about another class.
fn parse_htb_rate(payload: &[u8], class: u32) -> Option<u64> {
    let message = TcMessageBuffer::new_checked(payload).ok().filter(|message| message.handle() == class)?;
    let options = message.attributes().map_while(Result::ok).find(|attribute| attribute.kind() == TCA_OPTIONS)?;

    let mut rate = None;
    for option in NlasIterator::new(options.value()).map_while(Result::ok) {
        match option.kind() {
            TCA_HTB_PARMS => rate = Some(u32::from_ne_bytes(*option.value().get(HTB_RATE..)?.first_chunk()?).into()),
            // Present only if the rate does not fit the other field.
            TCA_HTB_RATE64 => return Some(u64::from_ne_bytes(*option.value().first_chunk()?)),
            _ => {}
        }
    }
    rate
}

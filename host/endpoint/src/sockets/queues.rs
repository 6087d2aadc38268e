//! The queues of the interface: a hierarchical token bucket (tc-htb(8)).
//!
//! ```text
//!  link ─┬─ metalink (its rate) ─── queue (its share, and what other queues leave) ─── program (in turn)
//!        ├─ control messages of the endpoint
//!        └─ legacy traffic (what is left)
//! ```
//!
//! A class without a rate of its own borrows from its nearest ancestor that has some left, and the kernel serves lower
//! lenders first. So programs go before legacy traffic, also where the network card is the bottleneck.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::time::Duration;

use dmux_kernel::link::Link;
use dmux_kernel::netlink::{self, Netlink};
use dmux_metanet::Queue;
use netlink_packet_core::{DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage::{
    self, DelQueueDiscipline, DelTrafficClass, NewQueueDiscipline, NewTrafficClass,
};
use netlink_packet_route::tc::{TcAttribute, TcMessage, TcOption};

/// Handle of the queueing discipline.
const HANDLE: u32 = 0xd0 << 16;
const LINK: u16 = 1;
const LEGACY: u16 = 2;
const CONTROL: u16 = 3;
/// Value of `SO_PRIORITY` for the endpoint's control messages, so that no flood can make a lease end.
pub const CONTROL_PRIORITY: u32 = HANDLE | CONTROL as u32;
/// A rate that is no limit, bit/s.
const UNLIMITED: u64 = 1_000_000_000_000;
/// The lowest rate, bit/s.
const NONE: u64 = 8;
/// Rate that legacy traffic keeps on a link that metalinks fill, for ARP and the like; bit/s.
const MIN_LEGACY_RATE: u64 = 128_000;
/// Maximum lead over a rate, which makes up for late timers. A queue's and its metalink's together stay within the burst
/// of the gateway's meter.
const BURST: Duration = Duration::from_millis(10);
/// The gateway's meter counts the VLAN tag, which the kernel adds after the queues.
const VLAN_TAG: u16 = 4;
/// Bytes that a class sends in its turn.
const QUANTUM: u32 = 1514;
/// Unit of times in traffic control, ns.
const TICK: u128 = 64;
/// The usual `r2q` of tc-htb(8). It has no effect, because each class has a quantum.
const RATE_TO_QUANTUM: u32 = 10;

// Constants of linux/pkt_sched.h. `netlink-packet-route` has no types for HTB.
const TC_H_ROOT: u32 = u32::MAX;
const TCA_HTB_PARMS: u16 = 1;
const TCA_HTB_INIT: u16 = 2;
const TCA_HTB_RATE64: u16 = 6;
const TCA_HTB_CEIL64: u16 = 7;
const TC_HTB_PROTOVER: u32 = 3;
const TC_LINKLAYER_ETHERNET: u8 = 1;

/// The classes of a metalink.
#[derive(Debug, Clone)]
pub(super) struct MetalinkClasses {
    own: u16,
    /// Class and share of each queue.
    queues: Vec<(u16, u16)>,
}

/// Identifies the sockets that share a class: a queue's class, and the process that has opened them.
pub(super) type ProgramKey = (u16, i32);

impl MetalinkClasses {
    pub(super) fn program(&self, queue: usize, pid: i32) -> ProgramKey {
        (self.queues[queue].0, pid)
    }
}

/// The classes of all protocols.
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// `None` without metalinks. Programs have classes even then, because the relay serves them in turn.
    device: Option<Device>,
    /// Rate that metalinks and legacy traffic share, bit/s; `None`: what the interface sends.
    link_rate: Option<u64>,
    /// The parent of each class of a metalink, a queue or a program.
    parents: BTreeMap<u16, u16>,
    last: u16,
    /// Class and number of sockets.
    programs: HashMap<ProgramKey, (u16, usize)>,
}

impl Queues {
    /// Queues that are on no interface yet.
    pub(super) fn new(link_rate: Option<u64>) -> Self {
        Self { link_rate, ..Self::default() }
    }

    /// Moves all classes to this interface, without the rates of the metalinks. They replace its default queueing
    /// discipline until this is dropped. Fails with [`io::ErrorKind::AlreadyExists`] if an administrator has set another.
    pub(super) fn install(&mut self, interface: i32) -> io::Result<()> {
        self.device = None;
        let device = Device { netlink: Netlink::open(libc::NETLINK_ROUTE)?, interface };
        // A killed endpoint leaves its own behind.
        device.remove();
        // `struct tc_htb_glob`: version, rate2quantum, defcls, debug, direct_pkts.
        let global = [TC_HTB_PROTOVER, RATE_TO_QUANTUM, LEGACY.into(), 0, 0].map(u32::to_ne_bytes).concat();
        let mut root = device.message(HANDLE, TC_H_ROOT);
        root.attributes = htb([(TCA_HTB_INIT, global)]);
        device.request(&NewQueueDiscipline(root), NLM_F_CREATE | NLM_F_EXCL)?;
        let link = self.link_rate.unwrap_or(UNLIMITED);
        device.set_class(LINK, 0, link, link, 0)?;
        device.set_class(LEGACY, LINK, MIN_LEGACY_RATE.min(link), link, 0)?;
        device.set_class(CONTROL, LINK, link, link, 0)?;
        let mut fair = device.message(0, class_id(LEGACY));
        fair.attributes = vec![TcAttribute::Kind("fq_codel".into())];
        // Without this kernel module, the class keeps its FIFO.
        let _ = device.request(&NewQueueDiscipline(fair), NLM_F_CREATE);

        // Each class needs its parent.
        let metalinks = self.children_of(&[LINK]);
        let queues = self.children_of(&metalinks);
        let programs = self.children_of(&queues);
        for (classes, ceiling) in [(metalinks, NONE), (queues, NONE), (programs, UNLIMITED)] {
            for class in classes {
                device.set_class(class, self.parents[&class], NONE, ceiling, 0)?;
            }
        }
        self.device = Some(device);
        Ok(())
    }

    fn children_of(&self, parents: &[u16]) -> Vec<u16> {
        self.parents.iter().filter(|(_, parent)| parents.contains(parent)).map(|(class, _)| *class).collect()
    }

    /// The name of the interface, if another program has replaced its queueing discipline.
    pub(super) fn replaced_on(&self) -> Option<String> {
        let device = self.device.as_ref()?;
        let link = Link::get(&device.netlink, device.interface.cast_unsigned())?;
        (link.qdisc? != "htb").then_some(link.name)
    }

    /// Adds the classes of a metalink, which has no rate yet.
    pub(super) fn add_metalink(&mut self, queues: &[Queue]) -> io::Result<MetalinkClasses> {
        let mut classes = MetalinkClasses { own: self.add(LINK, NONE)?, queues: Vec::new() };
        for queue in queues {
            let class = self.add(classes.own, NONE).inspect_err(|_| self.remove_metalink(&classes))?;
            classes.queues.push((class, queue.share));
        }
        Ok(classes)
    }

    pub(super) fn set_rate(&self, classes: &MetalinkClasses, rate: u64) -> io::Result<()> {
        let Some(device) = &self.device else { return Ok(()) };
        device.set_class(classes.own, LINK, rate, rate, VLAN_TAG)?;
        let total: u64 = classes.queues.iter().map(|&(_, share)| u64::from(share)).sum();
        classes.queues.iter().try_for_each(|&(class, share)| {
            device.set_class(class, classes.own, rate / total * u64::from(share), rate, VLAN_TAG)
        })
    }

    /// Removes the classes of a metalink and of its programs.
    pub(super) fn remove_metalink(&mut self, classes: &MetalinkClasses) {
        let is_own = |key: &ProgramKey| classes.queues.iter().any(|&(queue, _)| queue == key.0);
        let programs: Vec<_> = self.programs.extract_if(|key, _| is_own(key)).map(|(_, (class, _))| class).collect();
        for class in programs.into_iter().chain(classes.queues.iter().map(|&(class, _)| class)).chain([classes.own]) {
            self.remove(class);
        }
    }

    /// Adds a socket to its program's class. Returns the value of a packet's priority that selects the class.
    pub(super) fn join(&mut self, key: ProgramKey) -> io::Result<u32> {
        let (class, sockets) = match self.programs.get(&key) {
            Some(&known) => known,
            None => (self.add(key.0, UNLIMITED)?, 0),
        };
        self.programs.insert(key, (class, sockets + 1));
        Ok(class_id(class))
    }

    pub(super) fn leave(&mut self, key: ProgramKey) {
        match self.programs.remove(&key) {
            Some((class, 1)) => self.remove(class),
            Some((class, sockets)) => drop(self.programs.insert(key, (class, sockets - 1))),
            None => {}
        }
    }

    fn add(&mut self, parent: u16, ceiling: u64) -> io::Result<u16> {
        let mut candidates = (self.last..u16::MAX).map(|class| class + 1).chain(0..=self.last);
        let free = candidates.find(|class| *class > CONTROL && !self.parents.contains_key(class));
        let class = free.ok_or_else(|| io::Error::other("all classes of the interface are in use"))?;
        self.device.as_ref().map_or(Ok(()), |device| device.set_class(class, parent, NONE, ceiling, 0))?;
        self.parents.insert(class, parent);
        self.last = class;
        Ok(class)
    }

    fn remove(&mut self, class: u16) {
        if let (Some(parent), Some(device)) = (self.parents.remove(&class), &self.device)
            && let Err(error) = device.request(&DelTrafficClass(device.message(class_id(class), class_id(parent))), 0)
        {
            tracing::debug!(%error, class, "cannot remove a class");
        }
    }
}

fn class_id(class: u16) -> u32 {
    HANDLE | u32::from(class)
}

/// The attributes of a queueing discipline or class of HTB with these options.
fn htb<const N: usize>(options: [(u16, Vec<u8>); N]) -> Vec<TcAttribute> {
    let options = options.map(|(kind, value)| TcOption::Other(DefaultNla::new(kind, value)));
    vec![TcAttribute::Kind("htb".into()), TcAttribute::Options(options.into())]
}

/// The interface's traffic control. Dropping it restores the default queueing discipline.
#[derive(Debug)]
struct Device {
    netlink: Netlink,
    interface: i32,
}

impl Device {
    /// Creates or changes a class. `overhead` is added to the length of each frame.
    fn set_class(&self, class: u16, parent: u16, rate: u64, ceiling: u64, overhead: u16) -> io::Result<()> {
        let [rate, ceiling] = [rate, ceiling].map(|bits| bits.max(NONE) / 8);
        // `struct tc_ratespec`: cell_log, linklayer, overhead, cell_align and mpu, rate.
        let specification = |bytes: u64| {
            let short = u32::try_from(bytes).unwrap_or(u32::MAX);
            [&[0, TC_LINKLAYER_ETHERNET][..], &overhead.to_ne_bytes(), &[0; 4], &short.to_ne_bytes()].concat()
        };
        let burst = (BURST.as_nanos() / TICK) as u32;
        // The rest of `struct tc_htb_opt`: buffer, cbuffer, quantum, level, prio.
        let rest = [burst, burst, QUANTUM, 0, 0].map(u32::to_ne_bytes).concat();
        let mut message = self.message(class_id(class), class_id(parent));
        message.attributes = htb([
            (TCA_HTB_PARMS, [specification(rate), specification(ceiling), rest].concat()),
            (TCA_HTB_RATE64, rate.to_ne_bytes().into()),
            (TCA_HTB_CEIL64, ceiling.to_ne_bytes().into()),
        ]);
        self.request(&NewTrafficClass(message), NLM_F_CREATE)
    }

    /// Removes the queueing discipline, if it is the endpoint's.
    fn remove(&self) {
        let _ = self.request(&DelQueueDiscipline(self.message(HANDLE, TC_H_ROOT)), 0);
    }

    fn message(&self, handle: u32, parent: u32) -> TcMessage {
        let mut message = TcMessage::with_index(self.interface);
        message.header.handle = handle.into();
        message.header.parent = parent.into();
        message
    }

    fn request(&self, message: &RouteNetlinkMessage, flags: u16) -> io::Result<()> {
        self.netlink.request(&netlink::encode(message, NLM_F_ACK | flags))
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        self.remove();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_has_one_class_in_each_queue_while_it_has_sockets_there() {
        let mut queues = Queues::default();
        let metalink = queues.add_metalink(&["a", "b"].map(|name| Queue { name: name.into(), share: 1 })).unwrap();
        let [own, other_queue, other_program] =
            [(0, 7), (1, 7), (0, 8)].map(|(queue, pid)| metalink.program(queue, pid));
        let class = queues.join(own).unwrap();
        assert_eq!(queues.join(own).unwrap(), class);
        assert!([other_queue, other_program].iter().all(|&key| queues.join(key).unwrap() != class));
        queues.leave(own);
        assert_eq!(queues.parents.len(), 6);
        queues.leave(own);
        assert_eq!(queues.parents.len(), 5);
        queues.remove_metalink(&metalink);
        assert!(queues.parents.is_empty() && queues.programs.is_empty());
    }

    #[test]
    fn classes_are_reused_and_run_out() {
        let mut queues = Queues::default();
        let joined = (0..).take_while(|&pid| queues.join((LINK, pid)).is_ok()).count();
        assert_eq!(joined, usize::from(u16::MAX - CONTROL));
        queues.leave((LINK, 0));
        assert_eq!(queues.join((LINK, -1)).unwrap(), class_id(CONTROL + 1));
    }
}

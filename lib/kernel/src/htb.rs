//! A hierarchical token bucket (tc-htb(8)) as the root queueing discipline of an interface.
//!
//! `netlink-packet-route` has no types for its options, so they are built here. A class is named by its minor number.

use std::io;
use std::time::Duration;

use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage::{DelClass, DelQdisc, NewClass, NewQdisc};
use netlink_packet_route::tc::{TcAttribute, TcMessage, TcOption};

use crate::link::Link;
use crate::netlink::{IfExists, Netlink};

/// Constants of linux/pkt_sched.h.
pub(crate) const TC_H_ROOT: u32 = u32::MAX;
pub(crate) const TCA_HTB_PARMS: u16 = 1;
const TCA_HTB_INIT: u16 = 2;
pub(crate) const TCA_HTB_RATE64: u16 = 6;
const TCA_HTB_CEIL64: u16 = 7;
const TC_HTB_PROTOVER: u32 = 3;
const TC_LINKLAYER_ETHERNET: u8 = 1;

/// The lowest rate, bit/s: the kernel counts bytes, and refuses 0.
pub const MIN_RATE: u64 = 8;
/// Bytes that a class sends in its turn.
const QUANTUM: u32 = 1514;
/// The usual `r2q`. It has no effect, because each class has a quantum.
const RATE_TO_QUANTUM: u32 = 10;
/// Unit of times in traffic control, ns.
const TICK: u128 = 64;

/// The identifier of a class, written `MAJOR:MINOR` by `tc`. A packet with this priority goes into that class.
pub const fn class_id(major: u16, minor: u16) -> u32 {
    (major as u32) << 16 | minor as u32
}

/// The limits of a class.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The rate that is its own, bit/s.
    pub rate: u64,
    /// The rate up to which it borrows from its parent, bit/s.
    pub ceiling: u64,
    /// How far it may run ahead of either rate: after a pause, it sends the bytes of this much time at once.
    pub burst: Duration,
    /// Bytes that are added to the length of each frame.
    pub overhead: u16,
}

/// The queueing discipline on an interface. Dropping it restores the default one.
#[derive(Debug)]
pub struct Htb {
    socket: Netlink,
    interface: i32,
    /// The major number of its handle and of all its classes.
    major: u16,
}

impl Htb {
    /// Replaces the interface's default queueing discipline, or one with this major number that a killed process has left.
    /// Packets without a class go to `default_class`. Fails with [`io::ErrorKind::AlreadyExists`] if there is another.
    pub fn install(interface: i32, major: u16, default_class: u16) -> io::Result<Self> {
        let htb = Self { socket: Netlink::for_routing()?, interface, major };
        htb.remove();

        // `struct tc_htb_glob`: version, rate2quantum, defcls, debug, direct_pkts.
        let global = [TC_HTB_PROTOVER, RATE_TO_QUANTUM, default_class.into(), 0, 0].map(u32::to_ne_bytes).concat();
        let mut root = htb.root_message();
        root.attributes = with_options(vec![DefaultNla::new(TCA_HTB_INIT, global)]);
        htb.socket.create(&NewQdisc(root), IfExists::Fail)?;
        Ok(htb)
    }

    /// Creates or changes a class. Parent 0 is the root.
    pub fn set_class(&self, class: u16, parent: u16, limits: Limits) -> io::Result<()> {
        let rate = limits.rate.max(MIN_RATE) / 8;
        let ceiling = limits.ceiling.max(MIN_RATE) / 8;
        let burst = (limits.burst.as_nanos() / TICK) as u32;

        // `struct tc_htb_opt`: rate, ceil, and then buffer, cbuffer, quantum, level, prio.
        let mut parameters = rate_specification(rate, limits.overhead);
        parameters.extend(rate_specification(ceiling, limits.overhead));
        parameters.extend([burst, burst, QUANTUM, 0, 0].map(u32::to_ne_bytes).concat());

        let mut message = self.class_message(class, parent);
        message.attributes = with_options(vec![
            DefaultNla::new(TCA_HTB_PARMS, parameters),
            DefaultNla::new(TCA_HTB_RATE64, rate.to_ne_bytes().into()),
            DefaultNla::new(TCA_HTB_CEIL64, ceiling.to_ne_bytes().into()),
        ]);
        self.socket.create(&NewClass(message), IfExists::AddBeside)
    }

    pub fn remove_class(&self, class: u16, parent: u16) -> io::Result<()> {
        self.socket.change(&DelClass(self.class_message(class, parent)))
    }

    /// Gives a class without children another queue than its FIFO, such as "fq_codel".
    pub fn set_queue(&self, class: u16, kind: &str) -> io::Result<()> {
        // With handle 0, the kernel chooses one.
        let mut message = self.message(0, class_id(self.major, class));
        message.attributes = vec![TcAttribute::Kind(kind.into())];
        self.socket.create(&NewQdisc(message), IfExists::AddBeside)
    }

    /// The name of the interface, if another program has replaced this queueing discipline. Another HTB goes unnoticed.
    pub fn replaced_on(&self) -> Option<String> {
        let link = Link::get(&self.socket, self.interface.cast_unsigned())?;
        if link.qdisc? == "htb" { None } else { Some(link.name) }
    }

    /// Removes the root queueing discipline. The kernel refuses that if it has another handle.
    fn remove(&self) {
        let _ = self.socket.change(&DelQdisc(self.root_message()));
    }

    fn root_message(&self) -> TcMessage {
        self.message(class_id(self.major, 0), TC_H_ROOT)
    }

    fn class_message(&self, class: u16, parent: u16) -> TcMessage {
        self.message(class_id(self.major, class), class_id(self.major, parent))
    }

    fn message(&self, handle: u32, parent: u32) -> TcMessage {
        let mut message = TcMessage::with_index(self.interface);
        message.header.handle = handle.into();
        message.header.parent = parent.into();
        message
    }
}

impl Drop for Htb {
    fn drop(&mut self) {
        self.remove();
    }
}

/// `struct tc_ratespec`: cell_log, linklayer, overhead, cell_align and mpu, rate. A higher rate needs its own attribute.
fn rate_specification(bytes_per_second: u64, overhead: u16) -> Vec<u8> {
    let rate = u32::try_from(bytes_per_second).unwrap_or(u32::MAX);
    [&[0, TC_LINKLAYER_ETHERNET][..], &overhead.to_ne_bytes(), &[0; 4], &rate.to_ne_bytes()].concat()
}

/// The attributes of a queueing discipline or a class of HTB.
fn with_options(options: Vec<DefaultNla>) -> Vec<TcAttribute> {
    let options = options.into_iter().map(TcOption::Other).collect();
    vec![TcAttribute::Kind("htb".into()), TcAttribute::Options(options)]
}

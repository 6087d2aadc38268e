//! The frames by which a gateway judges who is alive: ARP, neighbour discovery, and dmux's registrations, probes and checks.
//!
//! They have small rings of their own at each interface, which its first worker reads first. In the ring of all others, a
//! flood would delay or drop them, and the gateway would take everybody for dead. The P4 program handles them like any other
//! frame.

use std::os::fd::RawFd;

use dmux_wire::ethernet::{ARP, IPV4, IPV6, SUBSTRATE};
use dmux_wire::internal::twin::TUNNEL;
use dmux_wire::ipv4::{IPV4_LEN, TCP, UDP};
use dmux_wire::ipv6::{ICMPV6, IPV6_LEN};
use dmux_wire::{CONTROL_MLI, DMUX_PORT, ShimKind};

use super::watchdog::WatchedPart;
use super::{Deliver, Receive, RxErrors};

/// The port at which the answers to a gateway's checks of members arrive.
const CHECK_PORT: u16 = DMUX_PORT + 1;
const NEIGHBOUR_SOLICITATION: u32 = 135;
const NEIGHBOUR_ADVERTISEMENT: u32 = 136;

/// A part of a frame. Offsets count from the end of the Ethernet header.
#[derive(Debug, Clone, Copy)]
pub(super) enum Field {
    EtherType,
    Byte(u32),
    Half(u32),
    Word(u32),
}

/// Holds if the bits of the mask have this value.
#[derive(Debug, Clone, Copy)]
pub(super) struct Test {
    pub field: Field,
    pub mask: u32,
    pub value: u32,
}

const fn is(field: Field, value: u32) -> Test {
    Test { field, mask: u32::MAX, value }
}

const fn ether_type(value: u16) -> Test {
    is(Field::EtherType, value as u32)
}

const fn ip_protocol(value: u8) -> Test {
    is(Field::Byte(9), value as u32)
}

/// Of TCP or UDP, after an IPv4 header without options.
const fn destination_port(value: u16) -> Test {
    is(Field::Half(IPV4_LEN as u32 + 2), value as u32)
}

const NO_OPTIONS: Test = is(Field::Byte(0), 0x45);
/// Fragments must stay in one ring, and so in order.
const NO_FRAGMENT: Test = Test { field: Field::Half(6), mask: 0x3fff, value: 0 };
/// The kinds of control messages and of probes differ in their last bit.
const CONTROL_OR_PROBE: Test =
    Test { field: Field::Byte(IPV4_LEN as u32 + 8), mask: 0x0e, value: ShimKind::Control as u32 };
const _: () = assert!(ShimKind::Probe as u8 == ShimKind::Control as u8 | 1);
const NEXT_IS_ICMPV6: Test = is(Field::Byte(6), ICMPV6 as u32);
const ICMPV6_TYPE: Field = Field::Byte(IPV6_LEN as u32);
/// The hop limit of a packet that no router has forwarded (RFC 4861 §7.1).
const NOT_FORWARDED: Test = is(Field::Byte(7), 255);
const ON_CONTROL_MLI: Test = Test { field: Field::Word(0), mask: CONTROL_MLI, value: CONTROL_MLI };
/// Of IPv6 in IPv4, in which direct members answer checks.
const TUNNELS_TCP: Test = is(Field::Byte(IPV4_LEN as u32 + 6), TCP as u32);
const TUNNELS_TO_CHECK_PORT: Test = is(Field::Half((IPV4_LEN + IPV6_LEN) as u32 + 2), CHECK_PORT as u32);

/// Control frames that share a ring.
pub(super) struct Class {
    pub slots: usize,
    /// A frame is of this class if it passes all tests of one rule.
    pub rules: &'static [&'static [Test]],
}

/// Registrations, probes and checks. The ring holds the keepalives of 10,000 routers during 100 ms.
const ROUTED: Class = Class {
    slots: 1024,
    rules: &[
        &[ether_type(IPV4), ip_protocol(UDP), destination_port(DMUX_PORT), NO_OPTIONS, NO_FRAGMENT, CONTROL_OR_PROBE],
        &[ether_type(IPV4), ip_protocol(UDP), destination_port(CHECK_PORT), NO_OPTIONS, NO_FRAGMENT],
        &[ether_type(IPV4), ip_protocol(TCP), destination_port(CHECK_PORT), NO_OPTIONS, NO_FRAGMENT],
        &[ether_type(IPV4), ip_protocol(TUNNEL), NO_OPTIONS, NO_FRAGMENT, TUNNELS_TCP, TUNNELS_TO_CHECK_PORT],
    ],
};

/// Frames that only a neighbour can send. Nobody on the Internet can fill their ring, and so make a next hop look dead.
const ON_LINK: Class = Class {
    slots: 512,
    rules: &[
        &[ether_type(ARP)],
        &[ether_type(IPV6), NEXT_IS_ICMPV6, is(ICMPV6_TYPE, NEIGHBOUR_SOLICITATION), NOT_FORWARDED],
        &[ether_type(IPV6), NEXT_IS_ICMPV6, is(ICMPV6_TYPE, NEIGHBOUR_ADVERTISEMENT), NOT_FORWARDED],
        &[ether_type(SUBSTRATE), ON_CONTROL_MLI],
    ],
};

/// The last one is read first.
pub(super) const CLASSES: [Class; 2] = [ROUTED, ON_LINK];

/// A receiving half that reads the ring of one class before all others.
pub(super) struct ControlFirst {
    control: WatchedPart,
    others: WatchedPart,
}

impl ControlFirst {
    pub(super) fn new(control: Box<dyn Receive>, others: Box<dyn Receive>) -> Self {
        Self { control: WatchedPart::new(control), others: WatchedPart::new(others) }
    }
}

impl Receive for ControlFirst {
    fn receive(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        // Anybody can send frames that look like control frames, so half of the budget stays for the others.
        let share = budget.div_ceil(2);
        let control = self.control.receive(share, deliver);
        control + self.others.receive(budget - control.min(share), deliver)
    }

    fn readiness(&self) -> Option<RawFd> {
        self.others.readiness()
    }

    fn descriptors(&self) -> Vec<RawFd> {
        [self.control.descriptors(), self.others.descriptors()].concat()
    }

    fn clear_error(&mut self) {
        self.control.clear_error();
        self.others.clear_error();
    }

    fn take_losses(&mut self) -> RxErrors {
        let control = self.control.take_losses();
        let others = self.others.take_losses();
        RxErrors {
            overruns: control.overruns + others.overruns,
            unusable: control.unusable + others.unusable,
            why: others.why.or(control.why),
        }
    }

    fn has_stalled_part(&self) -> bool {
        self.control.has_stalled_part() || self.others.has_stalled_part()
    }
}

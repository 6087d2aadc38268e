//! The kernel's queue in front of a slow switch, such as BMv2. `dmux site queues` makes it, and `dmux status` checks
//! it.
//!
//! BMv2 takes the frames of all ports in their order of arrival, and needs about the same time for each. If more arrive
//! than it can forward, those of *metalinks*, the channels with a promised rate, wait and are lost like all others. So
//! the kernel passes it only as many frames as it can forward, by their priority.
//!
//! The queue is Linux's HTB, which limits bytes and not packets. So each frame is charged a large overhead
//! ([`FRAME_COST`]), beside which its own length hardly matters. This module has the arithmetic between packet rates
//! and HTB's rates.

use std::ops::RangeInclusive;

use dmux_wire::Rate;
use thiserror::Error;

/// The handle of the queue's discipline. No port's `qdisc_handle` is as high.
pub const INPUT_HANDLE: u16 = 0xdfff;
/// The minor number of the class that has the whole rate, in this queue and in those of the ports.
pub const ROOT_CLASS: u16 = 1;
/// The minor number of the first class of metalinks. The queues of 0.1.2 have no such class.
pub const FIRST_METALINK_CLASS: u16 = 0x100;
/// Bytes that HTB adds to each frame. HTB limits only bytes, but with this overhead all frames cost about the same.
pub const FRAME_COST: u16 = 65_000;

/// The part of the packets that control frames get in any case. Otherwise metalinks with short packets could starve
/// ARP, and the controller would declare its next hops dead.
const CONTROL_PERCENT: u64 = 10;
/// The part that best effort gets in any case. The excess of a metalink is dropped only behind this queue, and would
/// otherwise stop all tunnels.
const BEST_EFFORT_PERCENT: u64 = 5;

const VALID_RATES: RangeInclusive<u32> = 100..=1_000_000;
/// The longest frame that arrives with the usual MTU. HTB counts a frame's own bytes in addition to [`FRAME_COST`].
const ARRIVING_FRAME_BYTES: u64 = 1514;
/// The frame length with which a capacity in bit/s is converted to packets. It is generous, so that a capacity which
/// a release has accepted stays valid.
const CAPACITY_FRAME_BYTES: u64 = 1500;
/// The longest frame on a metalink to a remote router.
const METALINK_FRAME_BYTES: u64 = 1478;
/// Packets for one frame of TCP in each direction: these two, and an acknowledgement for every second one.
const PACKETS_OF_TCP_BOTH_WAYS: u64 = 3;
/// [`PacketRate::max_leased`] is a multiple of this, in bit/s.
const LEASED_STEP: u64 = 10_000;

/// The packets per second that a switch can forward, from all ports together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "u32")]
pub struct PacketRate(u32);

/// A packet rate outside of the valid range.
#[derive(Debug, Error)]
#[error("{0} packets a second; give {min} to {max}", min = VALID_RATES.start(), max = VALID_RATES.end())]
pub struct InvalidPacketRate(u32);

impl TryFrom<u32> for PacketRate {
    type Error = InvalidPacketRate;

    fn try_from(rate: u32) -> Result<Self, InvalidPacketRate> {
        if VALID_RATES.contains(&rate) { Ok(Self(rate)) } else { Err(InvalidPacketRate(rate)) }
    }
}

/// The access links of a gateway offer more than its switch can forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "its access links would promise {}, but a switch with max_packet_rate = {} carries only {} in both directions",
    Rate(*capacity), packet_rate.0, Rate(packet_rate.max_capacity())
)]
pub struct ExcessCapacity {
    capacity: u64,
    packet_rate: PacketRate,
}

impl PacketRate {
    /// The rate of the queue's root class, in bit/s.
    pub fn htb_rate(self) -> u64 {
        u64::from(self.0) * (u64::from(FRAME_COST) + ARRIVING_FRAME_BYTES) * 8
    }

    /// The part of [`Self::htb_rate`] that is reserved for control frames.
    pub fn htb_rate_of_control(self) -> u64 {
        self.htb_rate() * CONTROL_PERCENT / 100
    }

    /// The part of [`Self::htb_rate`] that is reserved for best effort.
    pub fn htb_rate_of_best_effort(self) -> u64 {
        self.htb_rate() * BEST_EFFORT_PERCENT / 100
    }

    /// The highest capacity of all access links together, in bit/s. Beyond it, not even full frames in both directions
    /// fit beside control frames.
    pub fn max_capacity(self) -> u64 {
        let packets_of_metalinks = u64::from(self.0) * (100 - CONTROL_PERCENT) / 100;
        packets_of_metalinks * CAPACITY_FRAME_BYTES * 8 / 2
    }

    /// The highest sum of the metalinks' rates that TCP can fill in both directions at once, beside any other traffic,
    /// in bit/s.
    pub fn max_leased(self) -> u64 {
        let packets_of_metalinks = u64::from(self.0) * (100 - CONTROL_PERCENT - BEST_EFFORT_PERCENT) / 100;
        let rate = packets_of_metalinks * METALINK_FRAME_BYTES * 8 / PACKETS_OF_TCP_BOTH_WAYS;
        rate - rate % LEASED_STEP
    }

    /// Checks the capacities of all access links of the switch, in bit/s.
    pub fn check_capacities(self, capacities: impl IntoIterator<Item = u64>) -> Result<(), ExcessCapacity> {
        let capacity = capacities.into_iter().fold(0, u64::saturating_add);
        if capacity > self.max_capacity() { Err(ExcessCapacity { capacity, packet_rate: self }) } else { Ok(()) }
    }
}

/// The interface that the switch has to open for a port, in place of the port's real interface.
pub fn switch_interface(port: u16) -> String {
    format!("dmux-port{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_links_of_a_switch_share_its_packets_in_both_directions() {
        let packet_rate = PacketRate::try_from(1000).unwrap();
        assert_eq!(packet_rate.check_capacities([4_000_000, 1_400_000]), Ok(()));

        let excess = packet_rate.check_capacities([4_000_000, 3_000_000]).unwrap_err().to_string();
        assert!(excess.contains("promise 7 Mbit/s") && excess.contains("only 5400 kbit/s"), "{excess}");
        assert!(packet_rate.check_capacities([u64::MAX, 1]).is_err());
    }

    #[test]
    fn a_packet_rate_has_bounds() {
        assert!(PacketRate::try_from(0).unwrap_err().to_string().contains("100 to 1000000"));
        assert!(PacketRate::try_from(u32::MAX).is_err());
    }
}

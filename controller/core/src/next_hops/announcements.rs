//! When the gateway tells its neighbours, unasked, at which MAC address it has its own addresses.
//!
//! After a port's MAC address has changed, the upstream router would otherwise send to the old one until its cache
//! entry expires. ARP and IPv6 neighbour discovery share these rules; the resolvers make the frames.

use std::time::Duration;

use dmux_tables::PortId;
use dmux_wire::MacAddr;

/// Minimum interval between announcements of an address at a port with a flapping link.
const MIN_INTERVAL: Duration = Duration::from_secs(10);

/// An address of the type `A` that the gateway has at a port, and that port's MAC address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OwnAddress<A> {
    pub port: PortId,
    pub mac: MacAddr,
    pub address: A,
}

#[derive(Debug, Clone, Copy)]
struct Announcement<A> {
    own: OwnAddress<A>,
    was_port_usable: bool,
    last_sent: Option<Duration>,
}

/// Announces each address whenever its port becomes usable.
#[derive(Debug)]
pub(super) struct Announcements<A>(Vec<Announcement<A>>);

impl<A> Default for Announcements<A> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<A: Copy + Eq> Announcements<A> {
    /// Adds an address, unless it is there already: several next hops can be behind one port.
    pub fn add(&mut self, own: OwnAddress<A>) {
        if self.find(own).is_none() {
            self.0.push(Announcement { own, was_port_usable: false, last_sent: None });
        }
    }

    /// Takes over what an earlier configuration has announced, so that a reload announces only what has changed.
    pub fn inherit(&mut self, earlier: &Self) {
        for announcement in &mut self.0 {
            if let Some(old) = earlier.find(announcement.own) {
                *announcement = *old;
            }
        }
    }

    /// Returns the addresses to announce now.
    pub fn take_due(&mut self, now: Duration, is_usable: impl Fn(PortId) -> bool) -> Vec<OwnAddress<A>> {
        let mut due = Vec::new();
        for announcement in &mut self.0 {
            let is_port_usable = is_usable(announcement.own.port);
            let has_become_usable = is_port_usable && !announcement.was_port_usable;
            announcement.was_port_usable = is_port_usable;

            let is_early = announcement.last_sent.is_some_and(|last| now < last + MIN_INTERVAL);
            if has_become_usable && !is_early {
                announcement.last_sent = Some(now);
                due.push(announcement.own);
            }
        }
        due
    }

    fn find(&self, own: OwnAddress<A>) -> Option<&Announcement<A>> {
        self.0.iter().find(|announcement| announcement.own == own)
    }
}

//! Decides which i3 servers store the triggers of an identifier. A server asks for each packet and each insertion.
//!
//! An identifier's *locator* is its first 32 bits. The server for which the hash of locator and address is highest is
//! the *first* server, and stores the triggers. The one with the next highest hash is the *second*, and stores copies.
//! This is rendezvous hashing: a server that comes or goes moves only its own share.
//!
//! The candidates are this server and those with which it has a session. The mesh of sessions reports each one that
//! begins or ends.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use dmux_overlay::mesh::Listener as SessionListener;
use dmux_wire::splitmix::finalise;

/// This server, and those with which it has a session.
#[derive(Debug)]
pub struct Placement {
    own: Ipv4Addr,
    servers: BTreeSet<Ipv4Addr>,
    /// Changes with the servers. A host that sees another epoch inserts all its triggers again.
    pub epoch: u32,
    /// A locator of which this server is the first server. Its hosts make identifiers with it, so that their packets
    /// need no hop to another server.
    pub locator: u32,
}

impl Placement {
    /// `epoch` must be random, so that it differs from that of other servers and from that before a restart.
    pub fn new(own: Ipv4Addr, epoch: u32) -> Self {
        Self { own, servers: [own].into(), epoch, locator: 0 }
    }

    /// The server of a locator.
    pub fn first(&self, locator: u32) -> Ipv4Addr {
        self.best(locator, None).unwrap_or(self.own)
    }

    /// The server with the copies, which becomes the first one when that fails.
    pub fn second(&self, locator: u32) -> Option<Ipv4Addr> {
        self.best(locator, Some(self.first(locator)))
    }

    /// The server with the highest hash for a locator.
    fn best(&self, locator: u32, except: Option<Ipv4Addr>) -> Option<Ipv4Addr> {
        let servers = self.servers.iter().copied().filter(|server| Some(*server) != except);
        servers.max_by_key(|server| finalise(u64::from(locator) << u32::BITS | u64::from(server.to_bits())))
    }
}

impl SessionListener for Placement {
    type Update = ();

    /// The share of a lost server passes to the remaining ones, even if only this one remains.
    fn can_serve_alone(&self) -> bool {
        true
    }

    fn changed(&mut self, server: Ipv4Addr, is_established: bool) {
        if is_established {
            self.servers.insert(server);
        } else {
            self.servers.remove(&server);
        }
        self.epoch = self.epoch.wrapping_add(1);
        // The old locator is kept if possible, because hosts have private triggers with it. Otherwise the search is
        // short: among n servers, one locator in n is this one's.
        self.locator = (self.locator..=u32::MAX).find(|locator| self.first(*locator) == self.own).unwrap_or(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_have_equal_shares_and_the_second_takes_over() {
        let server = |n| Ipv4Addr::new(10, 0, 0, n);
        let mut placement = Placement::new(server(0), 0);
        (1..10).for_each(|n| placement.changed(server(n), true));
        assert_eq!(placement.first(placement.locator), server(0));
        let before: Vec<_> = (0..10_000).map(|locator| (placement.first(locator), placement.second(locator))).collect();
        for n in 0..10 {
            assert!(before.iter().filter(|(first, _)| *first == server(n)).count().abs_diff(1000) < 100);
        }
        placement.changed(server(3), false);
        for (locator, (first, second)) in (0..).zip(before) {
            assert_eq!(Some(placement.first(locator)), if first == server(3) { second } else { Some(first) });
        }
    }
}

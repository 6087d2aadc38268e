//! Which process has the tunnel of a key, when two machines use that key, as after cloning a disk. Pure.
//!
//! Agents send *probes* through their tunnels at intervals. Each agent puts a random number into its probes, its
//! *instance*. A restart changes the instance for good. So an instance that returns after another one proves that two
//! agents run. The one that has returned is the older, and keeps the tunnel for as long as it sends probes.
//!
//! That agent is the tunnel's *holder*, the other one its *rival*, and the time in which both try is a *contest*. The
//! two are told apart by their *outer* addresses, from which their encrypted datagrams come.

use std::net::SocketAddr;
use std::time::Duration;

/// Silence after which the holder loses a contested tunnel. An idle machine sends a probe every ten seconds.
const HOLDER_SILENCE: Duration = Duration::from_secs(12);
/// Time after the rival's last handshake at which a contest ends. A locked-out agent tries every few seconds.
const CONTEST: Duration = Duration::from_secs(20);

/// The last probe of the agent that has the tunnel.
#[derive(Debug, Clone, Copy)]
struct Claim {
    instance: u64,
    outer: SocketAddr,
    heard: Duration,
}

/// The finding that a second agent, at the outer address `rival`, uses the key.
#[derive(Debug, Clone, Copy)]
struct Contest {
    rival: SocketAddr,
    until: Duration,
}

/// Which agent may use one tunnel. `tunnels` keeps one for each machine.
#[derive(Debug, Default)]
pub(super) struct Holder {
    present: Option<Claim>,
    /// The instance before the present one.
    former_instance: Option<u64>,
    contest: Option<Contest>,
}

impl Holder {
    /// Notes an authenticated probe from this outer address.
    pub fn on_probe(&mut self, now: Duration, instance: u64, outer: SocketAddr) {
        let before = self.present.replace(Claim { instance, outer, heard: now });
        let Some(before) = before else { return };
        if before.instance == instance {
            return;
        }

        if self.former_instance == Some(instance) {
            self.contest = Some(Contest { rival: before.outer, until: now + CONTEST });
        }
        self.former_instance = Some(before.instance);
    }

    /// Whether datagrams from this address may use the tunnel.
    pub fn admits(&self, now: Duration, from: SocketAddr) -> bool {
        let Some(holder) = self.present else { return true };
        self.rival(now).is_none() || from == holder.outer || now >= holder.heard + HOLDER_SILENCE
    }

    /// Notes a handshake that was not admitted, which prolongs the contest.
    pub fn on_refused_handshake(&mut self, now: Duration, from: SocketAddr) {
        self.contest = Some(Contest { rival: from, until: now + CONTEST });
    }

    /// The address of a second machine with the key.
    pub fn rival(&self, now: Duration) -> Option<SocketAddr> {
        let contest = self.contest?;
        if now < contest.until { Some(contest.rival) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    const HOME: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 1);
    const OFFICE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)), 1);
    const START: Duration = Duration::ZERO;

    fn after(probes: &[(u64, SocketAddr)]) -> Holder {
        let mut holder = Holder::default();
        for &(instance, outer) in probes {
            holder.on_probe(START, instance, outer);
        }
        holder
    }

    #[test]
    fn neither_restarts_nor_moves_are_a_contest() {
        assert_eq!(after(&[(1, HOME), (2, OFFICE), (3, HOME)]).rival(START), None);
        assert_eq!(after(&[(1, HOME), (1, OFFICE), (1, HOME)]).rival(START), None);
    }

    #[test]
    fn the_older_of_two_agents_keeps_the_tunnel_until_it_is_silent() {
        let holder = after(&[(1, HOME), (2, OFFICE), (1, HOME)]);
        assert_eq!(holder.rival(START), Some(OFFICE));
        assert!(holder.admits(START, HOME));
        assert!(!holder.admits(START, OFFICE));
        assert!(holder.admits(HOLDER_SILENCE, OFFICE));
    }

    #[test]
    fn a_contest_lasts_as_long_as_the_rival_tries() {
        let mut holder = after(&[(1, HOME), (2, OFFICE), (1, HOME)]);
        holder.on_refused_handshake(CONTEST / 2, OFFICE);
        assert_eq!(holder.rival(CONTEST), Some(OFFICE));
        assert_eq!(holder.rival(CONTEST * 2), None);
    }
}

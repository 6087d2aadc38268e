//! The probes of the sites inside their tunnels, and the nearest one. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::{Ipv4, splitmix};

use super::map::Map;
use crate::nearest::{Probes, choose};

/// The IP protocol of probes, one for experiments (RFC 3692).
pub(super) const PROBE: u8 = 253;
/// The flags of a probe. The time of its request, and the digest of its sender's sites, follow them.
const ANSWER: u8 = 1;
const FORWARDS: u8 = 2;
const UNDRAINED: u8 = 4;
const CONTROLLED: u8 = 8;
/// Interval between notices to machines that their list of sites is outdated, and their number, because some are lost.
const NOTICE_EVERY: Duration = Duration::from_millis(500);
const NOTICES: u8 = 3;

#[derive(Debug, Default)]
pub(super) struct Sites {
    /// By the inner addresses of their machines, with the flags of their last answers.
    others: BTreeMap<Ipv4Addr, (Probes, u8)>,
    own_flags: u8,
    /// The nearest for clients, and the nearest that also takes registrations.
    pub nearest: Option<Ipv4Addr>,
    pub registrar: Option<Ipv4Addr>,
    /// A site knows other sites than this machine.
    pub is_outdated: bool,
    digest: [u8; 8],
    notices_left: u8,
    next_notice: Duration,
}

fn digest(map: &Map) -> [u8; 8] {
    map.sites
        .iter()
        .fold(0, |sum, site| {
            splitmix::finalise(sum ^ u64::from(site.machine.to_bits()) << 32 ^ u64::from(site.gateway.to_bits()))
        })
        .to_be_bytes()
}

fn probe(map: &Map, to: Ipv4Addr, flags: u8, sent_us: [u8; 8]) -> Option<Vec<u8>> {
    Ipv4::new(map.own, to, PROBE).packet(&[&[flags][..], &sent_us, &digest(map)].concat()).ok()
}

impl Sites {
    pub fn set_map(&mut self, map: &Map) {
        let others = map.sites.iter().map(|site| site.machine).filter(|machine| *machine != map.own);
        self.others = others.map(|machine| (machine, self.others.remove(&machine).unwrap_or_default())).collect();
        self.is_outdated = false;
        if std::mem::replace(&mut self.digest, digest(map)) != self.digest && map.site(map.own).is_some() {
            self.notices_left = NOTICES;
        }
    }

    /// A site's probes to all machines after a change of the sites. An idle machine would learn of it only at its own
    /// next probe, and be lost if the only site that it knows dies before that.
    pub fn notices(&mut self, now: Duration, map: &Map) -> Vec<(Ipv4Addr, Vec<u8>)> {
        if self.notices_left == 0 || now < self.next_notice {
            return Vec::new();
        }
        self.notices_left -= 1;
        self.next_notice = now + NOTICE_EVERY;

        let machines = map.peers.keys().filter(|machine| map.site(**machine).is_none());
        machines.filter_map(|machine| Some((*machine, probe(map, *machine, self.own_flags, [0; 8])?))).collect()
    }

    pub fn on_traffic(&mut self, machine: Ipv4Addr) {
        self.others.entry(machine).and_modify(|(probes, _)| probes.is_used = true);
    }

    pub fn answers(&self, now: Duration, machine: Ipv4Addr) -> bool {
        self.others.get(&machine).is_some_and(|(probes, _)| probes.distance(now).is_some())
    }

    /// Whether this site takes clients.
    pub fn is_serving(&self) -> bool {
        self.own_flags | CONTROLLED == FORWARDS | UNDRAINED | CONTROLLED
    }

    pub fn due(&self) -> Option<Duration> {
        self.others.values().map(|(probes, _)| probes.due()).min()
    }

    /// Handles a probe's payload. Returns the answer.
    pub fn on_probe(&mut self, now: Duration, map: &Map, from: Ipv4Addr, payload: &[u8]) -> Option<Vec<u8>> {
        let (&flags, rest) = payload.split_first()?;
        let (&sent_us, theirs) = rest.split_first_chunk()?;
        if flags & CONTROLLED != 0 && self.others.contains_key(&from) {
            self.is_outdated = !theirs.starts_with(&self.digest);
        }
        if flags & ANSWER == 0 {
            return probe(map, from, ANSWER | self.own_flags, sent_us);
        }

        let (probes, known) = self.others.get_mut(&from)?;
        probes.on_answer(now.saturating_sub(Duration::from_micros(u64::from_be_bytes(sent_us))));
        *known = flags;
        // A site that has just started soon answers otherwise.
        probes.is_used |= flags & FORWARDS == 0;
        None
    }

    /// Chooses the nearest, and returns the probes to send. `forwards`: this site's switch answers.
    pub fn tick(&mut self, now: Duration, map: &Map, forwards: bool) -> Vec<(Ipv4Addr, Vec<u8>)> {
        let facts = [
            (FORWARDS, forwards),
            (UNDRAINED, map.site(map.own).is_some_and(|own| !own.is_drained)),
            (CONTROLLED, map.has_controller),
        ];
        self.own_flags = facts.iter().filter(|(_, holds)| *holds).map(|(flag, _)| flag).sum();

        let best = |present, needed: u8| {
            let others = self
                .others
                .iter()
                .filter_map(|(machine, (probes, flags))| Some(((*machine, probes.distance(now)?), *flags)));
            let own = (self.own_flags & needed == needed).then_some(map.own);
            own.or_else(|| {
                choose(present, others.filter(|(_, flags)| flags & needed == needed).map(|(candidate, _)| candidate))
            })
        };
        self.nearest =
            best(self.nearest, FORWARDS | UNDRAINED).or_else(|| best(self.nearest, FORWARDS)).or(self.nearest);
        self.registrar = best(self.registrar, FORWARDS | UNDRAINED | CONTROLLED).or(self.nearest);

        let due = self.others.iter_mut().filter_map(|(machine, (probes, _))| probes.sends(now).then_some(*machine));
        due.filter_map(|machine| Some((machine, probe(map, machine, 0, (now.as_micros() as u64).to_be_bytes())?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Peer, Site};
    use super::*;

    const LAPTOP: u8 = 9;

    fn map(own: u8, sites: u8) -> Map {
        let address = |n| Ipv4Addr::new(198, 19, 0, n);
        let site = |n| Site {
            machine: address(n),
            outer: None,
            gateway: address(100 + n),
            has_one_address: true,
            is_drained: false,
        };
        let laptop = Peer { public_key: [0; 32], is_router: false, is_client: true, groups: Default::default() };
        Map {
            ipv6: None,
            own: address(own),
            prefix: "198.51.100.0/24".parse().unwrap(),
            service: Ipv4Addr::UNSPECIFIED,
            registration: Ipv4Addr::UNSPECIFIED,
            peers: [(address(LAPTOP), laptop)].into(),
            public_groups: Default::default(),
            local: None,
            sites: (1..=sites).map(site).collect(),
            switch_mac: dmux_wire::MacAddr::ZERO,
            has_controller: true,
        }
    }

    #[test]
    fn an_idle_machine_learns_of_a_new_site_without_a_probe_of_its_own() {
        let [mut site, mut laptop] = <[Sites; 2]>::default();
        laptop.set_map(&map(LAPTOP, 1));
        for count in 1..=2 {
            let known = map(1, count);
            let start = Duration::from_mins(count.into());
            site.set_map(&known);
            site.tick(start, &known, true);
            let notices: Vec<_> = (0..10).flat_map(|n| site.notices(start + NOTICE_EVERY * n, &known)).collect();
            assert_eq!(notices.len(), usize::from(NOTICES));

            laptop.on_probe(start, &map(LAPTOP, 1), known.own, Ipv4::parse(&notices[0].1).unwrap().payload);
            assert_eq!(laptop.is_outdated, count == 2);
        }
    }
}

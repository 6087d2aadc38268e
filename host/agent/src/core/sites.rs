//! Which *sites*, the gateways' machines, answer their probes, and which is the nearest. A site is named by its address
//! inside the tunnels.
//!
//! A *probe* is a request that the other agent answers at once, with its [`Health`]. The agent's core passes in the
//! received probes, and sends those that are due. From the round trips, this module chooses one site for this machine's
//! packets, and one for its registrations. A site that an operator has *drained* is chosen only if no other forwards.
//!
//! The *map* is this machine's list of the network's machines. Each probe has a *digest*, a hash of the sites in its
//! sender's map. While a site's digest differs, the map is *disputed*: it may be outdated.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_host_base::nearest::{Probes, choose};
use dmux_wire::splitmix;

use super::probe::{Health, Probe};
use crate::map::Map;

/// Interval between notices to machines that their list of sites is outdated, and their number, because some are lost.
const NOTICE_EVERY: Duration = Duration::from_millis(500);
const NOTICES: u8 = 3;

#[derive(Debug, Default)]
struct OtherSite {
    probes: Probes,
    health: Health,
    /// Its last probe had another list of sites than this machine's map.
    disagrees: bool,
}

impl OtherSite {
    fn answers(&self, now: Duration) -> bool {
        // The distance is the round trip, which a silent site does not have.
        self.probes.distance(now).is_some()
    }
}

/// The sites, as this machine sees them.
#[derive(Debug, Default)]
pub(super) struct Sites {
    others: BTreeMap<Ipv4Addr, OtherSite>,
    /// What this machine can do as a site.
    pub own_health: Health,
    /// The site for clients. It stays while no site answers.
    pub nearest: Option<Ipv4Addr>,
    /// The nearest site that also takes registrations.
    pub registration_site: Option<Ipv4Addr>,
    /// The digest of this machine's map.
    digest: u64,
    /// The rounds of probes by which this site still tells all machines of a new list.
    notices_left: u8,
    next_notice: Duration,
}

fn digest(map: &Map) -> u64 {
    let mut digest = 0;
    for site in &map.sites {
        let addresses = u64::from(site.machine.to_bits()) << 32 | u64::from(site.gateway.to_bits());
        digest = splitmix::finalise(digest ^ addresses);
    }
    digest
}

impl Sites {
    /// Takes the sites of a new map.
    pub fn set_map(&mut self, map: &Map) {
        self.others.retain(|machine, _| map.is_site(*machine));
        for site in map.sites.iter().filter(|site| site.machine != map.own) {
            self.others.entry(site.machine).or_default();
        }

        if self.digest == digest(map) {
            return;
        }
        self.digest = digest(map);
        for site in self.others.values_mut() {
            site.disagrees = false;
        }
        if map.is_site(map.own) {
            self.notices_left = NOTICES;
        }
    }

    /// Whether any site that answers has another list of sites. The agreement of one site does not outweigh that,
    /// because a site that has been removed from the network would always agree with the old map.
    pub fn is_map_disputed(&self, now: Duration) -> bool {
        self.others.values().any(|site| site.disagrees && site.answers(now))
    }

    /// Makes the probes of a site frequent, so that its failure is noticed soon.
    pub fn probe_often(&mut self, machine: Ipv4Addr) {
        if let Some(site) = self.others.get_mut(&machine) {
            site.probes.is_used = true;
        }
    }

    /// Notes a packet from a machine, which shows that it lives while its probes wait in a queue.
    pub fn on_packet(&mut self, now: Duration, machine: Ipv4Addr) {
        if let Some(site) = self.others.get_mut(&machine) {
            site.probes.on_packet(now);
        }
    }

    /// Notes that the caller, who wanted to run at `due`, runs only now. That delay does not count as silence of the
    /// sites.
    pub fn excuse_own_delay(&mut self, now: Duration, due: Duration) {
        self.others.values_mut().for_each(|site| site.probes.woke(now, due));
    }

    /// Whether a machine is another site that answers its probes.
    pub fn answers(&self, now: Duration, machine: Ipv4Addr) -> bool {
        self.others.get(&machine).is_some_and(|site| site.answers(now))
    }

    /// The other sites that do not answer their probes.
    pub fn silent(&self, now: Duration) -> Vec<Ipv4Addr> {
        self.others.iter().filter(|(_, site)| !site.answers(now)).map(|(machine, _)| *machine).collect()
    }

    pub fn next_probe_at(&self) -> Option<Duration> {
        self.others.values().map(|site| site.probes.due()).min()
    }

    /// Takes a received probe. Returns the answer if it is a request.
    pub fn on_probe(&mut self, now: Duration, from: Ipv4Addr, probe: Probe) -> Option<Probe> {
        // The map of a site without its controller may be the outdated one.
        if let Some(site) = self.others.get_mut(&from)
            && probe.health.has_controller
        {
            site.disagrees = probe.digest != self.digest;
        }
        if !probe.is_answer {
            return Some(Probe { is_answer: true, health: self.own_health, digest: self.digest, test: None, ..probe });
        }

        if let Some(site) = self.others.get_mut(&from) {
            site.probes.on_answer(now, now.saturating_sub(probe.requested_at));
            site.health = probe.health;
            // A site that has just started will soon forward, so it is probed often.
            if !probe.health.forwards {
                site.probes.is_used = true;
            }
        }
        None
    }

    /// Updates `own_health`, `nearest` and `registration_site`.
    pub fn choose_nearest(&mut self, now: Duration, map: &Map, own_switch_answers: bool) {
        let is_undrained = map.site(map.own).is_some_and(|own| !own.is_drained);
        self.own_health = Health { forwards: own_switch_answers, is_undrained, has_controller: map.has_controller };

        // A drained site is better than none.
        let undrained = self.best(now, map, self.nearest, Health::takes_clients);
        let any = self.best(now, map, self.nearest, |health| health.forwards);
        self.nearest = undrained.or(any).or(self.nearest);
        self.registration_site =
            self.best(now, map, self.registration_site, Health::takes_registrations).or(self.nearest);
    }

    /// The nearest site whose health `fits`. This machine comes first, and the `present` choice stays unless it is
    /// clearly farther.
    fn best(&self, now: Duration, map: &Map, present: Option<Ipv4Addr>, fits: fn(Health) -> bool) -> Option<Ipv4Addr> {
        if fits(self.own_health) {
            return Some(map.own);
        }
        let fitting = self.others.iter().filter(|(_, site)| fits(site.health));
        choose(present, fitting.filter_map(|(machine, site)| Some((*machine, site.probes.distance(now)?))))
    }

    /// A plain probe to send now.
    pub fn request(&self, now: Duration) -> Probe {
        Probe { requested_at: now, digest: self.digest, ..Probe::default() }
    }

    /// The probes that are due, each with its receiver. They then count as sent.
    pub fn take_due_requests(&mut self, now: Duration, map: &Map) -> Vec<(Ipv4Addr, Probe)> {
        let request = self.request(now);
        let mut due = Vec::new();
        for (machine, site) in &mut self.others {
            if site.probes.sends(now) {
                due.push((*machine, request));
            }
        }

        // After a change of the sites, a site probes all machines. An idle machine would learn of the change only at
        // its own next probe, and be lost if the only site that it knows dies before that.
        if self.notices_left > 0 && now >= self.next_notice {
            self.notices_left -= 1;
            self.next_notice = now + NOTICE_EVERY;
            for machine in map.peers.keys().filter(|machine| !map.is_site(**machine)) {
                due.push((*machine, Probe { health: self.own_health, ..request }));
            }
        }
        due
    }
}

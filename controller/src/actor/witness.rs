//! Collects the [`Evidence`] for `dmux status`: for each part of the clients' path, the last [`Sign`] that it works.
//!
//! Most subsystems note for their own purposes when something has answered, so this module only asks them. [`Witness`]
//! keeps the few times that no subsystem needs. Nothing here sends a frame or changes the plan.
//!
//! The parts are the switch's port to the controller, the next hops, the paths and tunnels to other gateways, the
//! protocol routers, the members (backend servers) of anycast groups, and the ports of access LANs. The actor calls
//! `evidence` whenever `dmux status` asks.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_tables::PortId;

use super::Actor;
use super::evidence::{Evidence, Sign, TunnelEvidence};
use super::groups::tunnel_checks;
use super::routers::checks::routers_of;
use crate::internal::NextHopContact;
use crate::internal::model::{GroupAddress, RegistrationKey};
use crate::internal::path_checks::tunnels::{Delivery, Encapsulation, Tunnel};

/// Time in which a programmed switch returns some frame. A flooded BMv2 holds them for seconds.
const FIRST_FRAME_WITHIN: Duration = Duration::from_secs(10);
/// Maximum number of groups that are searched for one whose clients take a failing tunnel. The search is limited
/// because it repeats the planner's choice of gateways for each group.
const MAX_SEARCHED_GROUPS: usize = 200;
/// Time for which a sign counts for a router of an earlier release, which answers its clients but no checks.
const CLIENT_COUNTS_FOR: Duration = Duration::from_secs(20);

/// The times that no subsystem keeps.
#[derive(Debug, Default)]
pub(super) struct Witness {
    /// `None` while the switch lacks its entries, so that it need not return frames.
    programmed_since: Option<Duration>,
    test_frame_at: Option<Duration>,
    endpoint_at: BTreeMap<u16, Duration>,
}

impl Witness {
    /// Called after each run of the actor. Signs count only since the switch has had its entries.
    pub fn follow_switch(&mut self, now: Duration, is_programmed: bool) {
        if is_programmed {
            self.programmed_since.get_or_insert(now);
        } else {
            // The next session may be with another switch.
            *self = Self::default();
        }
    }

    /// Notes a frame that the controller has sent through the switch to itself.
    pub fn on_test_frame(&mut self, now: Duration) {
        self.test_frame_at = Some(now);
    }

    /// Notes a message of an endpoint on an access LAN.
    pub fn on_endpoint(&mut self, now: Duration, port: PortId) {
        self.endpoint_at.insert(port.get(), now);
    }
}

/// The sign of something that last happened at `at`, or has not happened yet.
fn seen(what: &'static str, at: Option<Duration>, now: Duration) -> Sign {
    at.map_or(Sign::Awaited, |at| Sign::Seen { what, age: now.saturating_sub(at) })
}

/// The signs of next hops, by name.
fn of_next_hops<'a>(
    what: &'static str,
    contacts: impl Iterator<Item = (&'a str, NextHopContact)>,
    now: Duration,
) -> BTreeMap<String, Sign> {
    let sign = |contact| match contact {
        NextHopContact::AnsweredAt(at) => seen(what, Some(at), now),
        NextHopContact::Awaited => Sign::Awaited,
        NextHopContact::Absent => Sign::Missing,
    };
    contacts.map(|(name, contact)| (name.to_owned(), sign(contact))).collect()
}

/// Adds the sign of one more way to a group's members. One working way is enough.
fn add_sign(signs: &mut BTreeMap<GroupAddress, Sign>, group: GroupAddress, sign: Sign) {
    let known = signs.entry(group).or_default();
    *known = known.or(sign);
}

impl Actor {
    /// The signs of all parts.
    pub(super) fn evidence(&self, now: Duration) -> Evidence {
        let ipv6_contacts = self.next_hops.ipv6.iter().flat_map(|hops| hops.contacts());
        let mut evidence = Evidence {
            next_hops: of_next_hops("it has answered ARP", self.next_hops.contacts(), now),
            ipv6_next_hops: of_next_hops("it has answered a neighbour solicitation", ipv6_contacts, now),
            tunnels: self.tunnel_evidence(now),
            endpoint_faults: self.attachment.watch.faults(),
            ..Evidence::default()
        };

        for (gateway, at) in self.probing.prober.last_replies() {
            evidence.paths.insert(gateway, seen("its switch has answered a probe", at, now));
        }
        for (port, at) in &self.witness.endpoint_at {
            evidence.lan_ports.insert(*port, seen("an endpoint has sent a message", Some(*at), now));
        }
        for (destination, chosen) in self.cx.planner.selection().iter() {
            let signs = routers_of(chosen).into_iter().map(|router| self.router_sign(&router, now));
            evidence.protocols.insert(destination, signs.fold(Sign::Awaited, Sign::or));
        }
        evidence.groups = self.group_signs(&evidence.tunnels, now);
        evidence.cpu_port = self.cpu_port_sign(&evidence, now);
        evidence
    }

    /// Whether frames pass between the switch and this controller.
    fn cpu_port_sign(&self, evidence: &Evidence, now: Duration) -> Sign {
        let Some(since) = self.witness.programmed_since else { return Sign::Awaited };
        if self.witness.test_frame_at.is_some() {
            return seen("a test frame has come back", self.witness.test_frame_at, now);
        }

        let programmed_for = now.saturating_sub(since);
        // The programs of the first releases return no test frames. Any other answer has passed the port both ways,
        // too.
        for sign in evidence.next_hops.values().chain(evidence.paths.values()) {
            if let Sign::Seen { age, .. } = *sign
                && age <= programmed_for
            {
                return Sign::Seen { what: "a neighbour's answer has come back", age };
            }
        }
        if programmed_for >= FIRST_FRAME_WITHIN { Sign::Missing } else { Sign::Awaited }
    }

    /// The latest of the three ways in which a router shows that it lives.
    fn router_sign(&self, router: &RegistrationKey, now: Duration) -> Sign {
        let checks = &self.router_checks;
        let sign = seen("a router has answered its clients or a check", checks.series.seen_at(router), now)
            .or(seen("a router has answered a check", checks.rounds.answered_at(router), now))
            .or(seen("a router has sent a keepalive", self.registration.registrar.last_heard(router), now));
        let is_recent = matches!(sign, Sign::Seen { age, .. } if age <= CLIENT_COUNTS_FOR);
        // For a router that answers no checks, its own gateway vouches. That does not prove the path from here.
        if checks.rounds.is_vouched(router) && !is_recent {
            return Sign::Unobtainable("the paths to routers of releases that answer no checks");
        }
        sign
    }

    /// The sign of each tunnel to another gateway. A failing one also gets a group that suffers from it, as an example.
    fn tunnel_evidence(&self, now: Duration) -> BTreeMap<Tunnel, TunnelEvidence> {
        let deliveries: BTreeMap<_, _> = self.count_exchange.through_gateways.tunnels.deliveries(now).collect();
        let checkable = tunnel_checks::checkable(&self.cx);
        let mut tunnels = BTreeMap::new();
        let mut searches_left = MAX_SEARCHED_GROUPS;
        self.cx.known_state.read(|model| {
            for (tunnel, group) in tunnel_checks::uses(&self.cx, model) {
                let sign = match deliveries.get(&tunnel) {
                    Some(Delivery::AnsweredAt(at)) => seen("a check has passed it", Some(*at), now),
                    Some(Delivery::Failing) => Sign::Missing,
                    _ if checkable.contains_key(&tunnel) => Sign::Awaited,
                    _ => Sign::Unobtainable("some tunnels between gateways"),
                };

                let known = tunnels.entry(tunnel).or_insert(TunnelEvidence { sign, affects: None });
                let lacks_example = sign == Sign::Missing && known.affects.is_none();
                if lacks_example && searches_left > 0 {
                    searches_left -= 1;
                    if self.cx.planner.serving(model, group).contains(&tunnel.to) {
                        known.affects = Some(group);
                    }
                }
            }
        });
        tunnels
    }

    /// The latest sign of any member of each group, here or behind a tunnel.
    fn group_signs(&self, tunnels: &BTreeMap<Tunnel, TunnelEvidence>, now: Duration) -> BTreeMap<GroupAddress, Sign> {
        let mut signs = BTreeMap::new();
        let mut add = |group, sign| add_sign(&mut signs, group, sign);

        let checks = &self.groups.checks;
        let here = &self.cx.planner.local().members;
        for (&group, members) in here.iter() {
            for &member in members.keys() {
                if checks.is_checked(group, member) {
                    add(group, seen("a member has answered a check", checks.seen_at(group, member), now));
                } else {
                    add(group, Sign::Unobtainable("the paths to members that take no checks"));
                }
            }
        }

        let gateways_by_group = self.cx.planner.proxies_by_group();
        for (group, to) in gateways_by_group {
            // While a member here renews its lease, the other gateway is only a backup, and its signs do not count.
            if here.get(&group).is_some_and(|shares| shares.values().any(|share| !share.silent)) {
                continue;
            }
            let answered_at = self.count_exchange.through_gateways.checks.seen_at(&(group, to));
            add(group, seen("a member at another gateway has answered a check", answered_at, now));

            // A working tunnel is enough, because the other gateway's own status covers the rest of the way.
            for carries in [Encapsulation::Ipv4, Encapsulation::Ipv6] {
                match tunnels.get(&Tunnel { to, carries }).map(|tunnel| tunnel.sign) {
                    Some(Sign::Seen { age, .. }) => {
                        add(group, Sign::Seen { what: "a check has passed the tunnel to its members' gateway", age });
                    }
                    Some(sign) => add(group, sign),
                    None => {}
                }
            }
        }
        signs
    }
}

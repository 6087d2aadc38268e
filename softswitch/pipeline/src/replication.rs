//! The packet replication engine (P4Runtime 1.4 §9.5): multicast groups and clone sessions. The control plane writes
//! them, and a packet that is multicast or cloned gets a copy for each *replica*, which names an egress port. A *clone
//! session* is such a list of replicas, too, for P4's `clone`.
//!
//! Packets look up a group or session without a lock. A write replaces a group or session atomically.
//!
//! A replica may have backups ([`Choice`]). Packets see only the one that is active. So the groups and sessions with
//! backups are also kept as they were written, and are made anew whenever a port goes up or down.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;

use crate::link_states::LinkStates;

/// Maximum replicas of one group or session.
pub const MAX_REPLICAS: usize = 4096;
/// A packet asks for a clone by storing the session's id together with this bit. The bit is needed because a stored 0
/// means no request, and 0 is a valid session.
pub(crate) const CLONE_REQUESTED: u64 = 1 << 15;
/// The largest clone session id in BMv2.
pub const MAX_SESSION: u16 = (1 << 15) - 1;

/// Number of ids in a page.
const PAGE: usize = 256;

/// One copy: its egress port, and the `egress_rid` that distinguishes it from other copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The egress port.
    pub port: u16,
    /// The replica's `egress_rid`.
    pub instance: u16,
}

/// A replica with backups for when its port is down (P4Runtime 1.5 §9.5.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The preferred replica.
    pub first: Replica,
    /// The backup replicas, in order of preference.
    pub backups: Vec<Replica>,
}

impl From<Replica> for Choice {
    fn from(first: Replica) -> Self {
        Self { first, backups: Vec::new() }
    }
}

impl Choice {
    /// The first replica with a port that is up. If none is, the preferred one, which is then dropped at its port, as a
    /// replica without backups is.
    fn active_replica(&self, ports: &LinkStates) -> Replica {
        let mut all = std::iter::once(&self.first).chain(&self.backups);
        *all.find(|replica| ports.is_up(replica.port)).unwrap_or(&self.first)
    }
}

/// The replicas of a clone session and their properties.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CloneSession {
    /// The replicas, in the order in which copies are made.
    pub replicas: Vec<Replica>,
    /// Priority of the copies in egress queues, unless it is 0.
    pub class_of_service: u16,
    /// Maximum length of the copies: longer ones are truncated.
    pub max_bytes: Option<usize>,
}

type Page<T> = Box<[ArcSwapOption<T>]>;

/// A map from 16-bit ids to values, which is read without a lock. It is an array in pages, of which only those in use
/// are allocated.
struct Paged<T>(Box<[OnceLock<Page<T>>]>);

impl<T> Paged<T> {
    fn new() -> Self {
        Self((0..=usize::from(u16::MAX) / PAGE).map(|_| OnceLock::new()).collect())
    }

    fn get(&self, id: u16) -> Option<Arc<T>> {
        let page = self.0.get(usize::from(id) / PAGE)?.get()?;
        page.get(usize::from(id) % PAGE)?.load_full()
    }

    fn set(&self, id: u16, value: Option<Arc<T>>) {
        let Some(page) = self.0.get(usize::from(id) / PAGE) else { return };
        let page = page.get_or_init(|| (0..PAGE).map(|_| ArcSwapOption::empty()).collect());
        if let Some(cell) = page.get(usize::from(id) % PAGE) {
            cell.store(value);
        }
    }
}

/// Groups and sessions with backups, which depend on the state of ports.
#[derive(Default)]
struct PortDependents {
    ports: LinkStates,
    groups: BTreeMap<u16, Vec<Choice>>,
    sessions: BTreeMap<u16, (CloneSession, Vec<Choice>)>,
}

/// The groups and sessions of one data plane.
pub struct Replication {
    groups: Paged<Vec<Replica>>,
    sessions: Paged<CloneSession>,
    /// Held while groups or sessions are changed.
    port_dependents: Mutex<PortDependents>,
}

fn has_backups(choices: &[Choice]) -> bool {
    choices.iter().any(|choice| !choice.backups.is_empty())
}

fn active_replicas(choices: &[Choice], ports: &LinkStates) -> Vec<Replica> {
    choices.iter().map(|choice| choice.active_replica(ports)).collect()
}

/// A session as packets see it.
fn active_session(session: &CloneSession, choices: &[Choice], ports: &LinkStates) -> Arc<CloneSession> {
    Arc::new(CloneSession { replicas: active_replicas(choices, ports), ..*session })
}

impl Replication {
    /// No groups and no sessions.
    pub(crate) fn new() -> Self {
        Self { groups: Paged::new(), sessions: Paged::new(), port_dependents: Mutex::default() }
    }

    /// Sets the replicas of a multicast group, in the order in which copies are made, or removes the group.
    pub fn set_group(&self, id: u16, replicas: Option<Vec<Replica>>) {
        self.choose_group(id, replicas.map(|all| all.into_iter().map(Choice::from).collect()));
    }

    /// As [`set_group`](Self::set_group), with backup replicas.
    pub fn choose_group(&self, id: u16, choices: Option<Vec<Choice>>) {
        let mut dependents = self.port_dependents.lock();
        dependents.groups.remove(&id);
        let Some(choices) = choices else {
            self.groups.set(id, None);
            return;
        };

        self.groups.set(id, Some(Arc::new(active_replicas(&choices, &dependents.ports))));
        if has_backups(&choices) {
            dependents.groups.insert(id, choices);
        }
    }

    /// Sets or removes a clone session. Session numbers of the program are taken modulo 2¹⁵, as in BMv2.
    pub fn set_session(&self, id: u16, session: Option<CloneSession>) {
        let chosen = session.map(|session| {
            let choices = session.replicas.iter().copied().map(Choice::from).collect();
            (session, choices)
        });
        self.choose_session(id, chosen);
    }

    /// As [`set_session`](Self::set_session), with backup replicas: `choices` replace the session's own replicas.
    pub fn choose_session(&self, id: u16, session: Option<(CloneSession, Vec<Choice>)>) {
        let id = id & MAX_SESSION;
        let mut dependents = self.port_dependents.lock();
        dependents.sessions.remove(&id);
        let Some((session, choices)) = session else {
            self.sessions.set(id, None);
            return;
        };

        self.sessions.set(id, Some(active_session(&session, &choices, &dependents.ports)));
        if has_backups(&choices) {
            dependents.sessions.insert(id, (session, choices));
        }
    }

    /// The existing ports, and whether each is up; empty until ports are reported.
    pub(crate) fn ports(&self) -> BTreeMap<u16, bool> {
        self.port_dependents.lock().ports.all()
    }

    /// Updates the ports' state, and with it the active replicas.
    pub(crate) fn set_ports(&self, ports: LinkStates) {
        let mut dependents = self.port_dependents.lock();
        dependents.ports = ports;

        for (id, choices) in &dependents.groups {
            self.groups.set(*id, Some(Arc::new(active_replicas(choices, &dependents.ports))));
        }
        for (id, (session, choices)) in &dependents.sessions {
            self.sessions.set(*id, Some(active_session(session, choices, &dependents.ports)));
        }
    }

    /// The replicas of a multicast group.
    #[must_use]
    pub fn group(&self, id: u16) -> Option<Arc<Vec<Replica>>> {
        self.groups.get(id)
    }

    /// A clone session.
    #[must_use]
    pub fn session(&self, id: u16) -> Option<Arc<CloneSession>> {
        self.sessions.get(id & MAX_SESSION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_id_can_be_set_and_removed() {
        let all = Replication::new();
        for id in [0, 1, 255, 256, 0x7fff, 0x8000, 0xffff] {
            assert_eq!(all.group(id), None);
            let replica = Replica { port: id & 511, instance: id };
            all.set_group(id, Some(vec![replica]));
            assert_eq!(all.group(id).unwrap()[..], [replica]);
            all.set_group(id, None);
            assert_eq!(all.group(id), None);
        }
    }

    #[test]
    fn a_backup_replaces_a_replica_while_its_port_is_down() {
        let all = Replication::new();
        let replica = |port| Replica { port, instance: port + 100 };
        let choices = vec![
            Choice { first: replica(1), backups: vec![replica(2), replica(3)] },
            Choice::from(replica(4)),
            Choice { first: replica(5), backups: vec![replica(9)] },
        ];
        all.choose_group(7, Some(choices.clone()));
        all.choose_session(8, Some((CloneSession { class_of_service: 3, ..CloneSession::default() }, choices)));
        let ports =
            |down: &[u16]| LinkStates::from((1..=5).map(|p| (p, !down.contains(&p))).collect::<BTreeMap<_, _>>());
        // Until ports are reported, all are up. Port 9 does not exist.
        for (down, made) in [
            (None, [1, 4, 5]),
            (Some(&[][..]), [1, 4, 5]),
            (Some(&[1]), [2, 4, 5]),
            (Some(&[1, 2]), [3, 4, 5]),
            (Some(&[1, 3]), [2, 4, 5]),
            // The preferred replica is used if no other port is up.
            (Some(&[1, 2, 3, 4, 5]), [1, 4, 5]),
            (Some(&[2, 3]), [1, 4, 5]),
        ] {
            if let Some(down) = down {
                all.set_ports(ports(down));
            }
            assert_eq!(all.group(7).unwrap()[..], made.map(replica), "{down:?}");
            let session = all.session(8).unwrap();
            assert_eq!((&session.replicas[..], session.class_of_service), (&made.map(replica)[..], 3), "{down:?}");
        }
        // A removed session, or a group without its former backups, does not reappear when a port comes up.
        all.set_ports(ports(&[1]));
        all.set_group(7, Some(vec![replica(1)]));
        all.set_session(8, None);
        all.set_ports(ports(&[]));
        all.set_ports(ports(&[1]));
        assert_eq!(all.group(7).unwrap()[..], [replica(1)]);
        assert_eq!(all.session(8), None);
    }

    #[test]
    fn a_session_has_fifteen_bits() {
        let all = Replication::new();
        all.set_session(5, Some(CloneSession { class_of_service: 3, ..CloneSession::default() }));
        assert_eq!(all.session(5).unwrap().class_of_service, 3);
        assert_eq!(all.session(0x8005), all.session(5));
        assert_eq!(all.session(6), None);
    }
}

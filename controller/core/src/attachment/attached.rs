//! The attached endpoints: limited in number, and removed when idle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::{Endpoint, Fingerprint};

/// Maximum number of attached endpoints. Half of the switch's table size, because endpoints that have metalinks and are
/// not attached have entries, too.
pub const MAX_ATTACHED: usize = 8_192;
/// Maximum number of attached endpoints at one port. Further ones are refused, and none is evicted.
pub const MAX_ATTACHED_PER_PORT: usize = 2_048;
/// Silence after which an endpoint without metalinks is detached.
pub const IDLE: Duration = Duration::from_secs(300);

/// The identity from an endpoint's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EndpointIdentity {
    /// The certificate's subject.
    pub(super) name: String,
    pub(super) keys: Vec<Fingerprint>,
    /// Seconds since the Unix epoch.
    pub(super) not_after: u64,
    pub(super) warn_from: u64,
    pub(super) authority: Fingerprint,
}

#[derive(Debug)]
struct AttachedEndpoint {
    until: Duration,
    proof: Option<EndpointIdentity>,
}

/// The attached endpoints.
#[derive(Debug, Default)]
pub(super) struct AttachedEndpoints {
    members: BTreeMap<Endpoint, AttachedEndpoint>,
    by_end: BTreeSet<(Duration, Endpoint)>,
    at_port: BTreeMap<u16, usize>,
    /// Attached (true) and detached (false) endpoints since the last [`Self::take_changes`].
    changes: BTreeMap<Endpoint, bool>,
}

impl AttachedEndpoints {
    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether the endpoint may attach. Always true if it is attached.
    pub(super) fn has_room(&self, endpoint: Endpoint) -> bool {
        let at_port = self.at_port.get(&endpoint.port).copied().unwrap_or(0);
        self.members.contains_key(&endpoint) || (self.members.len() < MAX_ATTACHED && at_port < MAX_ATTACHED_PER_PORT)
    }

    /// Attaches the endpoint. The caller must have checked that there is room.
    pub(super) fn add(&mut self, now: Duration, endpoint: Endpoint, proof: Option<EndpointIdentity>) {
        let until = now + IDLE;
        match self.members.insert(endpoint, AttachedEndpoint { until, proof }) {
            Some(old) => {
                self.by_end.remove(&(old.until, endpoint));
            }
            None => {
                *self.at_port.entry(endpoint.port).or_default() += 1;
                self.changed(endpoint, true);
            }
        }
        self.by_end.insert((until, endpoint));
    }

    /// Restarts the idle time after a message. Returns the identity from the endpoint's certificate, if any; the outer
    /// `None` if it is not attached.
    pub(super) fn restart_idle_time(
        &mut self,
        now: Duration,
        endpoint: &Endpoint,
    ) -> Option<Option<&EndpointIdentity>> {
        let member = self.members.get_mut(endpoint)?;
        self.by_end.remove(&(member.until, *endpoint));
        member.until = now + IDLE;
        self.by_end.insert((member.until, *endpoint));
        Some(member.proof.as_ref())
    }

    /// The name in the endpoint's certificate, if it attached with one.
    pub(super) fn name(&self, endpoint: &Endpoint) -> Option<&str> {
        Some(&self.members.get(endpoint)?.proof.as_ref()?.name)
    }

    /// The key of the CA of that certificate.
    pub(super) fn authority(&self, endpoint: &Endpoint) -> Option<Fingerprint> {
        Some(self.members.get(endpoint)?.proof.as_ref()?.authority)
    }

    /// The keys of the certificates with which the endpoint attached.
    pub(super) fn keys(&self, endpoint: &Endpoint) -> &[Fingerprint] {
        let proof = self.members.get(endpoint).and_then(|member| member.proof.as_ref());
        proof.map_or(&[], |proof| &proof.keys)
    }

    pub(super) fn remove(&mut self, endpoint: &Endpoint) {
        let Some(old) = self.members.remove(endpoint) else { return };
        self.by_end.remove(&(old.until, *endpoint));
        if let Some(count) = self.at_port.get_mut(&endpoint.port) {
            *count -= 1;
            if *count == 0 {
                self.at_port.remove(&endpoint.port);
            }
        }
        self.changed(*endpoint, false);
    }

    pub(super) fn identities(&self) -> impl Iterator<Item = (Endpoint, &EndpointIdentity)> {
        self.members.iter().filter_map(|(endpoint, member)| Some((*endpoint, member.proof.as_ref()?)))
    }

    pub(super) fn remove_port(&mut self, port: u16) {
        let at_port: Vec<_> = self.members.keys().filter(|endpoint| endpoint.port == port).copied().collect();
        at_port.iter().for_each(|endpoint| self.remove(endpoint));
    }

    /// Detaches endpoints that were silent for [`IDLE`], except those that are `needed`.
    pub(super) fn expire(&mut self, now: Duration, needed: impl Fn(&Endpoint) -> bool) {
        while let Some(&(until, endpoint)) = self.by_end.first().filter(|(until, _)| *until <= now) {
            if !needed(&endpoint) {
                self.remove(&endpoint);
            } else if let Some(member) = self.members.get_mut(&endpoint) {
                self.by_end.remove(&(until, endpoint));
                member.until = now + IDLE;
                self.by_end.insert((member.until, endpoint));
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.by_end.first().map(|(until, _)| *until)
    }

    fn changed(&mut self, endpoint: Endpoint, is_there: bool) {
        // An opposite change that was not taken yet cancels this one.
        if self.changes.insert(endpoint, is_there) == Some(!is_there) {
            self.changes.remove(&endpoint);
        }
    }

    pub(super) fn take_changes(&mut self) -> BTreeMap<Endpoint, bool> {
        std::mem::take(&mut self.changes)
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::MacAddr;

    use super::*;

    fn endpoint(port: u16, n: u64) -> Endpoint {
        Endpoint { port, mac: MacAddr::from_u64(0x0200_0000_0000 + n) }
    }

    #[test]
    fn a_full_port_does_not_affect_other_ports() {
        let mut members = AttachedEndpoints::default();
        for n in 0..MAX_ATTACHED_PER_PORT as u64 {
            assert!(members.has_room(endpoint(3, n)));
            members.add(Duration::ZERO, endpoint(3, n), None);
        }
        assert!(!members.has_room(endpoint(3, 1 << 20)));
        assert!(members.has_room(endpoint(3, 0)), "who is there may attach again");
        assert!(members.has_room(endpoint(4, 0)));
        members.remove(&endpoint(3, 7));
        assert!(members.has_room(endpoint(3, 1 << 20)));
    }

    #[test]
    fn silent_endpoints_are_detached_unless_needed() {
        let mut members = AttachedEndpoints::default();
        let at = Duration::from_secs;
        for n in 0..3 {
            members.add(at(n), endpoint(3, n), None);
        }
        assert_eq!(members.take_changes().len(), 3);
        assert_eq!(members.restart_idle_time(at(100), &endpoint(3, 0)), Some(None));
        assert_eq!(members.next_deadline(), Some(at(1) + IDLE));
        members.expire(at(2) + IDLE, |e| *e == endpoint(3, 2));
        assert_eq!(members.take_changes(), [(endpoint(3, 1), false)].into());
        assert_eq!(members.next_deadline(), Some(at(100) + IDLE));
        assert_eq!(members.restart_idle_time(at(400), &endpoint(3, 1)), None);
        members.add(at(500), endpoint(3, 1), None);
        members.remove(&endpoint(3, 1));
        assert!(members.take_changes().is_empty(), "came and went");
    }
}

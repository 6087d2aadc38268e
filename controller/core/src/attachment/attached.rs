//! The attached endpoints: limited in number, and removed when idle.
//!
//! An *endpoint* is a station on one of the gateway's LANs, identified by port and MAC address. It is *attached* once
//! it has proven that address (see `discovery`). Only attached endpoints may send on the *control MLI*, the channel on
//! which they request *metalinks*, channels with a promised rate. The switch enforces that, so the caller takes the
//! changes of this set ([`AttachedEndpoints::take_changes`]) and updates the switch's table. Nothing here is
//! replicated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::{Endpoint, Fingerprint};

/// Maximum number of attached endpoints. It is half of the size of the switch's table, because endpoints that have
/// metalinks and are not attached have entries, too.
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
    /// The keys of the certificates in its chain.
    pub(super) keys: Vec<Fingerprint>,
    /// The expiry of the chain, in seconds since the Unix epoch.
    pub(super) not_after: u64,
    /// The time from which operators are warned of that expiry.
    pub(super) warn_from: u64,
    /// The key of the CA.
    pub(super) authority: Fingerprint,
}

#[derive(Debug)]
struct AttachedEndpoint {
    /// The time at which the endpoint counts as idle.
    until: Duration,
    /// `None` on an access link that requires no certificates.
    identity: Option<EndpointIdentity>,
}

/// The attached endpoints.
#[derive(Debug, Default)]
pub(super) struct AttachedEndpoints {
    by_endpoint: BTreeMap<Endpoint, AttachedEndpoint>,
    by_deadline: BTreeSet<(Duration, Endpoint)>,
    /// The number of endpoints at each port.
    at_port: BTreeMap<u16, usize>,
    /// Attached (true) and detached (false) endpoints since the last [`Self::take_changes`].
    changes: BTreeMap<Endpoint, bool>,
}

impl AttachedEndpoints {
    /// The number of attached endpoints.
    pub(super) fn len(&self) -> usize {
        self.by_endpoint.len()
    }

    /// Whether the endpoint may attach. Always true if it is attached.
    pub(super) fn has_room(&self, endpoint: Endpoint) -> bool {
        let at_port = self.at_port.get(&endpoint.port).copied().unwrap_or(0);
        let is_below_limits = self.by_endpoint.len() < MAX_ATTACHED && at_port < MAX_ATTACHED_PER_PORT;
        is_below_limits || self.by_endpoint.contains_key(&endpoint)
    }

    /// Attaches the endpoint. The caller must have checked that there is room.
    pub(super) fn add(&mut self, now: Duration, endpoint: Endpoint, identity: Option<EndpointIdentity>) {
        let until = now + IDLE;
        match self.by_endpoint.insert(endpoint, AttachedEndpoint { until, identity }) {
            Some(old) => {
                self.by_deadline.remove(&(old.until, endpoint));
            }
            None => {
                *self.at_port.entry(endpoint.port).or_default() += 1;
                let is_attached = true;
                self.record_change(endpoint, is_attached);
            }
        }
        self.by_deadline.insert((until, endpoint));
    }

    /// Restarts the idle time after a message. Returns the identity from the endpoint's certificate, if any; the outer
    /// `None` if it is not attached.
    pub(super) fn restart_idle_time(
        &mut self,
        now: Duration,
        endpoint: &Endpoint,
    ) -> Option<Option<&EndpointIdentity>> {
        let entry = self.by_endpoint.get_mut(endpoint)?;
        self.by_deadline.remove(&(entry.until, *endpoint));
        entry.until = now + IDLE;
        self.by_deadline.insert((entry.until, *endpoint));
        Some(entry.identity.as_ref())
    }

    /// The name in the endpoint's certificate, if it attached with one.
    pub(super) fn name(&self, endpoint: &Endpoint) -> Option<&str> {
        Some(&self.by_endpoint.get(endpoint)?.identity.as_ref()?.name)
    }

    /// The key of the CA of that certificate.
    pub(super) fn authority(&self, endpoint: &Endpoint) -> Option<Fingerprint> {
        Some(self.by_endpoint.get(endpoint)?.identity.as_ref()?.authority)
    }

    /// The keys of the certificates with which the endpoint attached.
    pub(super) fn keys(&self, endpoint: &Endpoint) -> &[Fingerprint] {
        let identity = self.by_endpoint.get(endpoint).and_then(|entry| entry.identity.as_ref());
        identity.map_or(&[], |identity| &identity.keys)
    }

    /// Detaches the endpoint.
    pub(super) fn remove(&mut self, endpoint: &Endpoint) {
        let Some(old) = self.by_endpoint.remove(endpoint) else { return };
        self.by_deadline.remove(&(old.until, *endpoint));
        if let Some(count) = self.at_port.get_mut(&endpoint.port) {
            *count -= 1;
            if *count == 0 {
                self.at_port.remove(&endpoint.port);
            }
        }
        let is_attached = false;
        self.record_change(*endpoint, is_attached);
    }

    /// The endpoints that have attached with a certificate.
    pub(super) fn identities(&self) -> impl Iterator<Item = (Endpoint, &EndpointIdentity)> {
        self.by_endpoint.iter().filter_map(|(endpoint, entry)| Some((*endpoint, entry.identity.as_ref()?)))
    }

    /// Detaches all endpoints at a port.
    pub(super) fn remove_port(&mut self, port: u16) {
        let at_port: Vec<_> = self.by_endpoint.keys().filter(|endpoint| endpoint.port == port).copied().collect();
        for endpoint in &at_port {
            self.remove(endpoint);
        }
    }

    /// Detaches endpoints that were silent for [`IDLE`], except those that are `is_needed`.
    pub(super) fn expire(&mut self, now: Duration, is_needed: impl Fn(&Endpoint) -> bool) {
        while let Some(&(until, endpoint)) = self.by_deadline.first()
            && until <= now
        {
            if !is_needed(&endpoint) {
                self.remove(&endpoint);
            } else if let Some(entry) = self.by_endpoint.get_mut(&endpoint) {
                self.by_deadline.remove(&(until, endpoint));
                entry.until = now + IDLE;
                self.by_deadline.insert((entry.until, endpoint));
            }
        }
    }

    /// The time at which the next endpoint becomes idle.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.by_deadline.first().map(|(until, _)| *until)
    }

    fn record_change(&mut self, endpoint: Endpoint, is_attached: bool) {
        // An opposite change that was not taken yet cancels this one.
        if self.changes.insert(endpoint, is_attached) == Some(!is_attached) {
            self.changes.remove(&endpoint);
        }
    }

    /// The endpoints that have attached (true) or detached (false) since the last call.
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
        let mut attached = AttachedEndpoints::default();
        for n in 0..MAX_ATTACHED_PER_PORT as u64 {
            assert!(attached.has_room(endpoint(3, n)));
            attached.add(Duration::ZERO, endpoint(3, n), None);
        }
        assert!(!attached.has_room(endpoint(3, 1 << 20)));
        assert!(attached.has_room(endpoint(3, 0)), "who is there may attach again");
        assert!(attached.has_room(endpoint(4, 0)));
        attached.remove(&endpoint(3, 7));
        assert!(attached.has_room(endpoint(3, 1 << 20)));
    }

    #[test]
    fn silent_endpoints_are_detached_unless_needed() {
        let mut attached = AttachedEndpoints::default();
        let at = Duration::from_secs;
        for n in 0..3 {
            attached.add(at(n), endpoint(3, n), None);
        }
        assert_eq!(attached.take_changes().len(), 3);
        assert_eq!(attached.restart_idle_time(at(100), &endpoint(3, 0)), Some(None));
        assert_eq!(attached.next_deadline(), Some(at(1) + IDLE));
        attached.expire(at(2) + IDLE, |e| *e == endpoint(3, 2));
        assert_eq!(attached.take_changes(), [(endpoint(3, 1), false)].into());
        assert_eq!(attached.next_deadline(), Some(at(100) + IDLE));
        assert_eq!(attached.restart_idle_time(at(400), &endpoint(3, 1)), None);
        attached.add(at(500), endpoint(3, 1), None);
        attached.remove(&endpoint(3, 1));
        assert!(attached.take_changes().is_empty(), "came and went");
    }
}

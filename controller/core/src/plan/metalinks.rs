//! The table entries of this gateway's metalinks. The planner calls these methods for each change, which costs only its
//! own entries.
//!
//! A *metalink* is a virtual link with a promised rate, from a host on an access LAN (an *endpoint*) to the network of
//! one protocol. Its *MLI* identifies it in frames. An endpoint first *attaches* to the gateway, and then negotiates
//! its metalinks on the *control MLI*. A metalink may also have a *loan*: bandwidth that other metalinks leave unused.
//!
//! | for | entries |
//! | --- | --- |
//! | each endpoint that is attached or has a metalink | `endpoint`; a metered `metalink_rx` of its control MLI |
//! | each metalink | `metalink_rx` and `metalink_tx`, each with a meter of its rate plus borrowed bandwidth |
//!
//! The cluster grants a metalink without knowing this gateway's ports. One that does not match them, or for whose
//! endpoint the switch has no room, is *unfit*. It gets no entries, and `provisioning/` rolls its grant back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use thiserror::Error;

use super::endpoint_numbers::{EndpointNumbers, MAX_ENDPOINTS, control_cell};
use super::sorted_maps::differing;
use super::{Delta, Entry, Key, Planner, SiteConfig, entries};
use crate::lending::Loans;
use crate::model::{Endpoint, LinkKey, Metalink, MetalinkId, Mli, Model, OutOfProfile};
use crate::site::{CONTROL_RATE, LanPort, MeterRate};

/// Reason why a metalink cannot be planned.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PlanError {
    /// The site configuration has no access link with this name.
    #[error("the gateway's configuration has no access link {0:?}")]
    NoSuchLink(String),
    /// The endpoint's port does not belong to the access link.
    #[error("port {port} is not one of access link {link:?} in the gateway's configuration")]
    NotItsPort {
        port: u16,
        /// The access link.
        link: String,
    },
    /// The switch's `endpoint` table is full.
    #[error("the switch has room for {MAX_ENDPOINTS} endpoints, which are all in use")]
    TooManyEndpoints,
}

/// The planned metalinks and their endpoints.
#[derive(Debug, Default)]
pub(super) struct Metalinks {
    /// By switch port.
    ports: BTreeMap<u16, LanPort>,
    /// The names of the site's access links.
    links: BTreeSet<String>,
    numbering: EndpointNumbers,
    planned: BTreeMap<Mli, PlannedMetalink>,
    /// The metalinks of each endpoint that is planned or attached.
    endpoints: BTreeMap<Endpoint, BTreeSet<Mli>>,
    /// The metalinks that cannot be planned, and the reason.
    unfit: BTreeMap<Mli, PlanError>,
}

#[derive(Debug)]
struct PlannedMetalink {
    endpoint: Endpoint,
    /// In bit/s.
    promised: u64,
    /// Its keys in `metalink_rx` and `metalink_tx`.
    keys: [Key; 2],
}

impl Metalinks {
    /// No metalinks yet, but the endpoint numbers of an earlier plan.
    pub(super) fn new(site: &SiteConfig, numbering: EndpointNumbers) -> Self {
        Self {
            ports: site.lan_ports(),
            links: site.access_links.iter().map(|link| link.name.clone()).collect(),
            numbering,
            ..Self::default()
        }
    }

    /// The endpoint numbers, for a planner that starts again.
    pub(super) fn endpoint_numbers(&self) -> &EndpointNumbers {
        &self.numbering
    }

    /// The planned metalinks of an endpoint.
    pub(super) fn of_endpoint(&self, endpoint: &Endpoint) -> impl Iterator<Item = Mli> {
        self.endpoints.get(endpoint).into_iter().flatten().copied()
    }

    /// The metalink's port, if the site's configuration has it in the metalink's access link.
    fn port(&self, metalink: &Metalink) -> Result<&LanPort, PlanError> {
        let link = &metalink.link.name;
        if !self.links.contains(link) {
            return Err(PlanError::NoSuchLink(link.clone()));
        }

        let port = metalink.endpoint.port;
        match self.ports.get(&port) {
            Some(lan_port) if lan_port.link == *link => Ok(lan_port),
            _ => Err(PlanError::NotItsPort { port, link: link.clone() }),
        }
    }
}

impl Planner {
    /// The keys of the entries of one of this gateway's metalinks; empty if it is not planned.
    pub fn keys_of_metalink(&self, mli: Mli) -> Vec<Key> {
        let Some(planned) = self.metalinks.planned.get(&mli) else { return Vec::new() };
        let lan_port = self.metalinks.ports.get(&planned.endpoint.port);
        let endpoint = lan_port.map(|lan_port| entries::endpoint_key(lan_port.port, planned.endpoint.mac));
        endpoint.into_iter().chain(planned.keys).collect()
    }

    /// The keys of the entries that admit an endpoint's frames on the control MLI; empty if the switch has no room for
    /// them.
    pub fn keys_of_endpoint(&self, endpoint: &Endpoint) -> Vec<Key> {
        if !self.metalinks.endpoints.contains_key(endpoint) {
            return Vec::new();
        }
        let Some(lan_port) = self.metalinks.ports.get(&endpoint.port) else { return Vec::new() };
        let Some(number) = self.metalinks.numbering.number(endpoint) else { return Vec::new() };

        let control = entries::metalink_control(number, control_cell(number));
        vec![entries::endpoint_key(lan_port.port, endpoint.mac), control.key()]
    }

    /// The metalinks that need this entry.
    pub(crate) fn metalinks_with(&self, key: &Key) -> Vec<Mli> {
        let endpoint = match key {
            Key::MetalinkRx(key) => return self.planned_mli(key.mli.get()),
            Key::MetalinkTx(key) => return self.planned_mli(key.mli.get()),
            Key::Endpoint(key) => Endpoint { port: key.port.get(), mac: key.src },
            _ => return Vec::new(),
        };
        self.metalinks.of_endpoint(&endpoint).collect()
    }

    fn planned_mli(&self, mli: u32) -> Vec<Mli> {
        if self.metalinks.planned.contains_key(&Mli(mli)) { vec![Mli(mli)] } else { Vec::new() }
    }

    /// The endpoint whose control MLI has this cell in the switch's counters of traffic above a rate.
    pub fn endpoint_of_control_cell(&self, cell: u32) -> Option<Endpoint> {
        self.metalinks.numbering.endpoint_of_cell(cell)
    }

    /// The metalinks that cannot be planned, and the reason.
    pub fn unfit(&self) -> impl Iterator<Item = (Mli, &PlanError)> {
        self.metalinks.unfit.iter().map(|(&mli, why)| (mli, why))
    }

    /// Updates the set of attached endpoints: `true` attaches one, and `false` detaches it. Returns the changed keys.
    pub fn update_attached(&mut self, changes: impl IntoIterator<Item = (Endpoint, bool)>) -> Delta {
        for (endpoint, attached) in changes {
            // The planner holds the only reference between two observations, so this does not copy the set.
            let known = Arc::make_mut(&mut self.local.attached);
            let changed = if attached { known.insert(endpoint) } else { known.remove(&endpoint) };
            if changed {
                self.plan_endpoint(endpoint);
            }
        }
        std::mem::take(&mut self.delta)
    }

    /// Updates the borrowed bandwidth incrementally. Returns the changed keys.
    pub fn update_loans(&mut self, loans: Arc<Loans>) -> Delta {
        let before = std::mem::replace(&mut self.local.loans, loans);
        self.plan_loans_since(&before);
        std::mem::take(&mut self.delta)
    }

    /// Adjusts the meters of the metalinks whose loans differ from `before`.
    pub(super) fn plan_loans_since(&mut self, before: &Loans) {
        let now = self.local.loans.clone();
        for mli in differing(before, &now) {
            let Some(&PlannedMetalink { promised, keys, .. }) = self.metalinks.planned.get(mli) else { continue };
            let rate = self.meter_rate(*mli, promised);
            for key in keys {
                if let Some(&entry) = self.plan.entries.get(&key) {
                    self.put_metered(entry, Some(rate));
                }
            }
        }
    }

    /// The promised rate plus the loan, both in bit/s.
    fn meter_rate(&self, mli: Mli, promised: u64) -> MeterRate {
        MeterRate::of_bits(promised.saturating_add(self.local.loans.get(&mli).copied().unwrap_or(0)))
    }

    /// Plans all endpoints and metalinks.
    pub(super) fn plan_metalinks(&mut self, model: &Model) {
        for endpoint in self.local.attached.clone().iter() {
            self.plan_endpoint(*endpoint);
        }
        self.replan_metalinks(model);

        // The numbers come from an earlier plan, or from the switch, and some of their endpoints may be gone.
        let known = self.metalinks.endpoints.keys().copied().collect();
        self.metalinks.numbering.retain(&known);
    }

    /// Plans all metalinks again after an access link's policy changed.
    pub(super) fn replan_metalinks(&mut self, model: &Model) {
        for metalink in model.metalinks_of(self.local.gateway) {
            self.plan_metalink(model, metalink.mli);
        }
    }

    /// Plans a metalink of this gateway that was added, changed or removed.
    pub(super) fn plan_metalink(&mut self, model: &Model, mli: Mli) {
        let old = self.metalinks.planned.remove(&mli);
        self.metalinks.unfit.remove(&mli);

        let metalink = model.metalink(MetalinkId { gateway: self.local.gateway, mli });
        let new = match metalink.map(|metalink| self.put_metalink(model, metalink)) {
            Some(Ok(planned)) => Some(planned),
            Some(Err(why)) => {
                self.metalinks.unfit.insert(mli, why);
                None
            }
            None => None,
        };

        if let Some(old) = old {
            self.remove_leftovers(mli, &old, new.as_ref());
        }
        if let Some(new) = new {
            self.metalinks.planned.insert(mli, new);
        }
    }

    fn put_metalink(&mut self, model: &Model, metalink: &Metalink) -> Result<PlannedMetalink, PlanError> {
        let entries = self.plan_endpoint_and_make_entries(model, metalink)?;
        let rate = self.meter_rate(metalink.mli, metalink.rate);
        for entry in entries {
            self.put_metered(entry, Some(rate));
        }
        let keys = entries.map(|entry| entry.key());
        Ok(PlannedMetalink { endpoint: metalink.endpoint, promised: metalink.rate, keys })
    }

    /// Removes what the `old` form of a metalink had in the plan, and the `new` form does not have.
    fn remove_leftovers(&mut self, mli: Mli, old: &PlannedMetalink, new: Option<&PlannedMetalink>) {
        for key in &old.keys {
            if new.is_none_or(|new| !new.keys.contains(key)) {
                self.remove(key);
            }
        }

        if new.is_none_or(|new| new.endpoint != old.endpoint) {
            if let Some(mlis) = self.metalinks.endpoints.get_mut(&old.endpoint) {
                mlis.remove(&mli);
            }
            self.plan_endpoint(old.endpoint);
        }
    }

    /// The entries of a metalink. Also plans the metalink's endpoint, whose number is in their keys.
    fn plan_endpoint_and_make_entries(&mut self, model: &Model, metalink: &Metalink) -> Result<[Entry; 2], PlanError> {
        let lan_port = self.metalinks.port(metalink)?.clone();
        let out_of_profile = match out_of_profile_action(model, &metalink.link) {
            OutOfProfile::Drop => dmux_tables::OutOfProfile::Drop,
            OutOfProfile::ReportOnly => dmux_tables::OutOfProfile::ReportOnly,
        };
        let number = self.metalinks.numbering.take(metalink.endpoint).ok_or(PlanError::TooManyEndpoints)?;
        // This fails only for an MLI of more than 24 bits, which the model never assigns.
        let entries =
            entries::metalink(metalink, number, &lan_port, out_of_profile).ok_or(PlanError::TooManyEndpoints)?;

        self.metalinks.endpoints.entry(metalink.endpoint).or_default().insert(metalink.mli);
        self.plan_endpoint(metalink.endpoint);
        Ok(entries)
    }

    /// Plans the endpoint's own entries if it is attached or has metalinks, and the switch has room. Removes them
    /// if it has neither.
    pub(super) fn plan_endpoint(&mut self, endpoint: Endpoint) {
        let Some(lan_port) = self.metalinks.ports.get(&endpoint.port).cloned() else { return };
        let metalinks = self.metalinks.endpoints.get(&endpoint);
        let is_planned = metalinks.is_some();
        let is_wanted = self.local.attached.contains(&endpoint) || metalinks.is_some_and(|mlis| !mlis.is_empty());
        if !is_wanted && !is_planned {
            return;
        }

        // An endpoint that is planned already keeps its number, which the keys of its entries contain.
        let Some(number) = self.metalinks.numbering.take(endpoint) else { return };
        let source = entries::endpoint(lan_port.port, endpoint.mac, number);
        let control = entries::metalink_control(number, control_cell(number));
        if is_wanted {
            self.metalinks.endpoints.entry(endpoint).or_default();
            self.put(source);
            self.put_metered(control, Some(CONTROL_RATE));
        } else {
            self.metalinks.endpoints.remove(&endpoint);
            self.metalinks.numbering.release(&endpoint);
            self.remove(&source.key());
            self.remove(&control.key());
        }
    }
}

/// What an access link does with frames above their metalink's rate.
fn out_of_profile_action(model: &Model, link: &LinkKey) -> OutOfProfile {
    model.access_link(link).map_or(OutOfProfile::default(), |link| link.out_of_profile)
}

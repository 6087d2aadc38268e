//! A simulated switch: tables that only the primary may write, and the parts of the data plane that the control plane
//! depends on. A controller's session performs its actions here, and the `World` and the checks read the tables.
//!
//! The *primary* is the P4Runtime client with the highest election id. The upper half of that id is the controller's
//! *epoch*, a number that the cluster grants to one controller only. A *plan* is all that a controller wants in its
//! switch, and *fixtures* are its static entities, such as multicast groups. To *punt* a packet is to send it to the
//! controller. A *metalink* is a share of the switch's LAN that an *endpoint* there has leased.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dmux_controller::internal::plan::{
    Action, Entry, Event, FixtureKey, Key, MeterRate, Plan, PuntRate, ReadBack, StaticEntity, UnknownEntry, Update,
    UpdateError,
};
use dmux_p4rt::ElectionId;
use dmux_p4rt::p4::v1::PacketIn;
use dmux_tables::internal::{AnyEntry, EndpointAction, EndpointIndex, MetalinkRxAction, MetalinkTxAction, PuntAction};
use dmux_wire::{MacAddr, PuntReason};
use tokio::sync::mpsc::UnboundedSender;

/// The gRPC status codes of refused updates.
const NOT_FOUND: i32 = 5;
const ALREADY_EXISTS: i32 = 6;
const RESOURCE_EXHAUSTED: i32 = 8;

/// The switch of one site. By default it is off.
#[derive(Debug, Default)]
pub struct Switch {
    /// The number of the current start, from 1; 0 while it is off.
    start_number: u64,
    /// Number of starts, also while it is off.
    total_starts: u64,
    /// Whether a controller has loaded the P4 program.
    has_pipeline: bool,
    entries: BTreeMap<Key, Entry>,
    meters: BTreeMap<Key, MeterRate>,
    /// Entries that no controller knows.
    foreign: Vec<UnknownEntry>,
    rates: BTreeMap<PuntReason, PuntRate>,
    fixtures: BTreeMap<FixtureKey, StaticEntity>,
    /// The highest election id since its start, and the client that claimed it.
    primary: Option<(ElectionId, ControllerProcess)>,
    /// Channel to the controller for packet-ins.
    cpu: Option<UnboundedSender<PacketIn>>,
    /// The node ids of the controllers that have written, by epoch. This survives restarts, for the check that no epoch
    /// has two.
    writers: BTreeMap<u64, BTreeSet<u64>>,
    /// Updates of the tables that decide on the flows of anycast groups.
    pub group_updates: Vec<Update>,
    /// Number of future updates to refuse.
    pub updates_to_refuse: u32,
    /// Number of future updates to accept without storing them.
    pub updates_to_forget: u32,
}

/// One process of a controller. A restart makes another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ControllerProcess {
    /// The controller's id in the Raft cluster.
    pub node: u64,
    pub start_number: u64,
}

impl Switch {
    /// A switch that is on, with empty tables.
    pub fn started() -> Self {
        let mut switch = Self::default();
        switch.start();
        switch
    }

    /// Turns the switch on, with empty tables.
    pub fn start(&mut self) {
        let total_starts = self.total_starts + 1;
        let writers = std::mem::take(&mut self.writers);
        *self = Self { start_number: total_starts, total_starts, writers, ..Self::default() };
    }

    /// Cuts the power.
    pub fn stop(&mut self) {
        self.start_number = 0;
        self.cpu = None;
        self.primary = None;
    }

    /// The number of the current start, by which callers notice a restart; 0 while it is off.
    pub fn start_number(&self) -> u64 {
        self.start_number
    }

    /// Whether it has no power.
    pub fn is_off(&self) -> bool {
        self.start_number == 0
    }

    /// Arbitration (P4Runtime §5): the client with the highest election id is the primary. Returns the primary's id if
    /// that is another client.
    pub fn claim(
        &mut self,
        id: ElectionId,
        who: ControllerProcess,
        cpu: UnboundedSender<PacketIn>,
    ) -> Result<(), ElectionId> {
        match self.primary {
            Some((primary, _)) if primary > id => Err(primary),
            _ => {
                self.primary = Some((id, who));
                self.cpu = Some(cpu);
                Ok(())
            }
        }
    }

    /// Ends a session. Its election id stays the highest.
    pub fn end_session(&mut self, who: ControllerProcess) {
        if self.primary.is_some_and(|(_, primary)| primary == who) {
            self.cpu = None;
        }
    }

    /// Whether this process is the primary.
    pub fn is_primary(&self, id: ElectionId, who: ControllerProcess) -> bool {
        !self.is_off() && self.cpu.is_some() && self.primary == Some((id, who))
    }

    /// Executes an action of a session. Returns the event for the controller, if the action has a result.
    pub fn perform(&mut self, id: ElectionId, who: ControllerProcess, action: &Action) -> Option<Event> {
        let is_primary = self.is_primary(id, who);
        let refusal = || "permission denied: not the primary".to_owned();
        let event = match action {
            Action::Wait { .. } => return None,
            Action::CheckPipeline => Event::Pipeline(Ok(self.has_pipeline)),
            Action::ReadBack => Event::ReadBack(Ok(self.read_back())),
            Action::SetPipeline if !is_primary => Event::PipelineSet(Err(refusal())),
            Action::SetPipeline => {
                self.set_pipeline();
                Event::PipelineSet(Ok(()))
            }
            Action::Write(_) if !is_primary => Event::Written(Err(refusal())),
            Action::Write(updates) => {
                // The upper half of an election id is the epoch.
                let epoch = (id.0 >> u64::BITS) as u64;
                self.writers.entry(epoch).or_default().insert(who.node);
                Event::Written(Ok(updates.iter().map(|update| self.write(update)).collect()))
            }
        };
        Some(event)
    }

    fn set_pipeline(&mut self) {
        self.has_pipeline = true;
        self.entries.clear();
        self.meters.clear();
        self.rates.clear();
        self.fixtures.clear();
        self.foreign.clear();
    }

    fn read_back(&self) -> ReadBack {
        ReadBack {
            entries: self.entries.clone(),
            meters: self.meters.clone(),
            foreign: self.foreign.clone(),
            punt_rates: self.rates.clone(),
            fixtures: self.fixtures.clone(),
        }
    }

    fn write(&mut self, update: &Update) -> Result<(), UpdateError> {
        if self.updates_to_refuse > 0 {
            self.updates_to_refuse -= 1;
            return refuse(RESOURCE_EXHAUSTED, "table is full");
        }
        // Each update counts, but only those of table entries are really forgotten.
        let forgets = self.updates_to_forget > 0;
        self.updates_to_forget = self.updates_to_forget.saturating_sub(1);

        match update {
            Update::SetPuntRate(reason, rate) => {
                self.rates.insert(*reason, *rate);
            }
            Update::InsertFixture(fixture) | Update::ModifyFixture(fixture) => {
                self.fixtures.insert(fixture.key(), fixture.clone());
            }
            Update::DeleteFixture(fixture) => {
                self.fixtures.remove(&fixture.key());
            }
            Update::DeleteForeign(foreign) => self.foreign.retain(|held| held != &**foreign),
            Update::Insert(entry, _) | Update::Modify(entry, _) | Update::Delete(entry) => {
                return self.write_entry(update, entry, forgets);
            }
        }
        Ok(())
    }

    /// Applies the update of a table entry and of its meter. With `forgets` it is only checked.
    fn write_entry(&mut self, update: &Update, entry: &Entry, forgets: bool) -> Result<(), UpdateError> {
        let key = entry.key();
        let exists = self.entries.contains_key(&key);
        match update {
            Update::Insert(..) if exists => return refuse(ALREADY_EXISTS, "exists"),
            Update::Modify(..) | Update::Delete(_) if !exists => return refuse(NOT_FOUND, "no such entry"),
            _ => {}
        }

        if matches!(
            key,
            Key::AnycastAddress(_) | Key::Group(_) | Key::GroupScope(_) | Key::GroupBucket(_) | Key::Member(_)
        ) {
            self.group_updates.push(update.clone());
        }
        if forgets {
            return Ok(());
        }

        match update {
            Update::Delete(_) => self.entries.remove(&key),
            _ => self.entries.insert(key, *entry),
        };
        match update {
            Update::Insert(_, Some(rate)) | Update::Modify(_, Some(rate)) => self.meters.insert(key, *rate),
            _ => self.meters.remove(&key),
        };
        Ok(())
    }

    /// Whether tables, meters and static entities equal a plan.
    pub fn equals_plan(&self, plan: &Plan) -> bool {
        !self.is_off()
            && self.entries == *plan.table_entries()
            && self.meters == *plan.meter_rates()
            && self.rates == *plan.punt_rates()
            && self.fixtures == *plan.fixtures()
            && self.foreign.is_empty()
    }

    /// All table entries.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    /// All table entries by their keys.
    pub fn tables(&self) -> &BTreeMap<Key, Entry> {
        &self.entries
    }

    /// Whether it is on, and stores all updates.
    pub fn is_healthy(&self) -> bool {
        !self.is_off() && self.updates_to_refuse == 0 && self.updates_to_forget == 0
    }

    /// An epoch in which two controllers wrote, if there is one.
    pub fn epoch_with_two_writers(&self) -> Option<u64> {
        self.writers.iter().find(|(_, nodes)| nodes.len() > 1).map(|(epoch, _)| *epoch)
    }

    /// Whether the program punts packets for this reason.
    pub fn punts(&self, wanted: PuntReason) -> bool {
        self.entries.values().any(|entry| match entry {
            AnyEntry::Punt(_, PuntAction::Punt { reason }) => *reason == wanted,
            _ => false,
        })
    }

    /// Whether the switch returns the probes by which the gateway at this address measures its distance.
    pub fn reflects(&self, from: Ipv4Addr) -> bool {
        !self.is_off()
            && self.entries.values().any(|entry| matches!(entry, AnyEntry::ProbePeer(key, _) if key.src == from))
    }

    /// Index of an endpoint in the tables.
    fn endpoint(&self, port: u16, mac: MacAddr) -> Option<EndpointIndex> {
        self.entries.values().find_map(|entry| match entry {
            AnyEntry::Endpoint(key, EndpointAction::SetEndpoint { endpoint })
                if key.port.get() == port && key.src == mac =>
            {
                Some(*endpoint)
            }
            _ => None,
        })
    }

    /// Whether a metalink identifier (MLI) is the one on which an endpoint talks to the controller.
    pub fn is_control_metalink(&self, port: u16, mac: MacAddr, mli: u32) -> bool {
        if self.is_off() {
            return false;
        }
        let endpoint = self.endpoint(port, mac);
        self.entries.values().any(|entry| match entry {
            AnyEntry::MetalinkRx(key, MetalinkRxAction::MetalinkControl { .. }) => {
                Some(key.endpoint) == endpoint && key.mli.get() == mli
            }
            _ => false,
        })
    }

    /// Number of an endpoint's metalinks. Each needs one entry to receive and one to send; `None` if the numbers of
    /// these differ.
    pub fn count_metalinks(&self, port: u16, mac: MacAddr) -> Option<usize> {
        let endpoint = self.endpoint(port, mac);
        let mut from_endpoint = 0;
        let mut to_endpoint = 0;
        for entry in self.entries.values() {
            match entry {
                AnyEntry::MetalinkRx(key, MetalinkRxAction::Metalink { .. }) if Some(key.endpoint) == endpoint => {
                    from_endpoint += 1
                }
                AnyEntry::MetalinkTx(_, MetalinkTxAction::SendMetalink { port: out, dst_mac, .. })
                    if out.get() == port && *dst_mac == mac =>
                {
                    to_endpoint += 1
                }
                _ => {}
            }
        }
        if from_endpoint == to_endpoint { Some(from_endpoint) } else { None }
    }

    /// Sends a packet-in to the connected controller, if there is one.
    pub fn punt(&self, packet: PacketIn) {
        if !self.is_off()
            && let Some(cpu) = &self.cpu
        {
            // A session that is ending drops it.
            let _ = cpu.send(packet);
        }
    }
}

fn refuse(code: i32, message: &str) -> Result<(), UpdateError> {
    Err(UpdateError { code, message: message.into() })
}

//! A simulated switch: tables that only the primary may write, and the parts of the data plane that the control plane
//! depends on.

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

#[derive(Debug, Default)]
pub struct Switch {
    /// Number of starts; 0 while it is off.
    boot: u64,
    boots: u64,
    pipeline: bool,
    entries: BTreeMap<Key, Entry>,
    meters: BTreeMap<Key, MeterRate>,
    foreign: Vec<UnknownEntry>,
    rates: BTreeMap<PuntReason, PuntRate>,
    fixtures: BTreeMap<FixtureKey, StaticEntity>,
    /// The highest election id since its start, and the client that claimed it.
    primary: Option<(ElectionId, ControllerProcess)>,
    /// Channel to the controller for packet-ins.
    cpu: Option<UnboundedSender<PacketIn>>,
    /// Controllers that have written, by epoch.
    writers: BTreeMap<u64, BTreeSet<u64>>,
    /// Updates of the tables that decide on the flows of anycast groups.
    pub group_updates: Vec<Update>,
    /// Number of future updates to refuse.
    pub refused_updates: u32,
    /// Number of future updates to accept without storing them.
    pub forgotten_updates: u32,
}

/// A process of a controller: node id and number of starts.
pub type ControllerProcess = (u64, u64);

impl Switch {
    /// Turns the switch on, with empty tables.
    pub fn start(&mut self) {
        let (boots, writers) = (self.boots + 1, std::mem::take(&mut self.writers));
        *self = Self { boot: boots, boots, writers, ..Self::default() };
    }

    pub fn stop(&mut self) {
        self.boot = 0;
        self.cpu = None;
        self.primary = None;
    }

    /// Number of starts; 0 while it is off.
    pub fn boot(&self) -> u64 {
        self.boot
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
        self.boot != 0 && self.cpu.is_some() && self.primary == Some((id, who))
    }

    /// Executes an action of a session.
    pub fn perform(&mut self, id: ElectionId, who: ControllerProcess, action: &Action) -> Option<Event> {
        let deposed = !self.is_primary(id, who);
        let refusal = || "permission denied: not the primary".to_owned();
        Some(match action {
            Action::Wait { .. } => return None,
            Action::CheckPipeline => Event::Pipeline(Ok(self.pipeline)),
            Action::SetPipeline if deposed => Event::PipelineSet(Err(refusal())),
            Action::SetPipeline => {
                self.pipeline = true;
                self.entries.clear();
                self.meters.clear();
                self.rates.clear();
                self.fixtures.clear();
                self.foreign.clear();
                Event::PipelineSet(Ok(()))
            }
            Action::ReadBack => Event::ReadBack(Ok(ReadBack {
                entries: self.entries.clone(),
                meters: self.meters.clone(),
                foreign: self.foreign.clone(),
                punt_rates: self.rates.clone(),
                fixtures: self.fixtures.clone(),
            })),
            Action::Write(_) if deposed => Event::Written(Err(refusal())),
            Action::Write(updates) => {
                self.writers.entry((id.0 >> 64) as u64).or_default().insert(who.0);
                Event::Written(Ok(updates.iter().map(|update| self.write(update)).collect()))
            }
        })
    }

    fn write(&mut self, update: &Update) -> Result<(), UpdateError> {
        let refuse = |code, message: &str| Err(UpdateError { code, message: message.into() });
        if self.refused_updates > 0 {
            self.refused_updates -= 1;
            return refuse(8, "table is full");
        }
        let forgets = self.forgotten_updates > 0;
        self.forgotten_updates = self.forgotten_updates.saturating_sub(1);
        let entry = match update {
            Update::SetPuntRate(reason, rate) => {
                self.rates.insert(*reason, *rate);
                return Ok(());
            }
            Update::InsertFixture(fixture) | Update::ModifyFixture(fixture) => {
                self.fixtures.insert(fixture.key(), fixture.clone());
                return Ok(());
            }
            Update::DeleteFixture(fixture) => {
                self.fixtures.remove(&fixture.key());
                return Ok(());
            }
            Update::DeleteForeign(foreign) => {
                self.foreign.retain(|held| held != &**foreign);
                return Ok(());
            }
            Update::Insert(entry, _) | Update::Modify(entry, _) | Update::Delete(entry) => entry,
        };
        let key = entry.key();
        match (update, self.entries.contains_key(&key)) {
            (Update::Insert(..), true) => return refuse(6, "exists"),
            (Update::Modify(..) | Update::Delete(_), false) => return refuse(5, "no such entry"),
            _ => {}
        }
        if let Key::AnycastAddress(_) | Key::Group(_) | Key::GroupScope(_) | Key::GroupBucket(_) | Key::Member(_) = key
        {
            self.group_updates.push(update.clone());
        }
        if !forgets {
            match update {
                Update::Delete(_) => self.entries.remove(&key),
                _ => self.entries.insert(key, *entry),
            };
            match update {
                Update::Insert(_, Some(rate)) | Update::Modify(_, Some(rate)) => self.meters.insert(key, *rate),
                _ => self.meters.remove(&key),
            };
        }
        Ok(())
    }

    /// Whether tables, meters and static entities equal a plan.
    pub fn holds(&self, plan: &Plan) -> bool {
        self.boot != 0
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
    pub fn works(&self) -> bool {
        self.boot != 0 && self.refused_updates == 0 && self.forgotten_updates == 0
    }

    /// An epoch in which two controllers wrote, if there is one.
    pub fn written_by_two(&self) -> Option<u64> {
        self.writers.iter().find(|(_, nodes)| nodes.len() > 1).map(|(epoch, _)| *epoch)
    }

    /// Whether the program punts packets for this reason.
    pub fn punts(&self, wanted: PuntReason) -> bool {
        self.entries.values().any(|entry| match entry {
            AnyEntry::Punt(_, PuntAction::Punt { reason }) => *reason == wanted,
            _ => false,
        })
    }

    /// Whether a probe from this address is reflected.
    pub fn reflects(&self, from: Ipv4Addr) -> bool {
        self.boot != 0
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

    /// Whether an MLI is the endpoint's control MLI.
    pub fn is_control(&self, port: u16, mac: MacAddr, mli: u32) -> bool {
        let endpoint = self.endpoint(port, mac).filter(|_| self.boot != 0);
        self.entries.values().any(|entry| match entry {
            AnyEntry::MetalinkRx(key, MetalinkRxAction::MetalinkControl { .. }) => {
                Some(key.endpoint) == endpoint && key.mli.get() == mli
            }
            _ => false,
        })
    }

    /// Number of an endpoint's metalinks; `None` if it differs between the two directions.
    pub fn metalinks_of(&self, port: u16, mac: MacAddr) -> Option<usize> {
        let endpoint = self.endpoint(port, mac);
        let up = |entry: &&Entry| match entry {
            AnyEntry::MetalinkRx(key, MetalinkRxAction::Metalink { .. }) => Some(key.endpoint) == endpoint,
            _ => false,
        };
        let down = |entry: &&Entry| match entry {
            AnyEntry::MetalinkTx(_, MetalinkTxAction::SendMetalink { port: out, dst_mac, .. }) => {
                out.get() == port && *dst_mac == mac
            }
            _ => false,
        };
        let (up, down) = (self.entries.values().filter(up).count(), self.entries.values().filter(down).count());
        (up == down).then_some(up)
    }

    /// Sends a packet-in to the connected controller, if there is one.
    pub fn punt(&self, packet: PacketIn) {
        if let Some(cpu) = self.cpu.as_ref().filter(|_| self.boot != 0) {
            // A session that is ending drops it.
            let _ = cpu.send(packet);
        }
    }
}

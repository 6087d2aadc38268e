//! `StreamEntries`, behind `dmux get entries`: the stored entries of users' own P4 tables. Each controller reads its
//! own switch, and this module adds up in how many switches each entry is installed, and its counters.
//!
//! An entry holds at all gateways, or at a named one. Its `switches` is the number of switches that should have it, and
//! `installed` the number that do. A fault is a switch's reason for lacking it. A switch that cannot be read gets a
//! sentence in the field `silent`.

use std::collections::HashMap;
use std::sync::Arc;

use dmux_api::v1::tables_client::TablesClient;
use dmux_api::v1::{self, GetRequest};
use dmux_wire::GatewayId;
use parking_lot::Mutex;
use tonic::Status;

use super::TablesService;
use super::messages::{id_text, message};
use crate::api::names::{GatewayNames, gateway_name};
use crate::api::other_controllers::CallError;
use crate::api::services::GroupsService;
use crate::calls::PeerChannel;
use crate::internal::model::Model;
use crate::internal::user_tables::{EntryId, Presence, UserEntry, user_entries};

/// Maximum number of faults of one entry in an answer.
const MAX_FAULTS: usize = 3;

/// The answer so far. The parts of other controllers are added as they arrive, so that they are never all in memory.
#[derive(Debug, Default)]
struct Tally {
    list: v1::UserEntryList,
    /// The position of each entry in the list, by its id.
    positions: HashMap<String, usize>,
}

impl Tally {
    /// The entries that hold at one gateway, or all. No switch is counted yet.
    fn of(model: &Model, only: Option<GatewayId>) -> Self {
        let stored = user_entries(model);
        let entries: Vec<(&EntryId, &UserEntry)> = match only {
            Some(gateway) => stored.resources().keys().flat_map(|resource| stored.at(gateway, resource)).collect(),
            None => stored.all().iter().collect(),
        };
        let names = GatewayNames::of(model);
        let gateways = model.gateways().count();

        let mut tally = Self::default();
        for (position, (id, entry)) in entries.iter().enumerate() {
            // An entry for a named gateway overrides the one with the same key for all gateways, and follows it in this
            // list. So the one for all belongs in that many fewer switches.
            let later = entries[position + 1..].iter();
            let switches = match (only, id.gateway) {
                (None, None) => gateways.saturating_sub(later.take_while(|(other, _)| id.has_same_slot(other)).count()),
                _ => 1,
            };
            tally.positions.insert(id_text(id), position);
            tally.list.entries.push(v1::UserEntryState {
                entry: Some(message(id, entry, &names)),
                id: id_text(id),
                switches: switches as u32,
                ..Default::default()
            });
        }
        tally
    }

    /// Adds what one switch has. It may know entries that are not in the list, because replicas differ for a moment.
    fn add(&mut self, part: v1::UserEntryList) {
        let sum = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).reduce(u64::saturating_add);
        self.list.silent.extend(part.silent);
        for theirs in part.entries {
            let Some(&position) = self.positions.get(&theirs.id) else { continue };
            let all = &mut self.list.entries[position];
            all.installed += theirs.installed;
            all.packets = sum(all.packets, theirs.packets);
            all.bytes = sum(all.bytes, theirs.bytes);
            all.faults.extend(theirs.faults);
            all.faults.truncate(MAX_FAULTS);
        }
    }
}

impl TablesService {
    /// The entries of the gateway that the request names, or of all.
    pub(super) async fn list(&self, request: GetRequest) -> Result<v1::UserEntryList, Status> {
        let GroupsService { store, gateway: own, .. } = &*self.cluster;
        let only = match request.gateway {
            0 if request.local => Some(*own),
            0 => None,
            id => Some(
                store
                    .read(|r| GatewayNames::of(r).id(&id.to_string()))
                    .map_err(|why| Status::not_found(why.to_string()))?,
            ),
        };
        let is_asked = |gateway: GatewayId| only.is_none_or(|only| only == gateway);

        let replica = store.clone();
        let tally = tokio::task::spawn_blocking(move || replica.read(|r| Tally::of(r, only))).await;
        let tally = tally.map_err(|error| Status::internal(error.to_string()))?;
        if tally.positions.is_empty() {
            return Ok(tally.list);
        }
        let tally = Arc::new(Mutex::new(tally));

        let here = async {
            if is_asked(*own) {
                let part = self.read_own_switch().await;
                tally.lock().add(part);
            }
        };
        let elsewhere = async {
            if only == Some(*own) {
                return Vec::new();
            }
            let ask = |gateway, peer| add_other_switch(peer, is_asked(gateway), tally.clone());
            self.cluster.call_other_gateways(self.other_switch_deadline(), ask).await
        };
        let ((), answers) = tokio::join!(here, elsewhere);

        let mut list = std::mem::take(&mut tally.lock().list);
        for (gateway, answer) in answers.into_iter().filter(|(gateway, _)| is_asked(*gateway)) {
            if let Err(why) = answer {
                list.silent.push(uncounted(&gateway_name(store, gateway), why));
            }
        }
        Ok(list)
    }

    /// What this gateway's switch has, without the entries' texts.
    async fn read_own_switch(&self) -> v1::UserEntryList {
        let GroupsService { store, gateway, session, .. } = &*self.cluster;
        let name = gateway_name(store, *gateway);
        let mut list = v1::UserEntryList::default();

        let outcome = self.own.outcome().borrow().clone();
        for (id, fault) in &outcome.faults {
            let faults = vec![format!("{name}: {fault}")];
            list.entries.push(v1::UserEntryState { id: id_text(id), faults, ..Default::default() });
        }

        let wanted = self.own.wanted().await;
        let session = session.borrow().clone();
        let held =
            match tokio::time::timeout(self.own_switch_deadline(), self.own.read_counters(session, &wanted)).await {
                Ok(held) => held.map_err(|error| error.to_string()),
                Err(_) => Err("its switch does not answer".to_owned()),
            };
        let held = match held {
            Ok(held) => held,
            Err(why) => return v1::UserEntryList { silent: vec![uncounted(&name, why)], ..list },
        };

        for (id, presence) in wanted.presence(&held) {
            let Presence::Installed(counter) = presence else { continue };
            list.entries.push(v1::UserEntryState {
                id: id_text(id),
                installed: 1,
                packets: counter.map(|counter| counter.packet_count.cast_unsigned()),
                bytes: counter.map(|counter| counter.byte_count.cast_unsigned()),
                ..Default::default()
            });
        }
        list
    }
}

/// Adds what another gateway's switch has, if the request is about that gateway.
async fn add_other_switch(peer: PeerChannel, is_asked: bool, tally: Arc<Mutex<Tally>>) -> Result<(), CallError> {
    if !is_asked {
        return Ok(());
    }
    let request = GetRequest { local: true, ..GetRequest::default() };
    let mut parts = TablesClient::new(peer).stream_entries(request).await?.into_inner();
    while let Some(part) = parts.message().await? {
        tally.lock().add(part);
    }
    Ok(())
}

fn uncounted(gateway: &str, why: impl std::fmt::Display) -> String {
    format!("gateway {gateway} is not counted: {why}")
}

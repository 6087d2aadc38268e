//! Waits until the switches have a change of the entries in users' own P4 tables, so that a command reports only what
//! has been read back.
//!
//! Each change raises the revision of the replicated entries. Each controller writes its own switch, and publishes the
//! revision that it has reached, with the entries that the switch lacks (its faults). This module waits for that here,
//! and asks the other controllers by `GetInstallation`.
//!
//! Each switch counts in the answer in one of three ways: as `confirmed`; with a sentence in `faults`, if it lacks an
//! entry; or with one in `silent`, if its state is unknown. A `Scope` is the set of gateways that a change concerns.

use std::time::Duration;

use dmux_api::v1;
use dmux_api::v1::tables_client::TablesClient;
use dmux_wire::GatewayId;

use super::TablesService;
use super::changes::Scope;
use super::messages::id_text;
use crate::api::names::gateway_name;
use crate::api::other_controllers::CallError;
use crate::api::services::GroupsService;
use crate::calls::PeerChannel;
use crate::internal::model::Model;
use crate::internal::user_tables::{EntryId, user_entries};
use crate::switch::user_tables::EntryFault;

/// Time for a switch to be read and written, and the further time for each entry that the cluster has.
const SWITCH_TIME: Duration = Duration::from_secs(5);
const TIME_PER_ENTRY: Duration = Duration::from_millis(1);
/// Time for a call to another controller and its answer.
const CALL_TIME: Duration = Duration::from_secs(2);

/// Which switches a change waits for, and which of their faults it reports.
#[derive(Debug)]
pub(in crate::api) enum Concern {
    /// The switches of `scope`, and the faults of these entries alone.
    Entries { scope: Scope, ids: Vec<EntryId> },
    /// The switches of `scope`. Removed entries have no faults.
    Removal { scope: Scope },
    /// All switches, and all their faults.
    Everything,
}

/// A sentence about the entries that a switch lacks. `None` if there are no `faults`.
pub(in crate::api) fn fault_sentence<'a>(
    model: &Model,
    mut faults: impl Iterator<Item = (&'a EntryId, &'a EntryFault)>,
) -> Option<String> {
    let (id, fault) = faults.next()?;
    let first =
        user_entries(model).all().get(id).map_or_else(|| id.resource.to_string(), |entry| entry.key.to_string());
    Some(match faults.count() {
        0 => format!("its switch lacks an entry ({first}): {fault}"),
        more => format!("its switch lacks {} entries, the first ({first}) for this reason: {fault}", more + 1),
    })
}

impl TablesService {
    /// The deadline for this gateway's switch.
    pub(super) fn own_switch_deadline(&self) -> Duration {
        let entries = self.cluster.store.read(|r| user_entries(r).all().len());
        SWITCH_TIME + TIME_PER_ENTRY * entries as u32
    }

    /// The deadline for another gateway's switch.
    pub(super) fn other_switch_deadline(&self) -> Duration {
        self.own_switch_deadline() + CALL_TIME
    }

    /// Waits until the switches have the entries of this controller's replica.
    pub(in crate::api) async fn await_switches(&self, concern: Concern) -> v1::Installation {
        let GroupsService { store, gateway: own, .. } = &*self.cluster;
        let revision = store.read(|r| user_entries(r).revision());
        let (scope, request) = match concern {
            Concern::Entries { scope, ids } => {
                (scope, v1::InstallationRequest { revision, ids: ids.iter().map(id_text).collect(), all: false })
            }
            Concern::Removal { scope } => (scope, v1::InstallationRequest { revision, ids: Vec::new(), all: false }),
            Concern::Everything => (Scope::All, v1::InstallationRequest { revision, ids: Vec::new(), all: true }),
        };

        let here = async {
            if !scope.contains(*own) {
                return v1::Installation::default();
            }
            self.await_own_switch(&request).await
        };
        let ask = |gateway: GatewayId, peer| ask_peer(peer, scope.contains(gateway), request.clone());
        let (mut all, answers) =
            tokio::join!(here, self.cluster.call_other_gateways(self.other_switch_deadline(), ask));

        for (gateway, answer) in answers.into_iter().filter(|(gateway, _)| scope.contains(*gateway)) {
            all.switches += 1;
            match answer {
                Ok(theirs) => {
                    all.confirmed += theirs.confirmed;
                    all.faults.extend(theirs.faults);
                    all.silent.extend(theirs.silent);
                }
                Err(why) => all.silent.push(unconfirmed(&gateway_name(store, gateway), why)),
            }
        }
        all
    }

    /// Waits until this gateway's switch has the request's revision, and reports the faults of the requested entries.
    pub(super) async fn await_own_switch(&self, request: &v1::InstallationRequest) -> v1::Installation {
        let GroupsService { store, gateway, .. } = &*self.cluster;
        let name = gateway_name(store, *gateway);
        let mut installation = v1::Installation { switches: 1, ..Default::default() };

        let mut outcomes = self.own.outcome();
        let reached = async {
            let outcome = outcomes.wait_for(|outcome| outcome.revision >= request.revision).await;
            outcome.map(|outcome| outcome.clone())
        };
        let Ok(Ok(outcome)) = tokio::time::timeout(self.own_switch_deadline(), reached).await else {
            installation.silent.push(unconfirmed(&name, "its switch is still being written"));
            return installation;
        };

        let faults = outcome.faults.iter().filter(|(id, _)| request.all || request.ids.contains(&id_text(id)));
        match (store.read(|r| fault_sentence(r, faults)), &outcome.error) {
            (Some(sentence), _) => installation.faults.push(format!("{name}: {sentence}")),
            (None, Some(error)) => installation.silent.push(unconfirmed(&name, error)),
            (None, None) => installation.confirmed = 1,
        }
        installation
    }
}

async fn ask_peer(
    peer: PeerChannel,
    is_concerned: bool,
    request: v1::InstallationRequest,
) -> Result<v1::Installation, CallError> {
    if !is_concerned {
        return Ok(v1::Installation::default());
    }
    Ok(TablesClient::new(peer).get_installation(request).await?.into_inner())
}

fn unconfirmed(gateway: &str, why: impl std::fmt::Display) -> String {
    format!("{gateway} has not confirmed the change, and gets it later: {why}")
}

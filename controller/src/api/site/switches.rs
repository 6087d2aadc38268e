//! `GetSwitches`, behind `dmux get switches`: the state of each switch, as reported by its own controller.
//!
//! Most figures come from the snapshot that the actor, the controller's central task, publishes. The drop counters and
//! the links are read from the switch for each call.
//!
//! `planned` counts the entries that the controller wants the switch to have. "Silent" means that a switch or a
//! controller has stopped answering. `peers` are the other gateways, which this one probes through its switch.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use dmux_api::states::SwitchState;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, GetRequest};
use dmux_p4rt::client::Session;
use dmux_tables::internal::{SecondChanceTable, Table};
use dmux_wire::GatewayId;
use tonic::Status;

use crate::actor::inbox::{Input, Snapshot};
use crate::api::backend;
use crate::api::cluster::gateways::silent_ms;
use crate::api::other_controllers::{ANSWER_WITHIN, CallError, call_each, other_gateways};
use crate::api::services::DmuxService;
use crate::calls::PeerChannel;
use crate::internal::Reachability;
use crate::probing::PeerView;
use crate::switch::{io, links};

/// Deadline for another controller's answer.
const PEER_DEADLINE: Duration = Duration::from_secs(1);
/// Deadline for reading the drops and links of this gateway's switch. Below [`PEER_DEADLINE`], because other
/// controllers wait for the answer.
pub(crate) const READ_WITHIN: Duration = Duration::from_millis(700);
/// Usage from which on a table is reported as nearly full.
const NEARLY_FULL_PERCENT: u64 = 90;

impl DmuxService {
    /// The switches of all gateways, or only of this one if `local`.
    pub(crate) async fn switches(&self, local: bool) -> Vec<v1::Switch> {
        if local { vec![self.own_switch().await] } else { self.all_switches().await }
    }

    /// The switches of all gateways, ordered by gateway. Calls all other controllers.
    pub(crate) async fn all_switches(&self) -> Vec<v1::Switch> {
        let (own, mut switches) = tokio::join!(self.own_switch(), self.other_switches());
        switches.push(own);
        switches.sort_by_key(|switch| switch.gateway);
        switches
    }

    /// The switches of the other gateways. One whose controller does not answer is listed with that state.
    async fn other_switches(&self) -> Vec<v1::Switch> {
        let answering = self.store.reachable_members(ANSWER_WITHIN).await;
        let others = self.store.read(|r| other_gateways(r, self.config.gateway_id()));
        // The reports are needed only for how long a controller has been silent, which the leader knows.
        let needs_probes = false;
        let (answers, reports) = tokio::join!(
            call_each(&self.store, others, &answering, PEER_DEADLINE, |_, peer| switch_of(peer)),
            self.gateway_reports(&answering, needs_probes)
        );

        let raft = self.store.status();
        let mut switches = Vec::new();
        for (gateway, answer) in answers {
            switches.push(match answer {
                Ok(switch) => switch,
                Err(why) => v1::Switch {
                    gateway: gateway.id.0.into(),
                    state: SwitchState::ControllerUnreachable.into(),
                    detail: why.to_string(),
                    silent_ms: silent_ms(&raft, &reports, &gateway),
                    ..Default::default()
                },
            });
        }
        switches
    }

    async fn own_switch(&self) -> v1::Switch {
        let snapshot = self.snapshot.borrow().clone();
        let state = state(&snapshot);
        let SwitchReading { drops, link_problems } = match self.session() {
            Some(session) if snapshot.silent_since.is_none() => self.read_switch(&session, &snapshot).await,
            _ => SwitchReading::default(),
        };

        let status = snapshot.switch;
        let mut details = Vec::new();
        if !status.detail.is_empty() {
            details.push(status.detail);
        }
        details.extend(link_problems);
        details.extend(nearly_full(&snapshot.tables));

        v1::Switch {
            gateway: self.config.gateway.id.into(),
            endpoint: self.config.switch.p4runtime.clone(),
            device_id: self.config.switch.device_id,
            state,
            detail: details.join("; "),
            epoch: self.epoch.borrow().unwrap_or(0),
            planned: snapshot.planned as u64,
            refused: status.refused as u64,
            resyncs: status.resyncs,
            resync_us: status.last_resync.map_or(0, |time| time.as_micros() as u64),
            tables: snapshot.tables,
            // The programs that have this table also answer the test packets in tunnels between gateways.
            answers_tunnel_checks: self.program_table_ids.contains(&SecondChanceTable::TABLE_ID),
            drops_read: drops.is_some(),
            drops: drops.unwrap_or_default(),
            packet_ins: snapshot.packet_ins,
            packet_outs: snapshot.packet_outs,
            applied: snapshot.applied,
            attached: snapshot.attached as u64,
            endpoints: snapshot.endpoints.to_vec(),
            silent_ms: snapshot.silent_since.map(|since| since.elapsed().as_millis() as u64),
        }
    }

    async fn read_switch(&self, session: &Session, snapshot: &Snapshot) -> SwitchReading {
        let local = backend::ask_actor(&self.inputs, Input::Local);
        let read = async { tokio::join!(io::drops(session), session.read_port_states(), local) };
        let (drops, ports, arp) = match tokio::time::timeout(READ_WITHIN, read).await {
            Ok((drops, ports, local)) => {
                let arp = local.map(|local| local.next_hops).unwrap_or_default();
                (drops.ok(), ports.ok().flatten(), arp)
            }
            Err(_) => Default::default(),
        };

        let site = &self.current_config.borrow().site;
        let dead_uplinks = match ports {
            Some(ports) => links::dead_uplinks(site, &ports, &arp),
            // The switch does not report links.
            None => links::silent_next_hops(site, Reachability { ports_down: &BTreeSet::new(), arp: &arp }),
        };
        let link_problems =
            if dead_uplinks.is_empty() { isolation_message(&snapshot.peers) } else { Some(dead_uplinks.join("; ")) };
        SwitchReading { drops, link_problems }
    }
}

/// The part of a switch's state that is not in the actor's snapshot.
#[derive(Default)]
struct SwitchReading {
    /// `None` if the counters could not be read.
    drops: Option<Vec<v1::DropCount>>,
    link_problems: Option<String>,
}

/// The state of this gateway's switch as text. A switch that does not answer may still have a session, so that comes
/// first.
pub(crate) fn state(snapshot: &Snapshot) -> String {
    if snapshot.silent_since.is_some() { SwitchState::NoAnswer.into() } else { snapshot.switch.state.to_string() }
}

/// Message for answers that lack the switch's counters.
pub(crate) fn no_packet_counts(gateway: &str, why: impl Display) -> String {
    format!("the switch of gateway {gateway} gives no packet counts: {why}")
}

/// Message about tables that are nearly full.
fn nearly_full(tables: &[v1::TableUse]) -> Option<String> {
    let mut sentences = Vec::new();
    for v1::TableUse { table, entries, size } in tables {
        if *size > 0 && entries * 100 >= size * NEARLY_FULL_PERCENT {
            sentences.push(format!("table {table} has room for {} more entries", size.saturating_sub(*entries)));
        }
    }
    if sentences.is_empty() { None } else { Some(sentences.join("; ")) }
}

/// Message if no other gateway answers probes. It replaces the link states of a switch that does not report them.
fn isolation_message(peers: &BTreeMap<GatewayId, PeerView>) -> Option<String> {
    if peers.is_empty() || peers.values().any(|peer| peer.reachable) {
        return None;
    }
    Some("no other gateway answers its probes: is the link at a WAN port down?".to_owned())
}

async fn switch_of(peer: PeerChannel) -> Result<v1::Switch, CallError> {
    let request = GetRequest { local: true, ..Default::default() };
    let mut answer = DmuxClient::new(peer).get_switches(request).await?.into_inner();
    answer.switches.pop().ok_or_else(|| Status::not_found("the controller reports no switch").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nearly_full_table_is_reported() {
        let table = |table: &str, entries, size| v1::TableUse { table: table.into(), entries, size };
        assert_eq!(nearly_full(&[table("router", 89, 100), table("unused", 0, 0)]), None);
        let said = nearly_full(&[table("router", 90, 100), table("bucket", 100, 100)]).unwrap();
        assert_eq!(said, "table router has room for 10 more entries; table bucket has room for 0 more entries");
    }

    #[test]
    fn an_isolated_switch_is_reported() {
        let peer = |reachable| PeerView { rtt: None, loss_permille: 0, distance: None, reachable, watched: false };
        let peers = |all: &[bool]| (1..).map(GatewayId).zip(all.iter().map(|&r| peer(r))).collect::<BTreeMap<_, _>>();
        assert!(isolation_message(&peers(&[false, false])).is_some_and(|why| why.contains("WAN port")));
        for fine in [&[][..], &[true], &[false, true]] {
            assert_eq!(isolation_message(&peers(fine)), None, "{fine:?}");
        }
    }
}

//! `GetSwitches`: the state of each switch, as reported by its own controller.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_api::states::SwitchState;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, GetRequest};
use dmux_tables::internal::{SecondChanceTable, Table};
use dmux_wire::GatewayId;
use tokio::task::JoinSet;
use tonic::{Response, Status};

use crate::actor::inbox::{Input, Snapshot};
use crate::api::backend;
use crate::api::cluster::gateways::{ANSWER_WITHIN, silent_ms};
use crate::api::services::DmuxService;
use crate::calls::PeerChannel;
use crate::internal::Reachability;
use crate::model::{Gateway, NodeId};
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
    /// The switches, by gateway.
    pub(crate) async fn switches(&self, local: bool) -> Vec<v1::Switch> {
        if local {
            return vec![self.own_switch().await];
        }
        let others = async {
            let answering = self.store.reachable_members(ANSWER_WITHIN).await;
            tokio::join!(self.call_peers(&answering, PEER_DEADLINE, switch_of), self.gateway_reports(&answering, false))
        };
        let (own, (others, reports)) = tokio::join!(self.own_switch(), others);
        let raft = self.store.status();
        let others = others.into_iter().map(|(gateway, answer)| {
            answer.unwrap_or_else(|why| v1::Switch {
                gateway: gateway.id.0.into(),
                state: SwitchState::ControllerUnreachable.into(),
                detail: why,
                silent_ms: silent_ms(&raft, &reports, &gateway),
                ..Default::default()
            })
        });
        let mut switches: Vec<_> = others.chain([own]).collect();
        switches.sort_by_key(|s| s.gateway);
        switches
    }

    /// Calls the controllers of all other gateways concurrently, except those that are not `answering`.
    pub(crate) async fn call_peers<T, F>(
        &self,
        answering: &BTreeSet<NodeId>,
        within: Duration,
        ask: impl Fn(PeerChannel) -> F,
    ) -> Vec<(Gateway, Result<T, String>)>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let others: Vec<_> = self.store.read(|r| {
            let others = r.gateways().filter(|g| g.id != self.config.gateway_id());
            others.cloned().collect()
        });
        // Bounded by MAX_GATEWAYS, each with a deadline.
        let asked: JoinSet<_> = others
            .into_iter()
            .map(|gateway| {
                let answers = answering.contains(&gateway.node);
                let call = answers.then(|| ask(PeerChannel::at(&self.store, gateway.node, within)));
                async move {
                    let answer = match call {
                        Some(call) => call.await.map_err(|status| status.message().to_owned()),
                        None => Err("its controller does not answer".to_owned()),
                    };
                    (gateway, answer)
                }
            })
            .collect();
        asked.join_all().await
    }

    /// The answers of all other gateways' controllers, and a message for each that is missing.
    pub(crate) async fn peer_answers<T, F>(
        &self,
        within: Duration,
        ask: impl Fn(PeerChannel) -> F,
    ) -> (Vec<T>, Vec<String>)
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let answering = self.store.reachable_members(ANSWER_WITHIN).await;
        let (mut answers, mut silent) = (Vec::new(), Vec::new());
        for (gateway, answer) in self.call_peers(&answering, within, ask).await {
            match answer {
                Ok(answer) => answers.push(answer.into_inner()),
                Err(why) => silent.push(format!("gateway {} ({}) is missing: {why}", gateway.id, gateway.name)),
            }
        }
        silent.sort_unstable();
        (answers, silent)
    }

    async fn own_switch(&self) -> v1::Switch {
        let snapshot = self.snapshot.borrow().clone();
        let state = state(&snapshot);
        let (status, silent_since) = (snapshot.switch, snapshot.silent_since);
        let (drops, links) = match self.session().filter(|_| silent_since.is_none()) {
            Some(session) => {
                let local = backend::actor(&self.inputs, Input::Local);
                let read = async { tokio::join!(io::drops(&session), session.read_port_states(), local) };
                let (drops, ports, arp) = match tokio::time::timeout(READ_WITHIN, read).await {
                    Ok((drops, ports, local)) => {
                        let arp = local.map(|local| local.next_hops).unwrap_or_default();
                        (drops.ok(), ports.ok().flatten(), arp)
                    }
                    Err(_) => Default::default(),
                };
                let site = &self.current.borrow().site;
                let dead = match ports {
                    Some(ports) => links::dead_uplinks(site, &ports, &arp),
                    // The switch does not report links.
                    None => links::silent_next_hops(site, Reachability { ports_down: &BTreeSet::new(), arp: &arp }),
                };
                let dead = Some(dead.join("; "));
                (drops, dead.filter(|dead| !dead.is_empty()).or_else(|| isolation_message(&snapshot.peers)))
            }
            None => (None, None),
        };
        let detail = [Some(status.detail).filter(|detail| !detail.is_empty()), links, nearly_full(&snapshot.tables)];
        v1::Switch {
            gateway: self.config.gateway.id.into(),
            endpoint: self.config.switch.p4runtime.clone(),
            device_id: self.config.switch.device_id,
            state,
            detail: detail.into_iter().flatten().collect::<Vec<_>>().join("; "),
            epoch: self.epoch.borrow().unwrap_or(0),
            planned: snapshot.planned as u64,
            refused: status.refused as u64,
            resyncs: status.resyncs,
            resync_us: status.last_resync.map_or(0, |d| d.as_micros() as u64),
            tables: snapshot.tables,
            answers_tunnel_checks: self.tables.contains(&SecondChanceTable::TABLE_ID),
            drops_read: drops.is_some(),
            drops: drops.unwrap_or_default(),
            packet_ins: snapshot.packet_ins,
            packet_outs: snapshot.packet_outs,
            applied: snapshot.applied,
            attached: snapshot.attached as u64,
            endpoints: snapshot.endpoints.to_vec(),
            silent_ms: silent_since.map(|since| since.elapsed().as_millis() as u64),
        }
    }
}

/// The state as text.
pub(crate) fn state(snapshot: &Snapshot) -> String {
    snapshot.silent_since.map_or_else(|| snapshot.switch.state.to_string(), |_| SwitchState::NoAnswer.into())
}

/// Message for answers that lack the switch's counters.
pub(crate) fn no_packet_counts(gateway: &str, why: &str) -> String {
    format!("the switch of gateway {gateway} gives no packet counts: {why}")
}

/// Message about tables that are nearly full.
fn nearly_full(tables: &[v1::TableUse]) -> Option<String> {
    let full = tables.iter().filter(|table| table.size > 0 && table.entries * 100 >= table.size * NEARLY_FULL_PERCENT);
    let said: Vec<_> = full
        .map(|table| {
            format!("table {} has room for {} more entries", table.table, table.size.saturating_sub(table.entries))
        })
        .collect();
    (!said.is_empty()).then(|| said.join("; "))
}

/// Message if no peer answers probes. It replaces the link states of a switch that does not report them.
fn isolation_message(peers: &BTreeMap<GatewayId, PeerView>) -> Option<String> {
    let nobody = !peers.is_empty() && peers.values().all(|peer| !peer.reachable);
    nobody.then(|| "no other gateway answers its probes: is the link at a WAN port down?".to_owned())
}

async fn switch_of(peer: PeerChannel) -> Result<v1::Switch, Status> {
    let request = GetRequest { local: true, ..Default::default() };
    let answer = DmuxClient::new(peer).get_switches(request).await?;
    answer.into_inner().switches.pop().ok_or_else(|| Status::not_found("the controller reports no switch"))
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

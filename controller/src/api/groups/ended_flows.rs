//! A background task that frees the switch's flow table: of the flows whose server has left, and of the idlest flows
//! when the table is full.
//!
//! An anycast group is a load-balanced address and port, and its members are its servers. The switch keeps each flow to
//! a member in a cell, which is one index of its registers. When the member leaves, the switch ends the flow only with
//! the client's next packet. An idle client may never send one, and its flow would keep a port for two hours. A client
//! that repeats a segment sends it up to two minutes late.
//!
//! So this task clears the cells. It also has the actor, the controller's central task, "prod" both ends of each TCP
//! connection: make them send a segment now, which gets a reset.
//!
//! ```text
//!   the actor counts a departure ─▶ read all cells ─▶ those whose member is gone ─▶ clear ─▶ prod
//!   or the table is full ─────────▶ read all cells ─▶ the idlest ─────────────────▶ clear ─▶ prod
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_p4rt::client::{Session, WriteError};
use dmux_tables::internal::MemberKey;
use dmux_wire::internal::twin;
use thiserror::Error;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use crate::actor::clock::SwitchClock;
use crate::actor::groups::membership::Membership;
use crate::actor::inbox::Input;
use crate::api::backend;
use crate::api::services::GroupsService;
use crate::groups::Cell;
use crate::internal::census::{EndedFlow, member_key};
use crate::switch::flow_cells::{self, ReadError};

/// Interval of questions to the actor. A member that returns within it keeps its idle flows.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Wait after the start, in which other gateways report their members. Before that, their flows would seem to have
/// none.
const START_DELAY: Duration = Duration::from_secs(10);
/// Connections that are ended together, and the pause after them. The switch may pass their segments to the controller,
/// which has a rate limit.
const BURST: usize = 25;
const BURST_PAUSE: Duration = Duration::from_millis(50);
/// The most connections whose ends are prodded after one reading. Further ones get their reset with their next segment.
const MAX_PRODDED: usize = 5_000;

#[derive(Debug, Error)]
enum SweepError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("the controller stops")]
    Stopping,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    MemberLeft,
    TableFull,
}

/// The task. `server.rs` spawns it.
pub(crate) struct EndedFlowsTask {
    session: watch::Receiver<Option<Session>>,
    inputs: mpsc::Sender<Input>,
}

impl EndedFlowsTask {
    pub(crate) fn new(service: &GroupsService) -> Self {
        Self { session: service.session.clone(), inputs: service.inputs.clone() }
    }

    /// Runs until the controller stops. The switch is read once at the start, after members have left, and while its
    /// table is full.
    pub(crate) async fn run(self) {
        sleep(START_DELAY).await;

        // The actor has a counter that grows whenever a member or a gateway leaves. These are its values at two earlier
        // times.
        let mut departures_swept = None;
        let mut departures_at_last_poll = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let asked =
                backend::ask_actor(&self.inputs, |reply| Input::Membership(Membership::Departures(reply))).await;
            let Ok(departures) = asked else { return };
            let session = self.session.borrow().clone();
            let Some((departures, session)) = departures.zip(session) else { continue };

            // This compares the count of the previous poll, and not the present one, so that each departed member has
            // had one interval to return.
            let has_unswept_departures = departures_at_last_poll != departures_swept;
            let is_due = has_unswept_departures || departures.is_full;
            departures_at_last_poll = Some(departures.count);
            if !is_due {
                continue;
            }
            match self.sweep(&session, departures.clock).await {
                Ok(()) => departures_swept = departures_at_last_poll,
                // A switch whose registers can never be read, such as an old BMv2, frees the cells only when they expire.
                Err(SweepError::Read(why)) if why.is_lasting() => departures_swept = departures_at_last_poll,
                Err(why) => tracing::debug!(%why, "the flows of members that have left are not ended yet"),
            }
        }
    }

    /// Reads the switch once, and ends the flows of departed members, or else the idlest ones if the table is full.
    async fn sweep(&self, session: &Session, clock: SwitchClock) -> Result<(), SweepError> {
        let used = flow_cells::read(session, || clock.now_us()).await?;

        let orphans = self.without_member(used.open(Some(clock.now_us())).copied().collect()).await?;
        if !orphans.is_empty() {
            tracing::info!(flows = orphans.len(), "the flows of members that have left end");
            return self.end_flows(session, &orphans, Cause::MemberLeft).await;
        }

        let mut idlest = used.idlest(clock.now_us());
        idlest.truncate(MAX_PRODDED);
        if !idlest.is_empty() {
            tracing::warn!(
                flows = idlest.len(),
                "the table of TCP flows is full, so the idlest end; add flow_addresses"
            );
        }
        self.end_flows(session, &idlest, Cause::TableFull).await
    }

    /// Ends these flows, each given with the index of its cell.
    async fn end_flows(&self, session: &Session, flows: &[(usize, Cell)], cause: Cause) -> Result<(), SweepError> {
        let (prodded, others) = flows.split_at(flows.len().min(MAX_PRODDED));
        flow_cells::clear(session, &indexes(others)).await?;

        // A cell is cleared just before its server is prodded, so that no new client has it in between.
        for burst in prodded.chunks(BURST) {
            // The reading may be seconds old by now, so cells that have changed since are left out.
            let mut burst = flow_cells::unchanged(session, burst).await?;
            if cause == Cause::MemberLeft {
                burst = self.without_member(burst).await?;
            }

            let connections = connections(session, &burst).await?;
            flow_cells::clear(session, &indexes(&burst)).await?;
            if !connections.is_empty() {
                self.inputs.send(Input::FlowsEnded(connections)).await.map_err(|_| SweepError::Stopping)?;
                sleep(BURST_PAUSE).await;
            }
        }
        Ok(())
    }

    /// The flows whose member is gone, so that the actor plans no entry for it in the switch.
    async fn without_member(&self, mut flows: Vec<(usize, Cell)>) -> Result<Vec<(usize, Cell)>, SweepError> {
        let gone = self.not_planned(flows.iter().map(|(_, cell)| member_key(cell)).collect()).await?;
        flows.retain(|(_, cell)| gone.contains(&member_key(cell)));
        Ok(flows)
    }

    /// The members among these for which the actor plans no entry in the switch.
    async fn not_planned(&self, members: BTreeSet<MemberKey>) -> Result<BTreeSet<MemberKey>, SweepError> {
        let keys = members.iter().map(|member| (*member).into()).collect();
        let asked = backend::ask_actor(&self.inputs, |reply| Input::Membership(Membership::Planned(keys, reply))).await;
        // The answer has each member's planned entry, in the order of the keys.
        let (planned, _) = asked.map_err(|_| SweepError::Stopping)?;

        let members = members.into_iter().zip(planned);
        Ok(members.filter(|(_, entry)| entry.is_none()).map(|(member, _)| member).collect())
    }
}

fn indexes(cells: &[(usize, Cell)]) -> Vec<usize> {
    cells.iter().map(|(index, _)| *index).collect()
}

/// The established TCP connections among these flows, with the real addresses of IPv6 clients.
async fn connections(session: &Session, cells: &[(usize, Cell)]) -> Result<Vec<EndedFlow>, ReadError> {
    let mut over_ipv4 = Vec::new();
    let mut over_ipv6 = Vec::new();
    let mut ipv6_cells = Vec::new();
    for (index, cell) in cells {
        let Some(flow) = EndedFlow::of(*index, *cell) else { continue };
        // A cell has an IPv4 address that stands in for an IPv6 client. Another register has the real one.
        if twin::STAND_INS.contains(*cell.flow(*index).client.ip()) {
            over_ipv6.push(flow);
            ipv6_cells.push(*index);
        } else {
            over_ipv4.push(flow);
        }
    }

    for (flow, address) in over_ipv6.iter_mut().zip(flow_cells::ipv6_clients(session, &ipv6_cells).await?) {
        flow.client.set_ip(address.into());
    }
    Ok([over_ipv4, over_ipv6].concat())
}

//! `Explain`, behind `dmux explain`: where the switch sends a client's packet for a protocol, and why to that router.
//!
//! ```text
//!   request ─▶ question ─▶ walk through the switch's tables ─▶ the actor's walk through its plan ─▶ answer
//!                               ▲──────────── again, if they differ ────────────┘
//! ```
//!
//! A router is a daemon that serves the tunnelled packets of one protocol. The actor is the controller's central task.
//! A question describes the packet. It comes from a client, or by a metalink: the attachment of a host on this
//! gateway's LAN.
//!
//! A walk is the series of table lookups that a packet makes. The plan is the set of entries that the actor wants the
//! switch to have. The answer lists each lookup with the entry in the switch and that in the plan, as proof. If the
//! switch cannot be read, the answer follows the plan alone.

mod decision;
mod metalinks;
pub(super) mod question;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, ExplainRequest};
use dmux_controller_core::model::filters::Service;
use dmux_p4rt::client::Session;
use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use tokio::sync::mpsc;
use tonic::{Code, Status};

use self::decision::{explanation, outcome};
use self::question::{MAX_LISTED, question};
use crate::actor::clock::WallClock;
use crate::actor::inbox::{Input, Snapshot};
use crate::actor::routers::explain::{PacketPath, PathQuestion, PlannedPath};
use crate::api::backend;
use crate::api::ipv6_entries::Ipv6Visit;
use crate::api::proofs::{NoProof, proof_of};
use crate::api::site::switches;
use crate::calls::PeerChannel;
use crate::config::ConfigFile;
use crate::internal::Ipv6View;
use crate::internal::explain::{ClientSeen, Hop, Presence, Question, Walk};
use crate::internal::model::{Gateway, MetalinkId, Mli, Model};
use crate::known_state::KnownState;
use crate::replicated::Replicated;
use crate::selection::LocalState;
use crate::switch::counters::RedCounters;
use crate::switch::io;

/// Deadline for the explanation of another gateway's controller.
const PEER_DEADLINE: Duration = Duration::from_secs(3);
/// Deadline for the actor's answer.
const ACTOR_DEADLINE: Duration = Duration::from_secs(2);
/// Maximum number of repeated readings after a difference between switch and plan, because an entry may have been
/// written meanwhile.
const MAX_REREADS: u32 = 3;
/// Pause before each of them.
const REREAD_PAUSE: Duration = Duration::from_millis(50);

/// The sources of an explanation.
pub(crate) struct Explainer<'a> {
    pub config: Arc<ConfigFile>,
    pub store: &'a Store<Replicated>,
    /// The replica, together with the registrations that were accepted without a quorum.
    pub known_state: &'a KnownState,
    /// The actor's inbox.
    pub inputs: &'a mpsc::Sender<Input>,
    /// `None` if the switch is not connected.
    pub session: Option<Session>,
    /// The layout of the switch's register that remembers the clients of draining routers.
    pub client_seen: ClientSeen,
    pub red_counters: RedCounters,
    pub snapshot: Snapshot,
    pub wall: &'a WallClock,
}

/// One packet's path in the switch and in the plan.
struct Comparison {
    in_switch: Result<PacketPath, NoProof>,
    in_plan: PlannedPath,
    /// The lookups in the switch: those of the packet, and then those of its answer. Empty if the switch cannot be
    /// read.
    proof: Vec<v1::Proof>,
}

impl Comparison {
    fn differs(&self) -> bool {
        self.proof.iter().any(|entry| entry.differs)
    }
}

impl Explainer<'_> {
    /// Answers, or forwards the request to the controller of the requested gateway.
    pub(crate) async fn explain(&self, request: ExplainRequest) -> Result<v1::Explanation, Status> {
        let own = self.config.gateway_id();
        if request.gateway != 0 && request.gateway != u32::from(own.0) {
            return self.forward(request).await;
        }

        // The MLI is a metalink's number at its gateway, and 0 means a packet from a client.
        let metalink = if request.mli == 0 { None } else { Some(MetalinkId { gateway: own, mli: Mli(request.mli) }) };
        let question = self.known_state.read(|r| match metalink {
            Some(id) => metalinks::question(r, &self.config, id, &request, self.wall.unix_ms()),
            None => question(r, self.config.gateway.address, &request),
        })?;
        let comparison = self.compare_until_settled(question).await?;

        let mut answer = self.known_state.read(|r| explanation(r, own, question, &comparison.in_plan));
        let protocol = Service::Protocol(question.destination.protocol);
        if let Ok(client) = request.client.parse()
            && let Some(prefix) = self.known_state.read(|r| r.denied_by(protocol, client))
        {
            answer.denied_by = prefix.to_string();
        }
        // The switch has stopped answering, which the plan does not show.
        if self.snapshot.silent_since.is_some() {
            answer.switch_state = switches::state(&self.snapshot);
        }

        answer.differs = comparison.differs();
        let Comparison { in_switch, in_plan, proof } = comparison;
        answer.proof = proof;
        let mut proof_of_answer = Vec::new();
        match &in_switch {
            Ok(PacketPath { there, .. }) => {
                // `there` is the packet's own walk. The lookups after it are those of the router's reply.
                proof_of_answer = answer.proof.split_off(there.hops().len());
                add_switch_outcome(&mut answer, there, &in_plan.local);
            }
            Err(why) => answer.no_proof = why.to_string(),
        }

        // The question has the IPv4 address that stands in for an IPv6 client.
        if let Ok(client) = request.client.parse::<Ipv6Addr>() {
            answer.client = client.to_string();
            self.add_ipv6_entries(client, question, &mut answer).await;
        }
        if let Some(id) = metalink {
            let walked = in_switch.as_ref().ok();
            answer.metalink = Some(self.metalink(id, walked, &in_plan, &answer.proof, proof_of_answer).await?);
        }
        Ok(answer)
    }

    /// Compares the switch with the plan, and repeats that a few times while they differ.
    async fn compare_until_settled(&self, question: Question) -> Result<Comparison, Status> {
        let mut comparison = self.compare(question).await?;
        for _ in 0..MAX_REREADS {
            if !comparison.differs() {
                break;
            }
            tokio::time::sleep(REREAD_PAUSE).await;
            comparison = self.compare(question).await?;
        }
        Ok(comparison)
    }

    async fn compare(&self, question: Question) -> Result<Comparison, Status> {
        let in_switch = self.walk_switch(question).await;
        let in_plan = self.planned_path(question, in_switch.as_ref().ok()).await?;

        let mut proof = Vec::new();
        if let Ok(path) = &in_switch {
            for (Hop { lookup, hit }, planned) in path.hops().zip(&in_plan.planned_entries) {
                proof.push(proof_of(lookup, *hit, *planned));
            }
        }
        Ok(Comparison { in_switch, in_plan, proof })
    }

    /// Adds the entries that translate an IPv6 client's packets to the proof.
    async fn add_ipv6_entries(&self, client: Ipv6Addr, question: Question, answer: &mut v1::Explanation) {
        // The client sends to the IPv6 address that belongs to this anycast address, which is called its twin.
        let anycast_address = question.service;
        let address = self.known_state.read(|r| Ipv6View(r).address_of(anycast_address));
        let Some((session, address)) = self.session.as_ref().zip(address) else { return };

        let service = Service::Protocol(question.destination.protocol);
        let visit = Ipv6Visit { client, service, address, twin: anycast_address };
        match visit.read(session, self.inputs).await {
            Ok(entries) => answer.proof = entries.around(std::mem::take(&mut answer.proof)),
            Err(why) => answer.no_proof = why.to_string(),
        }
        answer.differs |= answer.proof.iter().any(|entry| entry.differs);
    }

    /// Reads the entries that the packet hits and, if it comes by a metalink, those that its answer hits.
    async fn walk_switch(&self, question: Question) -> Result<PacketPath, NoProof> {
        let Some(session) = &self.session else {
            return Err(NoProof::Disconnected(self.snapshot.switch.detail.clone()));
        };
        let there = self.complete_walk(session, question.client, Walk::new(question)).await?;
        let back = match there.back() {
            Some(back) => Some(self.complete_walk(session, question.client, back).await?),
            None => None,
        };
        Ok(PacketPath { there, back })
    }

    /// Gives a walk what it asks for from the switch, until it has an outcome.
    async fn complete_walk(&self, session: &Session, client: Ipv4Addr, mut walk: Walk) -> Result<Walk, NoProof> {
        loop {
            // A draining router keeps the clients that have sent recently, and gets no new ones. A register of the
            // switch has each client's last time, from which its "presence" follows.
            if let Some(leaving) = walk.awaited_presence() {
                let cell = self.client_seen.cell(client, leaving.router);
                let seen = io::client_seen(session, cell).await.map_err(NoProof::unreadable)?;
                let now_us = self.snapshot.switch_clock.map(|clock| clock.now_us());
                walk.set_presence_of_cell(cell, self.client_seen.presence(seen, leaving.idle, now_us));
            }

            let Some(lookup) = walk.next() else { return Ok(walk) };
            let hit = io::best_entry(session, &lookup).await.map_err(NoProof::unreadable)?;
            walk.found(lookup, hit);
        }
    }

    /// Asks for the planned path, and for the planned entry of each lookup that was `walked` in the switch.
    async fn planned_path(&self, question: Question, walked: Option<&PacketPath>) -> Result<PlannedPath, Status> {
        let lookups = walked.into_iter().flat_map(PacketPath::hops).map(|hop| hop.lookup.clone()).collect();
        let leaving = walked.and_then(|path| path.there.leaving());
        let presence = leaving.map_or(Presence::Unknown, |leaving| leaving.presence);

        let asked = backend::ask_actor(self.inputs, |answer| {
            Input::Explain(PathQuestion { question, presence, lookups, answer })
        });
        match tokio::time::timeout(ACTOR_DEADLINE, asked).await {
            Ok(answer) => answer,
            Err(_) => Err(Status::unavailable("the controller is too busy to answer; ask again")),
        }
    }

    /// Passes a request to the controller of the gateway that it names.
    async fn forward(&self, request: ExplainRequest) -> Result<v1::Explanation, Status> {
        let gateway = self.store.read(|r| find_gateway(r, request.gateway))?;
        if request.local {
            return Err(Status::failed_precondition(format!(
                "this is the controller of gateway {}, not of {}",
                self.config.gateway.id, request.gateway
            )));
        }

        let Gateway { id, name, node, .. } = gateway;
        let mut client = DmuxClient::new(PeerChannel::at(self.store, node, PEER_DEADLINE));
        match client.explain(ExplainRequest { local: true, ..request }).await {
            Ok(answer) => Ok(answer.into_inner()),
            Err(why) if why.code() == Code::Unavailable => Err(Status::unavailable(format!(
                "the controller of gateway {id} ({name}) does not answer: {}",
                why.message()
            ))),
            Err(why) => Err(why),
        }
    }
}

fn find_gateway(model: &Model, id: u32) -> Result<Gateway, Status> {
    if let Some(gateway) = u16::try_from(id).ok().and_then(|id| model.gateway(GatewayId(id))) {
        return Ok(gateway.clone());
    }
    let known: Vec<_> =
        model.gateways().take(MAX_LISTED).map(|known| format!("{} ({})", known.id, known.name)).collect();
    Err(Status::not_found(format!("there is no gateway {id}; there are {}", known.join(", "))))
}

/// Adds what the walk through the switch has found to an answer that so far follows the plan.
fn add_switch_outcome(answer: &mut v1::Explanation, walk: &Walk, local: &LocalState) {
    answer.outcome = outcome(walk, local);
    if let (Some(draining), Some(leaving)) = (&mut answer.draining, walk.leaving()) {
        draining.cell_read = leaving.presence != Presence::Learning;
        draining.cell = leaving.cell;
    }
}

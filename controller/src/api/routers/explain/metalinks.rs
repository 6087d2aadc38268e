//! `Explain` for packets that come by a metalink: the metalink, and whether the switch carries out its promise.
//!
//! A metalink is the attachment of an endpoint, a host on a gateway's LAN, to a network, with a promised rate; its
//! number at that gateway is the MLI. It determines the packet's sender and destination. The explanation follows both
//! directions: the endpoint's packet (rx), and the router's answer (tx).
//!
//! The plan is the set of entries that the controller wants the switch to have, and a walk is the series of lookups
//! that a packet makes. A metalink's `cell` is its index in the switch's counter arrays.

use dmux_api::v1::{self, ExplainRequest};
use dmux_tables::internal::{EndpointTable, MetalinkRxTable, MetalinkTxTable, Table};
use tonic::Status;

use super::Explainer;
use super::decision::outcome;
use crate::actor::routers::explain::{PacketPath, PlannedPath};
use crate::api::access::messages::metalink_to_api;
use crate::api::names::GatewayNames;
use crate::config::ControllerConfig;
use crate::internal::explain::{Question, Walk};
use crate::internal::model::{Cell, Metalink, MetalinkId, Mli, Model, ReleasedMetalink};
use crate::internal::plan::{Entry, Key};
use crate::switch::counters;

/// Tables in which each metalink has its own entries.
const OWN_TABLES: [&str; 3] = [EndpointTable::NAME, MetalinkRxTable::NAME, MetalinkTxTable::NAME];

/// Checks a request about a metalink of this gateway. `now` is in ms since the Unix epoch.
pub(crate) fn question(
    model: &Model,
    config: &ControllerConfig,
    id: MetalinkId,
    request: &ExplainRequest,
    now: u64,
) -> Result<Question, Status> {
    let ExplainRequest { client, client_port, protocol, provider, service, .. } = request;
    let names_sender = !client.is_empty() || *client_port != 0;
    let names_destination = !service.is_empty() || *protocol != 0 || *provider != 0;
    if names_sender || names_destination {
        let why =
            "a metalink determines the sender and the destination: leave client, protocol, provider and service out";
        return Err(Status::invalid_argument(why));
    }

    let question = Question::by_metalink(find(model, id, now)?, &config.site, config.gateway.address);
    question.ok_or_else(|| Status::internal(format!("metalink {} has numbers that no switch supports", id.mli.0)))
}

/// The metalink with this id. For one that has ended recently, the error says when and why.
fn find(model: &Model, id: MetalinkId, now: u64) -> Result<&Metalink, Status> {
    if let Some(metalink) = model.metalink(id) {
        return Ok(metalink);
    }

    let Mli(mli) = id.mli;
    let gateway = GatewayNames::of(model).name(id.gateway);
    let Some(ReleasedMetalink { owner, at, given_back }) = model.released_metalink(id) else {
        let text = format!("there is no metalink {mli} at gateway {gateway}; `dmux get metalinks` lists them");
        return Err(Status::not_found(text));
    };

    let why = match given_back {
        Some(why) => format!("its gateway could not program its switch and rolled the claim back: {why}"),
        None => "it was released or revoked, or its lease ended".into(),
    };
    let seconds = now.saturating_sub(at) / 1000;
    Err(Status::not_found(format!(
        "metalink {mli} of gateway {gateway}, {} to protocol {}, ended {seconds} s ago: {why}",
        owner.endpoint, owner.metanet.protocol
    )))
}

impl Explainer<'_> {
    /// The state of the metalink itself. `walked` is the packet's path through the switch, if the switch could be read;
    /// `there` and `back` are the switch's entries beside the planned ones, for the packet and for its answer.
    pub(crate) async fn metalink(
        &self,
        id: MetalinkId,
        walked: Option<&PacketPath>,
        plan: &PlannedPath,
        there: &[v1::Proof],
        back: Vec<v1::Proof>,
    ) -> Result<v1::ExplainedMetalink, Status> {
        // It may have been released since the request was checked.
        let (mut metalink, cell) = self.store.read(|r| {
            let found = find(r, id, self.wall.unix_ms());
            found.map(|metalink| (metalink_to_api(r, metalink), metalink.cell))
        })?;

        let differs =
            there.iter().chain(&back).any(|entry| entry.differs && OWN_TABLES.contains(&entry.table.as_str()));
        if let Some(why) = &plan.not_programmed {
            metalink.not_programmed.clone_from(why);
        } else if differs {
            metalink.not_programmed = "its entries in the switch differ from the plan".to_owned();
        } else {
            metalink.programmed = true;
        }

        let mut explained = v1::ExplainedMetalink { metalink: Some(metalink), back, ..Default::default() };
        if let Some(walk) = &plan.planned.back {
            explained.planned_outcome = outcome(walk, &plan.local);
        }
        let Some(path) = walked else { return Ok(explained) };

        let rx_key = first_hit(&path.there, |key| matches!(key, Key::MetalinkRx(_)));
        explained.rx = self.counters(rx_key, cell).await;
        if let Some(walk) = &path.back {
            let tx_key = first_hit(walk, |key| matches!(key, Key::MetalinkTx(_)));
            explained.tx = self.counters(tx_key, cell).await;
            explained.outcome = outcome(walk, &plan.local);
        }
        Ok(explained)
    }

    /// The counters of an entry; `None` if the switch cannot be read any more.
    async fn counters(&self, entry: Option<Key>, cell: Cell) -> Option<v1::DirectionUse> {
        let (session, key) = self.session.as_ref().zip(entry)?;
        let read = counters::read_one(session, self.red_counters, &key, cell).await;
        read.ok().flatten().map(counters::Direction::to_api)
    }
}

/// The key of the first entry that the walk hit and that `is_wanted`.
fn first_hit(walk: &Walk, is_wanted: impl Fn(&Key) -> bool) -> Option<Key> {
    walk.hops().iter().filter_map(|hop| hop.hit.as_ref().map(Entry::key)).find(is_wanted)
}

//! The `Peering` service, behind `dmux peer` (proto/dmux/api/v1/peering.proto).
//!
//! A peer is another operator's cluster, with which this one shares protocol routers: the daemons that serve clients'
//! tunnelled packets. One side makes a token (`InvitePeer`), and the other accepts it (`AcceptPeer`). Each side then
//! chooses the protocols whose routers it exports and imports (`PutPeer`). This file checks the requests and proposes
//! the changes; `crate::peering` has the connections between the clusters.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use dmux_api::v1::peering_server::Peering;
use dmux_api::v1::{self, GetRequest};
use dmux_wire::GatewayId;
use tonic::{Code, Request, Response, Status};

use super::proposal::propose;
use super::services::DmuxService;
use super::{audit, backend};
use crate::internal::model::peering::{
    ClusterId, ForeignGateway, PeerCluster, PeerSettings, PeeringChange, PeeringRefusal, Reason, destination_text,
    parse_destination,
};
use crate::internal::model::{Level, Model};
use crate::messages::peer_state;
use crate::peering::Token;

/// Time for which a token is valid, if the request names none.
const DEFAULT_VALID_FOR: Duration = Duration::from_hours(24);
const MAX_VALID_FOR: Duration = Duration::from_hours(30 * 24);

/// The implementation of the `Peering` service.
pub(super) struct PeersService {
    pub controller: Arc<DmuxService>,
}

fn status_of(PeeringRefusal { reason, text }: PeeringRefusal) -> Status {
    Status::new(if reason == Reason::Unavailable { Code::Unavailable } else { Code::InvalidArgument }, text)
}

/// An optional string of a request, which protobuf sends as an empty one if it is absent.
fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

impl PeersService {
    /// Waits for the latest state, and checks that the cluster can peer.
    async fn check_can_peer(&self) -> Result<(), Status> {
        let store = &self.controller.store;
        backend::catch_up_with_cluster(store, self.controller.proposal_deadline()).await?;
        // All controllers must support the format version that has peering.
        backend::require_format(store, Level::V21).await.map_err(|status| Status::unavailable(status.message()))?;

        // A cluster introduces itself to a peer with its description, so it can peer only if it can make one.
        match store.read(|r| r.description(None)) {
            Ok(_) => Ok(()),
            Err(refusal) => Err(Status::failed_precondition(refusal.text)),
        }
    }

    /// Proposes a change, and waits until this replica has it.
    async fn change(&self, change: PeeringChange) -> Result<(), Status> {
        let DmuxService { store, wall, .. } = &*self.controller;
        let within = self.controller.proposal_deadline();
        propose(store, change.at(wall.unix_ms()), within).await?;
        backend::catch_up_with_cluster(store, within).await
    }

    /// The id and the latest settings of the peer with this name.
    async fn find_peer(&self, name: &str) -> Result<(ClusterId, PeerSettings), Status> {
        let store = &self.controller.store;
        backend::catch_up_with_cluster(store, self.controller.proposal_deadline()).await?;
        let found = store.read(|r| r.peer_named(name).map(|peer| (peer.description.cluster, peer.settings.clone())));
        found.ok_or_else(|| Status::not_found(format!("there is no peer {name:?}; `dmux get peers` lists all")))
    }

    /// The answer to a call that has changed this peer.
    fn changed_peer(&self, id: ClusterId) -> Result<Response<v1::Peer>, Status> {
        let peer = self.controller.store.read(|r| r.peer(id).map(|peer| self.controller.peer_message(r, peer)));
        peer.map(Response::new).ok_or_else(|| Status::aborted("the peer was removed meanwhile"))
    }

    /// Counts the refusal of a token for the metrics, and returns its status.
    fn refuse_token(&self, refusal: PeeringRefusal) -> Status {
        self.controller.peering.count_refusal(&refusal);
        status_of(refusal)
    }
}

/// Parses the list that a request gives. If it gives none, the `present` list stays.
fn list_or_present<T: Ord, E: Display>(
    given: Option<v1::DestinationList>,
    present: BTreeSet<T>,
    parse: fn(&str) -> Result<T, E>,
) -> Result<BTreeSet<T>, Status> {
    let Some(given) = given else { return Ok(present) };

    let mut list = BTreeSet::new();
    for text in &given.destinations {
        list.insert(parse(text).map_err(|why| Status::invalid_argument(format!("{text:.80}: {why}")))?);
    }
    Ok(list)
}

#[tonic::async_trait]
impl Peering for PeersService {
    async fn invite_peer(&self, request: Request<v1::InvitePeerRequest>) -> Result<Response<v1::Invitation>, Status> {
        let v1::InvitePeerRequest { name, valid_for_ms } = request.into_inner();
        let valid_for = if valid_for_ms == 0 { DEFAULT_VALID_FOR } else { Duration::from_millis(valid_for_ms.into()) };
        if valid_for > MAX_VALID_FOR {
            return Err(Status::invalid_argument("a token is valid for 30 days at most"));
        }

        self.check_can_peer().await?;
        let (token, change) = self.controller.peering.invite(valid_for, non_empty(name)).map_err(status_of)?;
        self.change(change).await?;
        Ok(Response::new(v1::Invitation { token: token.text(), expires_at_ms: token.expires_at }))
    }

    async fn accept_peer(&self, request: Request<v1::AcceptPeerRequest>) -> Result<Response<v1::Peer>, Status> {
        let v1::AcceptPeerRequest { token, name } = request.into_inner();
        let token = Token::parse(&token).map_err(|refusal| self.refuse_token(refusal))?;
        let name = non_empty(name);
        audit::note_change(&format!("peer {}: token accepted", name.as_ref().unwrap_or(&token.name)));

        self.check_can_peer().await?;
        let change =
            self.controller.peering.accept(&token, name).await.map_err(|refusal| self.refuse_token(refusal))?;
        self.change(change).await?;
        self.changed_peer(token.cluster)
    }

    async fn put_peer(&self, request: Request<v1::PutPeerRequest>) -> Result<Response<v1::Peer>, Status> {
        let request = request.into_inner();
        let (peer, present) = self.find_peer(&request.name).await?;
        let settings = PeerSettings {
            exports: list_or_present(request.exports, present.exports, parse_destination)?,
            imports: list_or_present(request.imports, present.imports, str::parse)?,
            margin_ms: request.margin_ms.unwrap_or(present.margin_ms),
            max_routers: request.max_routers.unwrap_or(present.max_routers),
            expire_after_ms: request.expire_after_ms.unwrap_or(present.expire_after_ms),
        };
        self.change(PeeringChange::Configure { peer, settings }).await?;
        self.changed_peer(peer)
    }

    async fn remove_peer(&self, request: Request<v1::PeerName>) -> Result<Response<v1::PeerName>, Status> {
        let (peer, _) = self.find_peer(&request.get_ref().name).await?;
        self.change(PeeringChange::Remove { peer }).await?;
        Ok(Response::new(request.into_inner()))
    }

    async fn get_peers(&self, _: Request<GetRequest>) -> Result<Response<v1::Peers>, Status> {
        let mut peers: Vec<_> =
            self.controller.store.read(|r| r.peers().map(|peer| self.controller.peer_message(r, peer)).collect());
        peers.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Response::new(v1::Peers { peers }))
    }
}

impl DmuxService {
    /// A peer as `dmux get peers` shows it. `exports` are the protocols that this cluster shares, `offers` those that
    /// the peer shares, and `imports` those that this cluster takes. Guests are the peer's routers that have registered
    /// at this cluster's gateways.
    fn peer_message(&self, model: &Model, peer: &PeerCluster) -> v1::Peer {
        let PeerCluster { description, settings, .. } = peer;
        let (state, detail) = peer_state(peer, self.store.has_quorum());
        let refusals = peer.refusals.iter().map(|(reason, refusal)| v1::PeerRefusal {
            reason: reason.clone(),
            count: refusal.count,
            last_at_ms: refusal.at,
            last: refusal.text.clone(),
        });
        let sites = model.foreign_sites().filter(|(_, gateway)| gateway.peer == description.cluster);

        v1::Peer {
            name: peer.name.clone(),
            state: state.into(),
            detail,
            lost_since_ms: peer.lost.as_ref().map(|lost| lost.since),
            prefix: description.prefix.to_string(),
            addresses: description.addresses.clone(),
            exports: settings.exports.iter().copied().map(destination_text).collect(),
            imports: settings.imports.iter().map(ToString::to_string).collect(),
            offers: description.exports.iter().copied().map(destination_text).collect(),
            margin_ms: settings.margin_ms,
            max_routers: settings.max_routers,
            expire_after_ms: settings.expire_after_ms,
            gateways: peer.gateways.len() as u32,
            routers: model.imported_count(peer) as u32,
            guests: peer.guests.len() as u32,
            authorities: description.router_authorities.keys().map(ToString::to_string).collect(),
            refusals: refusals.collect(),
            sites: sites.map(|(alias, gateway)| self.foreign_gateway(model, alias, gateway)).collect(),
        }
    }

    /// A peer's gateway, with the result of this gateway's probes to it. `alias` is the id that it has in this cluster.
    pub(super) fn foreign_gateway(
        &self,
        model: &Model,
        alias: GatewayId,
        gateway: &ForeignGateway,
    ) -> v1::ForeignGateway {
        let probed = self.snapshot.borrow().peers.get(&alias).copied();
        let peer = model.peer(gateway.peer).map_or("", |peer| &peer.name);
        v1::ForeignGateway {
            id: alias.0.into(),
            name: format!("{peer}/{}", gateway.name),
            address: gateway.unicast.to_string(),
            probed_by: probed.map_or(0, |_| self.config.gateway.id.into()),
            reachable: probed.is_some_and(|probed| probed.reachable),
            rtt_us: probed.and_then(|probed| probed.rtt?.as_micros().try_into().ok()),
        }
    }
}

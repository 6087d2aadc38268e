//! The `Access` service: metanets, access links and metalinks for operators (proto/dmux/api/v1/access.proto).
//!
//! An access link is a gateway's LAN, its hosts are endpoints, and a metanet is a network that they attach to. A
//! metalink joins one endpoint to one metanet, with a promised rate for the time of a lease. All three are in the
//! replicated state, so any controller takes their changes. A call that claims or adjusts a metalink also waits until
//! that metalink's switch is programmed:
//!
//! ```text
//!   claim ─▶ the cluster applies it ─▶ this gateway's actor, or `AwaitMetalink` at the other gateway ─▶ answer
//! ```
//!
//! To claim a metalink is to request it. If the switch cannot take it, the claim is rolled back and the call fails. If
//! the switch is only slow, the claim holds, and the answer says why the metalink is not programmed yet. The actor is
//! the controller's central task, which writes the switch.

use std::ops::Bound;
use std::time::Duration;

use dmux_api::v1::access_client::AccessClient;
use dmux_api::v1::access_server::Access;
use dmux_api::v1::{self, GetRequest};
use dmux_wire::GatewayId;
use tokio::sync::oneshot;
use tonic::{Code, Request, Response, Status};

use super::messages::{
    claim_of, gateway_id, link_key, link_of, metalink_id, metalink_name, metalink_to_api, metanet_of, metanet_to_api,
};
use super::usage;
use crate::actor::inbox::Input;
use crate::api::names::{check_name, gateway_name};
use crate::api::parts::{self, Parts};
use crate::api::proposal::propose;
use crate::api::refusals::{invalid_argument, status_of};
use crate::api::services::AccessService;
use crate::api::{audit, backend};
use crate::attachment::NotProgrammed;
use crate::calls::PeerChannel;
use crate::internal::model::{AccessLink, Command, MetalinkId, Mli, Model, Refusal, Reply};
use crate::messages::metanet_id;

/// Maximum number of metalinks on a page, which keeps a page below gRPC's 4 MiB.
pub(crate) const MAX_PAGE: usize = 10_000;
/// Time for another controller's answer in addition to this controller's deadline.
const PEER_GRACE: Duration = Duration::from_secs(1);

/// Whether a switch has a metalink.
enum Programming {
    Done,
    /// It has not, or that is unknown, for this reason. The claim holds anyway.
    Pending(String),
}

impl AccessService {
    async fn propose(&self, command: Command) -> Result<(u64, Reply), Status> {
        propose(&self.store, command, self.proposal_deadline).await
    }

    /// Reads the state including all changes that any controller has acknowledged before.
    async fn read_latest<T>(&self, look: impl FnOnce(&Model) -> T) -> Result<T, Status> {
        backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        Ok(self.store.read(|r| look(r)))
    }

    /// Refuses a capacity that this gateway's switch cannot forward. The limits of other gateways are only in their own
    /// files, so `dmux status` checks those.
    fn check_own_switch_carries(&self, link: &AccessLink) -> Result<(), Status> {
        let Some(packet_rate) = self.current_config.borrow().routing.max_packet_rate else { return Ok(()) };
        if link.key.gateway != self.gateway {
            return Ok(());
        }

        let checked = self.store.read(|r| {
            // A link may always shrink, so that several links can come down to the limit one after the other.
            if r.access_link(&link.key).is_some_and(|before| link.capacity < before.capacity) {
                return Ok(());
            }
            let others = r.access_links_of(self.gateway).filter(|other| other.key != link.key);
            packet_rate.check_capacities(others.map(|other| other.capacity).chain([link.capacity]))
        });
        checked.map_err(|excess| {
            let gateway = gateway_name(&self.store, self.gateway);
            Status::failed_precondition(format!("gateway {gateway}: {excess}; give a lower capacity"))
        })
    }

    /// The metanets, by protocol and provider. Each is read separately, because its lists may be long.
    fn metanets(&self) -> impl Iterator<Item = v1::Metanet> + Send + 'static {
        let ids: Vec<_> = self.store.read(|r| r.metanets().map(|metanet| metanet.id).collect());
        let store = self.store.clone();
        ids.into_iter().filter_map(move |id| store.read(|r| Some(metanet_to_api(r, r.metanet(id)?))))
    }

    /// The metalink after a command that changed it.
    async fn latest_metalink(&self, id: MetalinkId) -> Result<Response<v1::Metalink>, Status> {
        let found = self.read_latest(|model| Some(metalink_to_api(model, model.metalink(id)?))).await?;
        found.map(Response::new).ok_or_else(|| status_of(&Refusal::NoSuchMetalink))
    }

    /// The metalink that was claimed or adjusted at log index `applied`, once its gateway's switch has it.
    async fn await_programmed(&self, id: MetalinkId, applied: u64) -> Result<Response<v1::Metalink>, Status> {
        let programming = if id.gateway == self.gateway {
            self.await_own_switch(id, applied).await?
        } else {
            self.await_other_switch(id, applied).await?
        };

        let mut metalink = self.latest_metalink(id).await?;
        match programming {
            Programming::Done => metalink.get_mut().programmed = true,
            Programming::Pending(why) => metalink.get_mut().not_programmed = why,
        }
        Ok(metalink)
    }

    /// Waits for this gateway's switch. Fails if it will never have the metalink.
    async fn await_own_switch(&self, id: MetalinkId, applied: u64) -> Result<Programming, Status> {
        let (reply, outcome) = oneshot::channel();
        self.inputs.send(Input::AwaitMetalink(id, applied, reply)).await.map_err(|_| backend::stopping())?;

        let Ok(answer) = tokio::time::timeout(self.proposal_deadline, outcome).await else {
            return Ok(Programming::Pending(format!(
                "the switch was not programmed within {:?}; that continues, and the claim is rolled back if it fails",
                self.proposal_deadline
            )));
        };
        match answer {
            Ok(Ok(())) => Ok(Programming::Done),
            Ok(Err(NotProgrammed(why))) => Err(status_of(&Refusal::NotProgrammed(why))),
            // The actor has dropped the request.
            Err(_) => Ok(Programming::Pending("too many callers wait for the switch; the claim stays valid".into())),
        }
    }

    /// Waits for another gateway's switch by a call to its controller, the only one that has the switch's state.
    async fn await_other_switch(&self, id: MetalinkId, applied: u64) -> Result<Programming, Status> {
        let node = self.store.read(|r| r.gateway(id.gateway).map(|gateway| gateway.node)).unwrap_or_default();
        // Most clusters configure the same deadline everywhere, and this call must outlast the peer's.
        let peer = PeerChannel::at(&self.store, node, self.proposal_deadline + PEER_GRACE);
        let request = v1::AwaitMetalinkRequest { id: Some(metalink_name(id)), applied };

        match AccessClient::new(peer).await_metalink(request).await.map(Response::into_inner) {
            Ok(metalink) if metalink.programmed => Ok(Programming::Done),
            Ok(metalink) => Ok(Programming::Pending(metalink.not_programmed)),
            // The claim was rolled back, or the metalink is gone.
            Err(status) if matches!(status.code(), Code::Aborted | Code::NotFound) => Err(status),
            Err(status) => {
                let gateway = gateway_name(&self.store, id.gateway);
                Ok(Programming::Pending(format!(
                    "the controller of gateway {gateway} does not report whether its switch has it: {}",
                    status.message()
                )))
            }
        }
    }
}

#[tonic::async_trait]
impl Access for AccessService {
    async fn put_metanet(&self, request: Request<v1::Metanet>) -> Result<Response<v1::PutMetanetReply>, Status> {
        let metanet = metanet_of(request.into_inner()).map_err(invalid_argument)?;
        let checked =
            self.store.read(|r| check_name(&metanet.name, r.metanet(metanet.id).map(|before| before.name.as_str())));
        checked.map_err(invalid_argument)?;
        self.propose(Command::PutMetanet { at: self.wall.unix_ms(), metanet }).await?;
        Ok(Response::new(v1::PutMetanetReply {}))
    }

    async fn delete_metanet(
        &self,
        request: Request<v1::MetanetName>,
    ) -> Result<Response<v1::DeleteMetanetReply>, Status> {
        let metanet = metanet_id(Some(&request.into_inner())).map_err(invalid_argument)?;
        let command = Command::RemoveMetanet { at: self.wall.unix_ms(), metanet };
        audit::note_command(&self.store, &command);
        if self.read_latest(|model| model.metanet(metanet).is_none()).await? {
            return Err(status_of(&Refusal::NoSuchMetanet));
        }
        self.propose(command).await?;
        Ok(Response::new(v1::DeleteMetanetReply {}))
    }

    async fn get_metanets(&self, _: Request<GetRequest>) -> Result<Response<v1::Metanets>, Status> {
        Ok(Response::new(v1::Metanets { metanets: self.metanets().collect() }))
    }

    type StreamMetanetsStream = Parts<v1::Metanets>;

    async fn stream_metanets(&self, request: Request<GetRequest>) -> Result<Response<Parts<v1::Metanets>>, Status> {
        if request.get_ref().up_to_date {
            backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        }
        Ok(parts::stream(parts::split_list(self.metanets(), |metanets| v1::Metanets { metanets })))
    }

    async fn put_access_link(
        &self,
        request: Request<v1::AccessLink>,
    ) -> Result<Response<v1::PutAccessLinkReply>, Status> {
        let link = link_of(&request.into_inner()).map_err(invalid_argument)?;
        self.check_own_switch_carries(&link)?;
        self.propose(Command::PutAccessLink { at: self.wall.unix_ms(), link }).await?;
        Ok(Response::new(v1::PutAccessLinkReply {}))
    }

    async fn remove_access_link(
        &self,
        request: Request<v1::AccessLinkName>,
    ) -> Result<Response<v1::RemoveAccessLinkReply>, Status> {
        let link = link_key(Some(&request.into_inner())).map_err(invalid_argument)?;
        let command = Command::RemoveAccessLink { at: self.wall.unix_ms(), link: link.clone() };
        audit::note_command(&self.store, &command);
        if self.read_latest(|model| model.access_link(&link).is_none()).await? {
            return Err(status_of(&Refusal::NoSuchAccessLink));
        }
        self.propose(command).await?;
        Ok(Response::new(v1::RemoveAccessLinkReply {}))
    }

    async fn get_capacity(&self, request: Request<GetRequest>) -> Result<Response<v1::Capacity>, Status> {
        let links = self.capacity(request.into_inner().gateway).await?;
        Ok(Response::new(v1::Capacity { links: links.collect() }))
    }

    type StreamCapacityStream = Parts<v1::Capacity>;

    async fn stream_capacity(&self, request: Request<GetRequest>) -> Result<Response<Parts<v1::Capacity>>, Status> {
        if request.get_ref().up_to_date {
            backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        }
        let links = self.capacity(request.into_inner().gateway).await?;
        Ok(parts::stream(parts::split_list(links, |links| v1::Capacity { links })))
    }

    async fn claim_metalink(
        &self,
        request: Request<v1::ClaimMetalinkRequest>,
    ) -> Result<Response<v1::Metalink>, Status> {
        let at = self.wall.unix_ms();
        let claim = claim_of(&request.into_inner(), at).map_err(invalid_argument)?;
        let gateway = claim.link.gateway;
        match self.propose(Command::ClaimMetalink { at, claim }).await? {
            (applied, Reply::Metalink { mli, .. }) => self.await_programmed(MetalinkId { gateway, mli }, applied).await,
            (_, other) => Err(Status::internal(format!("the cluster answered a claim with {other:?}"))),
        }
    }

    async fn renew_metalink(&self, request: Request<v1::MetalinkName>) -> Result<Response<v1::Metalink>, Status> {
        let metalink = metalink_id(Some(&request.into_inner())).map_err(invalid_argument)?;
        let gateway = gateway_name(&self.store, metalink.gateway);
        audit::note_change(&format!("metalink {} of gateway {gateway}: lease renewed", metalink.mli.0));
        match self.renewals.renew(metalink).await {
            Ok(Reply::Refused(refusal)) => Err(status_of(&refusal)),
            Ok(_) => self.latest_metalink(metalink).await,
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn adjust_metalink(
        &self,
        request: Request<v1::AdjustMetalinkRequest>,
    ) -> Result<Response<v1::Metalink>, Status> {
        let v1::AdjustMetalinkRequest { id, rate } = request.into_inner();
        let metalink = metalink_id(id.as_ref()).map_err(invalid_argument)?;
        let (applied, _) = self.propose(Command::AdjustMetalink { at: self.wall.unix_ms(), metalink, rate }).await?;
        self.await_programmed(metalink, applied).await
    }

    async fn await_metalink(
        &self,
        request: Request<v1::AwaitMetalinkRequest>,
    ) -> Result<Response<v1::Metalink>, Status> {
        let v1::AwaitMetalinkRequest { id, applied } = request.into_inner();
        let metalink = metalink_id(id.as_ref()).map_err(invalid_argument)?;
        if metalink.gateway != self.gateway {
            let gateway = gateway_name(&self.store, metalink.gateway);
            let why = format!("only the controller of gateway {gateway} can wait for its switch; call that one");
            return Err(Status::failed_precondition(why));
        }
        self.await_programmed(metalink, applied).await
    }

    async fn revoke_metalink(
        &self,
        request: Request<v1::MetalinkName>,
    ) -> Result<Response<v1::RevokeMetalinkReply>, Status> {
        let metalink = metalink_id(Some(&request.into_inner())).map_err(invalid_argument)?;
        self.propose(Command::ReleaseMetalink { at: self.wall.unix_ms(), metalink }).await?;
        Ok(Response::new(v1::RevokeMetalinkReply {}))
    }

    async fn get_use(&self, request: Request<GetRequest>) -> Result<Response<v1::Uses>, Status> {
        self.uses(request.into_inner()).await.map(Response::new)
    }

    type StreamUseStream = Parts<v1::Uses>;

    async fn stream_use(&self, request: Request<GetRequest>) -> Result<Response<Parts<v1::Uses>>, Status> {
        Ok(parts::stream(usage::in_parts(self.uses(request.into_inner()).await?)))
    }

    async fn list_metalinks(
        &self,
        request: Request<v1::ListMetalinksRequest>,
    ) -> Result<Response<v1::MetalinkPage>, Status> {
        let v1::ListMetalinksRequest { gateway, page_size, after } = request.into_inner();
        let only = match gateway {
            0 => None,
            id => Some(gateway_id(id).map_err(invalid_argument)?),
        };
        let after = after.map(|name| metalink_id(Some(&name))).transpose().map_err(invalid_argument)?;
        let size = match page_size as usize {
            0 => MAX_PAGE,
            size => size.min(MAX_PAGE),
        };
        Ok(Response::new(self.store.read(|r| page(r, only, after, size))))
    }
}

/// Up to `size` metalinks, of `only` one gateway or of all, that follow the one named `after`.
fn page(model: &Model, only: Option<GatewayId>, after: Option<MetalinkId>, size: usize) -> v1::MetalinkPage {
    let from = match (after, only) {
        (Some(after), _) => Bound::Excluded(after),
        (None, Some(gateway)) => Bound::Included(MetalinkId { gateway, mli: Mli(0) }),
        (None, None) => Bound::Unbounded,
    };

    let mut found =
        model.metalinks_from(from).take_while(|metalink| only.is_none_or(|only| metalink.link.gateway == only));
    let metalinks: Vec<_> = found.by_ref().take(size).map(|metalink| metalink_to_api(model, metalink)).collect();
    let has_more = found.next().is_some();
    let next = if has_more { metalinks.last().and_then(|last| last.id) } else { None };
    v1::MetalinkPage { metalinks, next }
}

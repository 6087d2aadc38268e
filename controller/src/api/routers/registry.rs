//! The `Registry` service: the registrations of protocol routers (proto/dmux/api/v1/registry.proto). A protocol router
//! is a daemon that serves one protocol's clients. The service has two kinds of caller:
//!
//! - Routers register, send keepalives and deregister. Their requests go to the registrar, a part of the controller's
//!   central task (the actor), which checks their signatures and treats them like the same requests in UDP datagrams.
//! - Operators list and drain routers, clear the penalties of those that have flapped, and revoke keys. Their changes
//!   are proposed to the cluster.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use dmux_api::v1::registry_server::Registry;
use dmux_api::v1::revoke_request::Key;
use dmux_api::v1::{self, GetRequest, RegistrationName};
use dmux_raft_store::Store;
use dmux_wire::ProtocolId;
use dmux_wire::control::{Deregister, Keepalive, Kind, RefusalCode, Refused, Register};
use tokio::sync::{mpsc, oneshot};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use crate::actor::clock::WallClock;
use crate::actor::inbox::Input;
use crate::api::backend::{require_format, stopping};
use crate::api::names::invitation_name;
use crate::api::other_controllers::ANSWER_WITHIN;
use crate::api::proposal::propose;
use crate::api::refusals::invalid_argument;
use crate::config::ControllerConfig;
use crate::internal::machines::MachinesView;
use crate::internal::model::{Command, Fingerprint, Level, Model, Registration, RegistrationKey, Reply};
use crate::registration::chain::certificate_fingerprint;
use crate::replicated::Replicated;

/// Maximum number of registrations on a page.
const MAX_PAGE: usize = 1000;
/// Metadata key of a refusal's reason: the name of a `RefusalCode`, without its prefix.
pub const REFUSAL_KEY: &str = "dmux-refusal";
/// Metadata key of the time after which a refused request may be repeated.
pub const RETRY_AFTER_KEY: &str = "dmux-retry-after-ms";

/// The implementation of the `Registry` service.
pub(crate) struct RegistryService {
    config: Arc<ControllerConfig>,
    store: Store<Replicated>,
    inputs: mpsc::Sender<Input>,
    wall: WallClock,
}

impl RegistryService {
    pub(crate) fn new(
        config: Arc<ControllerConfig>,
        store: Store<Replicated>,
        inputs: mpsc::Sender<Input>,
        wall: WallClock,
    ) -> Self {
        Self { config, store, inputs, wall }
    }

    /// Passes a request to the registrar and returns its answer. `Kind` is a message of the UDP protocol. Refusals
    /// become statuses.
    async fn ask_registrar(&self, kind: Kind) -> Result<Kind, Status> {
        let (reply, answer) = oneshot::channel();
        // Reject requests when the queue is full, so that no further ones accumulate here.
        match self.inputs.try_send(Input::RegistryCall(Box::new(kind), reply)) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => {
                return Err(Status::resource_exhausted("the controller is overloaded; try again"));
            }
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(stopping()),
        }

        match answer.await {
            Ok(Kind::Refused(refused)) => Err(refusal_status(&refused)),
            Ok(kind) => Ok(kind),
            // The actor has dropped the request.
            Err(_) => Err(Status::resource_exhausted("the controller is overloaded; try again")),
        }
    }

    async fn propose(&self, command: Command) -> Result<Reply, Status> {
        let within = Duration::from_millis(self.config.timers.propose_ms);
        propose(&self.store, command, within).await.map(|(_, reply)| reply)
    }
}

#[tonic::async_trait]
impl Registry for RegistryService {
    async fn register(&self, request: Request<v1::RegisterRequest>) -> Result<Response<v1::RegisterReply>, Status> {
        let v1::RegisterRequest { body, chain, signature } = request.into_inner();
        match self.ask_registrar(Kind::Register(Register { body, chain, signature })).await? {
            Kind::Accepted(accepted) => Ok(Response::new(v1::RegisterReply {
                keepalive_interval_ms: accepted.keepalive_interval_ms,
                expires_after_ms: accepted.expires_after_ms,
                gateway: accepted.gateway,
                sequence: accepted.sequence,
                held_ms: accepted.held_ms,
            })),
            other => Err(unexpected(&other)),
        }
    }

    async fn keepalive(&self, request: Request<v1::SessionRequest>) -> Result<Response<v1::SessionReply>, Status> {
        let v1::SessionRequest { body, signature } = request.into_inner();
        match self.ask_registrar(Kind::Keepalive(Keepalive { body, signature })).await? {
            Kind::KeepaliveAck(ack) => Ok(Response::new(v1::SessionReply { sequence: ack.sequence })),
            other => Err(unexpected(&other)),
        }
    }

    async fn deregister(&self, request: Request<v1::SessionRequest>) -> Result<Response<v1::SessionReply>, Status> {
        let v1::SessionRequest { body, signature } = request.into_inner();
        match self.ask_registrar(Kind::Deregister(Deregister { body, signature })).await? {
            Kind::DeregisterAck(ack) => Ok(Response::new(v1::SessionReply { sequence: ack.sequence })),
            other => Err(unexpected(&other)),
        }
    }

    async fn drain(&self, request: Request<v1::DrainRequest>) -> Result<Response<v1::DrainReply>, Status> {
        let request = request.into_inner();
        let key = key_of(request.registration.as_ref())?;
        self.propose(Command::Drain { at: self.wall.unix_ms(), key, draining: request.draining }).await?;
        Ok(Response::new(v1::DrainReply {}))
    }

    async fn clear_penalty(
        &self,
        request: Request<v1::ClearPenaltyRequest>,
    ) -> Result<Response<v1::ClearPenaltyReply>, Status> {
        let key = key_of(request.into_inner().registration.as_ref())?;
        require_format(&self.store, Level::V16).await?;
        let at = self.wall.unix_ms();
        let penalty = self.store.read(|r| r.penalty(&key, at)).map_or(0, |penalty| penalty.penalty);
        self.propose(Command::ClearPenalty { at, key }).await?;
        Ok(Response::new(v1::ClearPenaltyReply { penalty }))
    }

    async fn revoke(&self, request: Request<v1::RevokeRequest>) -> Result<Response<v1::RevokeReply>, Status> {
        let v1::RevokeRequest { key, note } = request.into_inner();
        let (fingerprint, subject) = match key {
            Some(Key::Fingerprint(text)) => (fingerprint_of(&text)?, String::new()),
            Some(Key::Certificate(der)) => {
                certificate_fingerprint(&der).map_err(|e| Status::invalid_argument(format!("certificate: {e}")))?
            }
            None => return Err(Status::invalid_argument("give a fingerprint or a certificate")),
        };
        let note = if note.is_empty() { subject } else { note };
        check_quorum_without(&self.store, fingerprint).await?;

        let at = self.wall.unix_ms();
        let ending = self.store.read(|r| MachinesView(r).invitations_ending_with(&fingerprint, at));
        let invitations = ending.iter().map(invitation_name).collect();
        match self.propose(Command::Revoke { at, fingerprint, note }).await? {
            Reply::Revoked { registrations, metalinks } => Ok(Response::new(v1::RevokeReply {
                fingerprint: fingerprint.to_string(),
                registrations,
                metalinks,
                invitations,
            })),
            other => Err(Status::internal(format!("the cluster answered a revocation with {other:?}"))),
        }
    }

    async fn unrevoke(&self, request: Request<v1::UnrevokeRequest>) -> Result<Response<v1::UnrevokeReply>, Status> {
        let fingerprint = fingerprint_of(&request.into_inner().fingerprint)?;
        self.propose(Command::Unrevoke { at: self.wall.unix_ms(), fingerprint }).await?;
        Ok(Response::new(v1::UnrevokeReply {}))
    }

    async fn get_revocations(&self, _: Request<GetRequest>) -> Result<Response<v1::Revocations>, Status> {
        let revocations = self.store.read(|r| {
            r.revocations()
                .map(|(fingerprint, revocation)| v1::Revocation {
                    fingerprint: fingerprint.to_string(),
                    revoked_at_ms: revocation.at,
                    note: revocation.note.clone(),
                })
                .collect()
        });
        Ok(Response::new(v1::Revocations { revocations }))
    }

    async fn list_registrations(
        &self,
        request: Request<v1::ListRegistrationsRequest>,
    ) -> Result<Response<v1::Registrations>, Status> {
        let request = request.into_inner();
        let after = request.after.as_ref().map(|name| key_of(Some(name))).transpose()?;
        let size = match request.page_size as usize {
            0 => MAX_PAGE,
            size => size.min(MAX_PAGE),
        };
        let now = self.wall.unix_ms();
        Ok(Response::new(self.store.read(|r| page(r, now, request.protocol, after, size))))
    }
}

/// Up to `size` registrations, of one `protocol` or of all (0), that follow the one named `after`.
fn page(model: &Model, now: u64, protocol: u32, after: Option<RegistrationKey>, size: usize) -> v1::Registrations {
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let all = model.registrations_from(from).map(|registered| &registered.registration);
    let mut wanted = all.filter(|known| protocol == 0 || u32::from(known.key.protocol.0) == protocol);

    let registrations: Vec<_> = wanted.by_ref().take(size).map(|known| registration(model, now, known)).collect();
    let has_more = wanted.next().is_some();
    let next = if has_more { registrations.last().and_then(|last| last.name.clone()) } else { None };
    v1::Registrations { registrations, next }
}

fn registration(model: &Model, now: u64, registration: &Registration) -> v1::Registration {
    let penalty = model.penalty(&registration.key, now);
    v1::Registration {
        name: Some(RegistrationName {
            protocol: registration.key.protocol.0.into(),
            router: registration.key.router.to_string(),
        }),
        provider: registration.provider.0,
        weight: registration.weight.into(),
        gateway: registration.gateway.0.into(),
        subject: registration.name.clone(),
        chain: registration.chain.iter().map(ToString::to_string).collect(),
        not_after: registration.not_after,
        sequence: registration.sequence,
        registered_at_ms: registration.registered_at,
        draining_since_ms: registration.draining,
        penalty: penalty.map_or(0, |penalty| penalty.penalty),
        reuse_at_ms: penalty.and_then(|penalty| penalty.reuse_at),
    }
}

/// The key of the registration that a request names.
fn key_of(name: Option<&RegistrationName>) -> Result<RegistrationKey, Status> {
    let invalid = |why: &str| Status::invalid_argument(format!("registration: {why}"));
    let Some(name) = name else { return Err(invalid("give a protocol and a router")) };
    let Ok(protocol @ 1..) = u16::try_from(name.protocol) else {
        return Err(invalid(&format!("protocol {} is not between 1 and 65535", name.protocol)));
    };
    let Ok(router) = name.router.parse() else {
        return Err(invalid("give the router as IPv4 address and UDP port, A.B.C.D:PORT"));
    };
    Ok(RegistrationKey { protocol: ProtocolId(protocol), router })
}

/// Parses the fingerprint in a request.
pub(in crate::api) fn fingerprint_of(text: &str) -> Result<Fingerprint, Status> {
    text.parse().map_err(invalid_argument)
}

fn unexpected(kind: &Kind) -> Status {
    Status::internal(format!("the registrar answered with {kind:?}"))
}

/// The gRPC status of a refusal, with the refusal's code and retry time as metadata.
fn refusal_status(refused: &Refused) -> Status {
    let reason = refused.code();
    let mut status = Status::new(code_of(reason), refused.text.clone());

    let name = reason.as_str_name();
    let name = name.strip_prefix("REFUSAL_CODE_").unwrap_or(name);
    status.metadata_mut().insert(REFUSAL_KEY, MetadataValue::from_static(name));
    if refused.retry_after_ms > 0 {
        status.metadata_mut().insert(RETRY_AFTER_KEY, MetadataValue::from(refused.retry_after_ms));
    }
    status
}

fn code_of(reason: RefusalCode) -> Code {
    use RefusalCode as R;

    match reason {
        R::Malformed
        | R::AddressMismatch
        | R::BadAddress
        | R::BadProtocol
        | R::BadProvider
        | R::BadWeight
        | R::BadChain
        | R::BadKey => Code::InvalidArgument,
        R::UnknownAuthority | R::ChainExpired | R::ChainNotYetValid | R::ChainInvalid | R::BadSignature => {
            Code::Unauthenticated
        }
        R::AddressNotCertified | R::ProviderNotCertified | R::ProtocolNotCertified | R::Revoked => {
            Code::PermissionDenied
        }
        R::Replayed | R::ClockSkew => Code::FailedPrecondition,
        R::NotRegistered => Code::NotFound,
        R::Busy | R::Limit | R::Dampened => Code::ResourceExhausted,
        R::ClusterUnavailable => Code::Unavailable,
        // The remaining codes are for endpoints and for servers of anycast groups.
        R::Unspecified
        | R::BadCookie
        | R::AuthenticationRequired
        | R::NotAttached
        | R::NoMetalinks
        | R::NoSuchMetanet
        | R::NotAdmitted
        | R::BadRate
        | R::NoRoom
        | R::NoSuchMetalink
        | R::Yields
        | R::NotProgrammed
        | R::NoSuchGroup
        | R::GroupNotCertified => Code::Unknown,
    }
}

/// Refuses the revocation of a key that the cluster needs for its quorum, because nobody could undo it.
pub(in crate::api) async fn check_quorum_without(store: &Store<Replicated>, key: Fingerprint) -> Result<(), Status> {
    let mut nodes_with_key = Vec::new();
    let mut remaining_voters = 0;
    for (node, chain) in store.voter_certificates(ANSWER_WITHIN).await {
        let keys: Vec<_> = chain.iter().flat_map(|der| certificate_fingerprint(der)).map(|(key, _)| key).collect();
        if keys.contains(&key) {
            nodes_with_key.push(format!("node {node}"));
        } else if store.read(|r| r.revoked(&keys).is_none()) {
            remaining_voters += 1;
        }
    }

    let voters = store.status().voters.len();
    // A single voter needs no connection to another.
    let keeps_quorum = voters == 1 || 2 * remaining_voters > voters;
    if nodes_with_key.is_empty() || keeps_quorum {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "the cluster would have no quorum without {}; run `dmux node remove` first, or install new keys there",
        nodes_with_key.join(" and ")
    )))
}

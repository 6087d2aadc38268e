//! The first messages of a connection between two operators' clusters, which are or want to be *peers*, and the
//! authentication of the other controller.
//!
//! ```text
//!  importer (TLS client)                                   exporter (TLS server)
//!     hello ── its description, and a token or its wanted imports ──▶ admit
//!  welcomed ◀─ a welcome with the exporter's description, or a refusal ─┘
//! ```
//!
//! A *description* names a cluster, its addresses and its CAs. With the token of an invitation, a cluster becomes a
//! peer. Without one, an existing peer subscribes to the *exports*, the routers that the other cluster offers it. A
//! cluster's *history* is a number that changes when it is restored from a backup.
//!
//! TLS proves only that each side has the key of its first certificate. Which CAs to trust depends on the peer or the
//! token, which is known only from the first message. So the chain is verified here.

use std::collections::BTreeSet;

use dmux_wire::Now;
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::wire::message::Kind;
use super::{Token, messages, wire};
use crate::admission::chain::{certificate_fingerprint, fingerprint};
use crate::model::peering::{ClusterId, Description, MAX_AUTHORITIES, MAX_PEER_ROUTERS, PeerSettings, PeeringChange};
use crate::model::peering::{PeeringRefusal, Reason};
use crate::model::{Destination, Fingerprint, Model};

/// The version of the protocol.
const VERSION: u32 = 1;

/// Maximum number of presented certificates: a chain, and all authorities.
const MAX_PRESENTED: usize = 8 + MAX_AUTHORITIES;

/// The role of the other controller in TLS.
#[derive(Debug, Clone, Copy)]
pub enum Side {
    Client,
    Server,
}

/// Verifies a controller's chain, which includes the certificate of its authority. Returns that authority.
///
/// Authorities are identified by their keys, so their certificates can be renewed.
pub fn authenticate(
    model: &Model,
    now: Now,
    chain: &[Vec<u8>],
    side: Side,
    authorities: &BTreeSet<Fingerprint>,
) -> Result<Fingerprint, PeeringRefusal> {
    let refuse = |why: &str| Reason::Certificate.because(format!("the controller's certificate {why}"));

    let keys = chain.iter().take(MAX_PRESENTED).map(|der| certificate_fingerprint(der).map(|(key, _)| key));
    let keys: Vec<_> = keys.collect::<Result<_, _>>().map_err(|_| refuse("cannot be read"))?;
    let chain: Vec<_> = chain.iter().take(MAX_PRESENTED).map(|der| CertificateDer::from(der.as_slice())).collect();
    let (leaf, issuers) = chain.split_first().ok_or_else(|| refuse("is missing"))?;

    // `keys` are in the order of the chain: the controller's own, then those of the issuers.
    if let Some(key) = model.revoked(&keys[..1]) {
        return Err(refuse(&format!("has the revoked key {key}")));
    }
    let leaf = EndEntityCert::try_from(leaf).map_err(|error| refuse(&format!("is not valid: {error}")))?;
    let usage = match side {
        Side::Client => KeyUsage::client_auth(),
        Side::Server => KeyUsage::server_auth(),
    };

    // Each presented certificate of a known authority is tried as the trust anchor.
    let mut refusal = refuse("is not of a CA that is known for its cluster; peer again with a new token");
    for (key, certificate) in keys[1..].iter().zip(issuers).filter(|(key, _)| authorities.contains(key)) {
        let Ok(anchor) = webpki::anchor_from_trusted_cert(certificate) else { continue };
        let time = UnixTime::since_unix_epoch(now.unix);
        match leaf.verify_for_usage(webpki::ALL_VERIFICATION_ALGS, &[anchor], issuers, time, usage, None, None) {
            Ok(_) => return Ok(*key),
            Err(webpki::Error::CertExpired { .. }) => refusal = refuse("has expired; renew it"),
            Err(webpki::Error::CertNotValidYet { .. }) => refusal = refuse("is not valid yet; check the clocks"),
            Err(_) => {}
        }
    }
    Err(refusal)
}

/// The exports that an importer requests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subscription {
    pub imports: BTreeSet<Destination>,
    pub max_routers: u32,
}

impl Subscription {
    /// The request to a cluster; empty unless it is a peer.
    pub fn of(model: &Model, to: ClusterId) -> Self {
        model.peer(to).map(|peer| Self::from(&peer.settings)).unwrap_or_default()
    }
}

impl From<&PeerSettings> for Subscription {
    fn from(settings: &PeerSettings) -> Self {
        Self { imports: settings.imported(), max_routers: settings.max_routers }
    }
}

/// The first message to a peer, or with its token to a new one.
pub fn hello(model: &Model, to: ClusterId, token: Option<&Token>) -> Result<wire::Message, PeeringRefusal> {
    let subscription = Subscription::of(model, to);
    let hello = wire::Hello {
        oldest_version: VERSION,
        cluster: Some(messages::to_cluster(&model.description(Some(to))?)),
        secret: token.map(|token| token.secret.to_vec()).unwrap_or_default(),
        imports: messages::to_destinations(&subscription.imports),
        max_routers: subscription.max_routers,
    };
    Ok(wire::Message { kind: Some(Kind::Hello(hello)) })
}

/// The answer to an admitted request.
pub fn welcome(model: &Model, to: ClusterId) -> Result<wire::Message, PeeringRefusal> {
    let cluster = Some(messages::to_cluster(&model.description(Some(to))?));
    let welcome = wire::Welcome { oldest_version: VERSION, cluster, applied: model.applied() };
    Ok(wire::Message { kind: Some(Kind::Welcome(welcome)) })
}

/// The message that refuses a request. It has this cluster's history and log index, by which the other side tells a
/// removed peering from lost state.
pub fn refusal(model: &Model, refusal: &PeeringRefusal) -> wire::Message {
    let refusal = wire::Refusal {
        reason: refusal.reason.code().into(),
        text: refusal.text.clone(),
        history: model.description(None).map_or(0, |own| own.history),
        applied: model.applied(),
    };
    wire::Message { kind: Some(Kind::Refusal(refusal)) }
}

/// Checks that this release has the oldest version of the protocol that the other side can use.
fn check_version(oldest: u32) -> Result<(), PeeringRefusal> {
    if oldest <= VERSION {
        return Ok(());
    }
    Err(Reason::LaterRelease.because(format!(
        "one cluster needs version {oldest} of the peering protocol, and the other has {VERSION}; upgrade that one"
    )))
}

/// An admitted request.
#[derive(Debug)]
pub enum Request {
    /// A cluster presents a valid token.
    Redeem(ClusterId, Box<PeeringChange>),
    /// A peer requests its exports.
    Subscribe(Box<Description>, Subscription),
}

/// Checks the first message of a controller that has connected with this chain.
pub fn admit(model: &Model, now: Now, chain: &[Vec<u8>], message: wire::Message) -> Result<Request, PeeringRefusal> {
    let Some(Kind::Hello(hello)) = message.kind else { return Err(messages::malformed("kind")) };
    check_version(hello.oldest_version)?;
    let description = messages::description(hello.cluster)?;
    let cluster = description.cluster;

    let has_token = !hello.secret.is_empty();
    if has_token {
        let authority = authenticate(model, now, chain, Side::Client, &description.controller_authorities)?;
        let invitation = fingerprint(&hello.secret);
        let name = model.check_invitation(now.unix_ms(), &invitation, cluster, authority)?;
        model.check_new_peer(cluster, &[authority].into(), &description.name, name)?;
        model.check_prefix_of(&description)?;
        return Ok(Request::Redeem(cluster, Box::new(PeeringChange::Redeem { invitation, description, authority })));
    }

    let peer = model.peer(cluster).ok_or_else(|| Reason::NotPeer.because("this cluster is not among its peers"))?;
    authenticate(model, now, chain, Side::Client, &peer.description.controller_authorities)?;
    peer.check_history(&description, None)?;
    let imports = messages::destinations(&hello.imports)?;
    Ok(Request::Subscribe(
        Box::new(description),
        Subscription { imports, max_routers: hello.max_routers.min(MAX_PEER_ROUTERS) },
    ))
}

/// Interprets a peer's refusal. [`Reason::NotPeer`] stays only if the peer has really removed the peering.
pub(super) fn refused_by(model: &Model, from: ClusterId, refusal: &wire::Refusal) -> PeeringRefusal {
    // A controller that lags, or whose cluster has lost its state, does not know of the peering either.
    let is_current = model.peer(from).is_some_and(|peer| {
        peer.is_confirmed && peer.description.history == refusal.history && peer.applied <= refusal.applied
    });
    match Reason::from_code(&refusal.reason) {
        Reason::NotPeer if is_current => {
            Reason::NotPeer.because("it has removed the peering; `dmux peer remove` it here, too")
        }
        Reason::NotPeer => Reason::Unavailable.because("it does not have this cluster as a peer"),
        reason => reason.because(format!("it refuses: {}", refusal.text)),
    }
}

/// Checks the answer to a [`hello`]. Returns the other cluster's description and log index.
pub fn welcomed(model: &Model, from: ClusterId, message: wire::Message) -> Result<(Description, u64), PeeringRefusal> {
    let welcome = match message.kind {
        Some(Kind::Welcome(welcome)) => welcome,
        Some(Kind::Refusal(refusal)) => return Err(refused_by(model, from, &refusal)),
        _ => return Err(messages::malformed("kind")),
    };
    check_version(welcome.oldest_version)?;

    let description = messages::description(welcome.cluster)?;
    if description.cluster != from {
        return Err(Reason::Conflict.because(format!("another cluster, {}, has its address", description.name)));
    }
    model.check_prefix_of(&description)?;
    Ok((description, welcome.applied))
}

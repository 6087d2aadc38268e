//! The state that the tasks of peering share, and the steps that several of them take: proposing a change, verifying a
//! peer's certificate, and greeting a peer.
//!
//! A *peer* is another operator's cluster. `export`, `import`, `invitation` and `tasks` add further methods to
//! [`Peering`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_controller_core::peering::{self, Side, Subscription, Token};
use dmux_raft_store::Store;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::connection::{Connection, Dial, unavailable};
use crate::actor::clock::{Clock, WallClock};
use crate::internal::model::peering::{ClusterId, Description, PeeringChange, PeeringRefusal, Reason};
use crate::internal::model::{Fingerprint, Refusal, Reply};
use crate::internal::{SeenCertificate, warn_from};
use crate::replicated::Replicated;

/// Timeout of a connection with its TLS handshake: two round trips of a line that is full.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

/// Deadline of a write or a linearizable read.
pub(super) const CLUSTER_WITHIN: Duration = Duration::from_secs(3);

/// Timeout of the first message of each side. The answer may wait for the other cluster.
pub(super) const GREET_WITHIN: Duration = Duration::from_secs(7);

/// Interval at which the certificate of an open connection is verified again, because it can expire or be revoked.
pub(super) const AUTHENTICATE_EVERY: Duration = Duration::from_secs(3);
/// Maximum age of a connection to a peer whose certificate ends soon.
const MAX_AGE_BEFORE_EXPIRY: Duration = Duration::from_mins(10);

/// The peering of one controller. A handle that is cheap to clone.
#[derive(Clone)]
pub struct Peering {
    pub(super) store: Store<Replicated>,
    pub(super) clock: Clock,
    network: Arc<dyn Dial>,
    /// The connection of each peer to this controller.
    pub(super) exports: Arc<Mutex<BTreeMap<ClusterId, ExportSlot>>>,
    /// Refused connections and tokens. They are not replicated, because anybody can cause them.
    refused: Arc<Mutex<BTreeMap<Reason, u64>>>,
    /// For the warnings of `dmux status`.
    pub(crate) certificates: PeerCertificates,
}

/// The last certificates that each peer has shown. The `bool` is true for the connection on which the peer is the TLS
/// server, and false for the one on which it is the client.
pub(crate) type PeerCertificates = Arc<Mutex<BTreeMap<(ClusterId, bool), SeenCertificate>>>;

/// The one connection on which a peer gets its exports from this controller.
#[derive(Default)]
pub(super) struct ExportSlot {
    /// Dropped to end the connection.
    pub keep_open: Option<oneshot::Sender<()>>,
    /// The earliest begin of the next one.
    pub next_begin: Duration,
}

/// A connection on which the other cluster has accepted this one's greeting: the first message, which subscribes to its
/// routers or presents a token.
pub(super) struct Welcomed {
    pub connection: Connection,
    pub description: Description,
    /// The other cluster's log index.
    pub applied: u64,
    /// The authority of the other controller.
    pub authority: Fingerprint,
    /// The requested exports.
    pub subscription: Subscription,
}

impl Peering {
    /// `network` dials other clusters. Nothing runs until [`Self::run`].
    pub fn new(store: Store<Replicated>, wall: WallClock, network: Arc<dyn Dial>) -> Self {
        Self {
            store,
            clock: Clock::start(wall),
            network,
            exports: Arc::default(),
            refused: Arc::default(),
            certificates: Arc::default(),
        }
    }

    /// The numbers of connections and tokens that this controller has refused.
    pub fn refused_requests(&self) -> BTreeMap<Reason, u64> {
        self.refused.lock().clone()
    }

    /// Counts and logs a refused request. A connection that merely fails is none.
    pub(crate) fn count_refusal(&self, refusal: &PeeringRefusal) {
        if refusal.reason == Reason::Unavailable {
            return;
        }
        let refused = *self.refused.lock().entry(refusal.reason).and_modify(|count| *count += 1).or_insert(1);
        // Ever more rarely, because anybody can connect.
        if refused.is_power_of_two() {
            tracing::warn!(refused, why = %refusal, "a request for peering is refused");
        }
    }

    /// Proposes a change, and waits until this replica has it.
    pub(super) async fn propose(&self, change: PeeringChange) -> Result<(), PeeringRefusal> {
        let proposed = self.store.propose_as::<Reply>(change.at(self.clock.unix_ms()), CLUSTER_WITHIN).await;
        let (index, reply) = proposed.map_err(unavailable)?;
        // After a timeout the next comparison with the replica repeats the change, which is harmless.
        let _ = tokio::time::timeout(CLUSTER_WITHIN, self.store.changed().wait_for(|applied| *applied >= index)).await;
        match reply {
            Reply::Refused(Refusal::Peering(refusal)) => Err(refusal),
            // Refusals of peering have this form below format version 22.
            Reply::Refused(Refusal::BadConfig(why)) => Err(Reason::Conflict.because(why)),
            Reply::Refused(refusal) => Err(Reason::Conflict.because(refusal.to_string())),
            _ => Ok(()),
        }
    }

    /// Verifies the certificate of a peer's controller. Returns the age at which the connection has to be replaced, if
    /// the certificate ends soon: only a new connection shows a renewed one.
    pub(super) fn authenticate(
        &self,
        connection: &Connection,
        peer: ClusterId,
        side: Side,
    ) -> Result<Option<Duration>, PeeringRefusal> {
        let name = self.store.read(|replica| {
            let Some(known) = replica.peer(peer) else { return Ok(None) };
            let authorities = &known.description.controller_authorities;
            peering::authenticate(replica, self.clock.now(), &connection.chain, side, authorities)?;
            Ok::<_, PeeringRefusal>(Some(known.name.clone()))
        })?;
        // The peer has been removed, which the caller finds out from the replica.
        let Some(name) = name else { return Ok(None) };
        Ok(self.note_certificate(connection, peer, &name, side))
    }

    /// Stores when a peer's certificate expires. Returns the maximum age of the connection if that is soon.
    fn note_certificate(&self, connection: &Connection, peer: ClusterId, name: &str, side: Side) -> Option<Duration> {
        let (_, certificate) = x509_parser::parse_x509_certificate(connection.chain.first()?).ok()?;
        let not_after: u64 = certificate.validity().not_after.timestamp().try_into().ok()?;
        let expires_soon_from = warn_from(&certificate);
        // A connection lasts at most a tenth of the time in which the certificate expires soon.
        let max_age = MAX_AGE_BEFORE_EXPIRY.min(Duration::from_secs(not_after - expires_soon_from) / 10);

        // The peer may have renewed its certificate since this connection began. So a warning waits until a new
        // connection has been made, and only the side that calls can make one.
        let peer_is_server = matches!(side, Side::Server);
        let warn_from =
            if peer_is_server { expires_soon_from + (max_age + 2 * AUTHENTICATE_EVERY).as_secs() } else { not_after };
        let seen = SeenCertificate { warn_from, not_after, holder: format!("peer {name}") };
        self.certificates.lock().insert((peer, peer_is_server), seen);

        let expires_soon = self.clock.unix_ms() / 1000 >= expires_soon_from;
        if expires_soon { Some(max_age) } else { None }
    }

    /// Connects to a cluster, and requests its exports or presents its token. Nothing is sent unless the other side has
    /// a certificate of one of these `authorities`.
    pub(super) async fn greet(
        &self,
        address: &str,
        cluster: ClusterId,
        authorities: &BTreeSet<Fingerprint>,
        token: Option<&Token>,
    ) -> Result<Welcomed, PeeringRefusal> {
        let dialled = tokio::time::timeout(CONNECT_WITHIN, self.network.dial(address)).await;
        let mut connection = dialled.map_err(|_| unavailable("it does not answer"))?.map_err(unavailable)?;
        let (authority, hello, subscription) = self.store.read(|replica| {
            let authority =
                peering::authenticate(replica, self.clock.now(), &connection.chain, Side::Server, authorities)?;
            Ok::<_, PeeringRefusal>((
                authority,
                peering::hello(replica, cluster, token)?,
                Subscription::of(replica, cluster),
            ))
        })?;

        connection.send(&hello).await?;
        let answer = connection.receive_within(GREET_WITHIN).await?;
        let (description, applied) = self.store.read(|replica| peering::welcomed(replica, cluster, answer))?;
        Ok(Welcomed { connection, description, applied, authority, subscription })
    }
}

/// The more informative of the refusals at two addresses of one cluster: any answer says more than none. Otherwise the
/// earlier one.
pub(super) fn more_informative(earlier: Option<PeeringRefusal>, later: PeeringRefusal) -> PeeringRefusal {
    match earlier {
        Some(earlier) if earlier.reason != Reason::Unavailable || later.reason == Reason::Unavailable => earlier,
        _ => later,
    }
}

/// A refusal that names the address at which it happened.
pub(super) fn at_address(address: &str, refusal: &PeeringRefusal) -> PeeringRefusal {
    refusal.reason.because(format!("{address}: {}", refusal.text))
}

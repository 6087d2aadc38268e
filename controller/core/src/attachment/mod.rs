//! Endpoints of access LANs: substrate discovery, attachment, and requests for metalinks ("Network Access in a
//! Diversified Internet", §§3.2 and 3.3). `proto/dmux/control/v1/metalink.proto` describes the messages and their
//! order.
//!
//! A *metalink* is a channel with a promised rate between an endpoint and a *metanet*, the network of one protocol and
//! provider. Frames name their metalink by its number, the MLI. Two numbers are reserved: MLI 0 for discovery and
//! attachment, and the *control MLI* for the requests of attached endpoints.
//!
//! [`Attachments`] is pure: it takes the time, the replicated state and a frame that the switch has *punted* (passed to
//! the controller), and returns [`Effect`]s for the caller to carry out. It owns the state that is not replicated:
//! attached endpoints and pending requests.
//!
//! ```text
//!            MLI 0            Effect::Send
//! endpoint ────────▶ handle ──────────────────────────────────────────────────────────────────────────────▶ endpoint
//!            control MLI      Effect::Propose ──▶ Raft ── committed ──┬──────────────────▶ Effect::Send ──▶
//!          ────────▶ handle ──┤                                       └─ Effect::Await ── programmed ─┘
//!                             └─ Effect::Ask ──▶ the metanet owner ── decided ── Effect::Propose
//! ```
//!
//! The cost that a frame may cause rises with what its sender has proven:
//!
//! | step | proven by | cost until then |
//! | --- | --- | --- |
//! | Discover | nothing | one HMAC; an answer no longer than the frame; rate-limited per port and for all ports |
//! | Attach | cookie (stateless): frames to this address reach this port | one HMAC |
//! | Attach on a link that requires certificates | chain, signature | two Ed25519 verifications, rate-limited per port |
//! | requests on the control MLI | the switch: the endpoint is attached | rate-limited per endpoint; one proposal at a time for each metalink |
//!
//! An endpoint is identified by port and MAC address. So a station that can forge another station's address at the same
//! port acts as that endpoint, unless the access link requires certificates. Certificates authenticate the attachment
//! only: frames on the provisioned VLAN are not signed, so they do not protect a LAN on which stations can forge
//! addresses.
//!
//! Events and their effect on an endpoint:
//!
//! | event | effect |
//! | --- | --- |
//! | a frame is lost | the endpoint repeats the request; one that was carried out already is answered again |
//! | this controller restarts | its cookies are void and no endpoint is attached: requests are refused as not attached, the endpoint attaches again and finds its metalinks unchanged |
//! | the endpoint is silent for [`IDLE`] and has no metalink | it is detached |
//! | it moves to another port | it attaches there, and its next claim releases its metalink at the old port |
//! | its certificate expires | its next request is refused; its leases end |
//! | a key of its certificates is revoked | the same command releases its metalinks; its next request is refused |
//! | the access link begins to require certificates | the next request of an endpoint without a certificate is refused |
//! | another controller, or an operator, changes or revokes its metalink | it receives a Notice |
//! | a loan of unused bandwidth to its metalink begins, changes or ends ([`lending`](crate::lending)) | it receives a Notice |

mod answers;
mod approvals;
mod attached;
mod authorities;
mod connect;
mod discovery;
mod frames;
mod leases;
mod moves;
mod notices;
mod pending;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dmux_mechanisms::SourceLimiter;
use dmux_tables::PortId;
use dmux_wire::control::RefusalCode;
use dmux_wire::metalink::{Kind, MetalinkError};
use dmux_wire::{GatewayId, MacAddr, Now, PuntReason, WireError};
use thiserror::Error;

use crate::admission::{AdmissionConfig, Authorities, Cookies, Refused};
use crate::arp_icmp::Outgoing;
use crate::lending::Loans;
use crate::model::{Command, Endpoint, LinkKey, Metalink, MetalinkId, Model, Reply};
use crate::site::{LanPort, SiteConfig};

use answers::Recipient;
use approvals::ApprovalRequests;
use attached::AttachedEndpoints;
use frames::PuntedFrame;
use moves::WrongGuesses;
use notices::NotifiedMetalinks;
use pending::PendingTable;

pub use crate::admission::{AdmissionConfig as AttachmentsConfig, ProposalFailed, Token};
pub use approvals::{
    APPROVAL_TIMEOUT, ApprovalOutcome, ApprovalRequest, ApprovalRequestId, DecisionError, MAX_APPROVAL_REQUESTS,
    MAX_APPROVAL_REQUESTS_PER_ENDPOINT, MAX_APPROVAL_REQUESTS_PER_METANET, MIN_REQUEST_INTERVAL, Verdict,
};
pub use attached::{IDLE, MAX_ATTACHED, MAX_ATTACHED_PER_PORT};
pub use connect::RETRY_PENDING;
pub use pending::{MAX_IN_FLIGHT, MAX_IN_FLIGHT_PER_ENDPOINT, PROGRAM_DEADLINE};

#[doc(hidden)]
pub use crate::compat::attachment::*;

/// Maximum number of answered discoveries per second.
pub const DISCOVERIES_PER_SECOND: u32 = 1_000;
/// Maximum number of answered discoveries per second and port.
pub const DISCOVERIES_PER_PORT: u32 = 250;
/// Maximum number of processed attachments per second.
pub const ATTACHMENTS_PER_SECOND: u32 = 1_000;
/// Maximum number of processed attachments per second and port.
pub const ATTACHMENTS_PER_PORT: u32 = 250;
/// Maximum number of verified certificate chains per second.
pub const VERIFICATIONS_PER_SECOND: u32 = 500;
/// Maximum number of verified certificate chains per second and port.
pub const VERIFICATIONS_PER_PORT: u32 = 50;
/// Maximum number of processed requests on the control MLI per second.
pub const REQUESTS_PER_SECOND: u32 = 4_000;
/// Maximum number of processed requests on the control MLI per second and endpoint.
pub const REQUESTS_PER_ENDPOINT: u32 = 64;

/// The switch could not be programmed for a metalink, or for a change of it, and the claim was rolled back.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("the switch could not be programmed for the metalink, and the claim was rolled back: {0}")]
pub struct NotProgrammed(pub String);

/// An action for the caller. Effects must be carried out in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Send a frame through the switch.
    Send(Outgoing),
    /// Send a frame, but only once the switch accepts the endpoint's frames on the control MLI, because it drops
    /// earlier ones. An endpoint without an answer repeats its request.
    Welcome {
        endpoint: Endpoint,
        /// The answer to the endpoint.
        frame: Outgoing,
    },
    /// Propose a command to the cluster, and call [`Attachments::committed`] with its outcome.
    Propose {
        /// Identifies the effect in the call.
        token: Token,
        command: Command,
    },
    /// Renew a lease in the cluster, and call [`Attachments::committed`] with the reply for this metalink.
    Renew {
        /// Identifies the effect in the call.
        token: Token,
        metalink: MetalinkId,
    },
    /// Wait until the switch has the metalink's entries, and call [`Attachments::programmed`].
    Await {
        /// Identifies the effect in the call.
        token: Token,
        metalink: MetalinkId,
    },
    /// Send the request to all connected owners of the metanet.
    Ask(ApprovalRequest),
    /// Send the outcome of the request to them. No decision is needed any more.
    Close(ApprovalRequest, ApprovalOutcome),
}

/// The reason why a frame was dropped without an answer.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Dropped {
    /// The headers do not match the punt reason.
    #[error("its headers do not parse: {0}")]
    Headers(#[from] WireError),
    /// The message cannot be decoded.
    #[error("{0}")]
    Message(#[from] MetalinkError),
    /// The punt reason is not one for endpoints' frames.
    #[error("punted for {0}")]
    Reason(PuntReason),
    /// The MLI does not match the punt reason.
    #[error("MLI {0} is not the one that it was punted for")]
    Mli(u32),
    /// A frame on the control MLI came by another VLAN than the provisioned one.
    #[error("a request on VLAN {0:?}, which is not the provisioned one")]
    Vlan(Option<u16>),
    /// The port does not belong to an access link.
    #[error("port {0} is on no access link")]
    Port(PortId),
    /// The source is not the unicast address of a station.
    #[error("{0} is not the unicast address of a station")]
    Source(MacAddr),
    /// Only gateways send this kind of message, or it belongs on the other MLI.
    #[error("a kind of message that is not valid from endpoints on this MLI")]
    Kind,
    /// The rate limit of the source, or of all sources, is exceeded.
    #[error("the rate limit is exceeded")]
    Rate,
    /// Even the shortest answer is longer than the frame.
    #[error("the answer would be longer than the frame; pad the frame")]
    TooShort,
    /// Too many requests are pending.
    #[error("too many requests are pending")]
    Busy,
}

impl Dropped {
    /// The name of the reason in metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Headers(_) => "headers",
            Self::Message(_) => "message",
            Self::Reason(_) => "reason",
            Self::Mli(_) => "mli",
            Self::Vlan(_) => "vlan",
            Self::Port(_) => "port",
            Self::Source(_) => "source",
            Self::Kind => "kind",
            Self::Rate => "rate",
            Self::TooShort => "too_short",
            Self::Busy => "busy",
        }
    }
}

/// Numbers of answers and of dropped frames since the start.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Counts {
    /// Answers to Discover.
    pub offers: u64,
    /// Attachments, including repeated ones.
    pub attached: u64,
    /// Answers to Connect and Renew that contain the metalink.
    pub connected: u64,
    /// Refusals, by code.
    pub refused: BTreeMap<i32, u64>,
    /// Dropped frames, by [`Dropped::name`].
    pub dropped: BTreeMap<&'static str, u64>,
}

/// The endpoints of one gateway. See the [module](self).
#[derive(Debug)]
pub struct Attachments {
    gateway: GatewayId,
    authorities: Authorities,
    cookies: Cookies,
    /// The switch's ports on access LANs, by number.
    ports: BTreeMap<u16, LanPort>,
    attached: AttachedEndpoints,
    /// The requests that wait for the cluster or the switch.
    pending: PendingTable,
    /// The requests that wait for a metanet owner.
    approvals: ApprovalRequests,
    /// What each endpoint was last told about its metalinks.
    notified: NotifiedMetalinks,
    /// Failed attempts to prove that an endpoint has moved to another port.
    wrong_guesses: WrongGuesses,
    /// The unused capacity that is lent to metalinks.
    loans: Arc<Loans>,
    // Rate limits: three by port, and one by endpoint.
    discovery_limit: SourceLimiter<u16>,
    attachment_limit: SourceLimiter<u16>,
    verification_limit: SourceLimiter<u16>,
    request_limit: SourceLimiter<Endpoint>,
    counts: Counts,
    /// The cluster can record renewals. Otherwise this gateway extends leases by itself.
    has_quorum: bool,
    /// End of the last lease that this gateway has extended without a quorum, ms since the Unix epoch.
    extended_until: u64,
}

impl Attachments {
    /// The initial state for a site.
    pub fn new(config: AdmissionConfig, site: &SiteConfig) -> Self {
        Self {
            gateway: config.gateway,
            authorities: config.authorities,
            cookies: Cookies::new(&config.secret),
            ports: site.lan_ports(),
            attached: AttachedEndpoints::default(),
            pending: PendingTable::default(),
            approvals: ApprovalRequests::default(),
            notified: NotifiedMetalinks::default(),
            wrong_guesses: WrongGuesses::default(),
            loans: Arc::default(),
            discovery_limit: SourceLimiter::new(DISCOVERIES_PER_PORT, DISCOVERIES_PER_SECOND),
            attachment_limit: SourceLimiter::new(ATTACHMENTS_PER_PORT, ATTACHMENTS_PER_SECOND),
            verification_limit: SourceLimiter::new(VERIFICATIONS_PER_PORT, VERIFICATIONS_PER_SECOND),
            request_limit: SourceLimiter::new(REQUESTS_PER_ENDPOINT, REQUESTS_PER_SECOND),
            counts: Counts::default(),
            has_quorum: true,
            extended_until: 0,
        }
    }

    /// Sets whether the cluster can record renewals.
    #[doc(hidden)]
    pub fn set_quorum(&mut self, has_quorum: bool) {
        self.has_quorum = has_quorum;
    }

    /// Replaces the trusted authorities. Attached endpoints stay attached.
    pub fn set_authorities(&mut self, authorities: Authorities) {
        self.authorities = authorities;
    }

    /// Adopts a changed site. Endpoints are detached if their port has left its access link, because another link may
    /// have other conditions.
    #[doc(hidden)]
    pub fn set_site(&mut self, site: &SiteConfig) {
        let before = std::mem::replace(&mut self.ports, site.lan_ports());
        for (number, old) in before {
            if self.ports.get(&number).is_none_or(|new| new.link != old.link) {
                self.attached.remove_port(number);
            }
        }
    }

    /// Handles a frame that the switch punted with `reason` from `port`.
    ///
    /// # Errors
    /// The frame is dropped without an answer. [`counts`](Self::counts) includes the number of such frames.
    pub fn handle(
        &mut self,
        now: Now,
        model: &Model,
        reason: PuntReason,
        port: PortId,
        frame: &[u8],
    ) -> Result<Vec<Effect>, Dropped> {
        let outcome = self.dispatch(now, model, reason, port, frame);
        if let Err(dropped) = &outcome {
            *self.counts.dropped.entry(dropped.name()).or_default() += 1;
        }
        outcome
    }

    /// Decodes a frame, within the rate limits, and passes its message to the handler for it.
    fn dispatch(
        &mut self,
        now: Now,
        model: &Model,
        reason: PuntReason,
        port: PortId,
        frame: &[u8],
    ) -> Result<Vec<Effect>, Dropped> {
        let lan_port = self.ports.get(&port.get()).ok_or(Dropped::Port(port))?.clone();
        let punted = PuntedFrame::parse(&lan_port, reason, frame)?;
        let endpoint = Endpoint { port: port.get(), mac: punted.src };

        // Limit the rate before the message is decoded, so that a flood costs no more than this.
        let admitted = match reason {
            PuntReason::Discovery => self.discovery_limit.admit(now.mono, endpoint.port, 1),
            _ => self.request_limit.admit(now.mono, endpoint, 1),
        };
        if !admitted {
            return Err(Dropped::Rate);
        }

        let (nonce, kind) = punted.message()?;
        let recipient = Recipient::new(lan_port, endpoint, &punted, nonce);
        let kind = match kind {
            Ok(kind) => kind,
            Err(error) => return self.refuse(&recipient, Refused::new(error.code(), error.to_string())),
        };

        if reason == PuntReason::Discovery {
            return match kind {
                Kind::Discover(discover) => self.discover(now, model, &recipient, &discover),
                Kind::Attach(attach) => self.attach(now, model, &recipient, &attach),
                _ => Err(Dropped::Kind),
            };
        }
        let request = match kind {
            Kind::Connect(connect) => Request::Connect(connect),
            Kind::Renew(renew) => Request::Renew(renew.mli),
            Kind::Release(release) => Request::Release(release.mli),
            _ => return Err(Dropped::Kind),
        };
        self.request(now, model, recipient, request)
    }

    /// Handles a request of an attached endpoint.
    fn request(
        &mut self,
        now: Now,
        model: &Model,
        recipient: Recipient,
        request: Request,
    ) -> Result<Vec<Effect>, Dropped> {
        if let Err(refusal) = self.check_attached(now, model, &recipient) {
            return self.refuse(&recipient, refusal);
        }
        let recipient = recipient.with_proven_address();
        match request {
            Request::Connect(connect) => self.connect(now, model, recipient, connect),
            Request::Renew(mli) => self.renew(now, model, recipient, mli),
            Request::Release(mli) => self.release(now, model, recipient, mli),
        }
    }

    /// Handles the outcome of an [`Effect::Propose`].
    pub fn on_committed(
        &mut self,
        now: Now,
        model: &Model,
        token: Token,
        outcome: Result<Reply, ProposalFailed>,
    ) -> Vec<Effect> {
        match self.pending.take(token) {
            Some(pending) => self.on_proposal_outcome(now, model, pending, outcome),
            // The request has timed out before, and the endpoint repeats it.
            None => Vec::new(),
        }
    }

    /// Handles the outcome of an [`Effect::Await`].
    pub fn programmed(
        &mut self,
        now: Now,
        model: &Model,
        token: Token,
        outcome: Result<(), NotProgrammed>,
    ) -> Vec<Effect> {
        match self.pending.take(token) {
            Some(pending) => self.on_provisioning_outcome(now, model, pending, outcome),
            None => Vec::new(),
        }
    }

    /// Handles timeouts. Returns the effects and the next deadline.
    pub fn tick(&mut self, now: Now, model: &Model) -> (Vec<Effect>, Option<Duration>) {
        // A request that has timed out gets no answer. The endpoint repeats it.
        while self.pending.take_overdue(now.mono).is_some() {}

        // An idle endpoint stays attached while it has metalinks.
        self.attached.expire(now.mono, |endpoint| {
            let Some(lan_port) = self.ports.get(&endpoint.port) else { return false };
            model.has_metalinks(&LinkKey { gateway: self.gateway, name: lan_port.link.clone() }, endpoint)
        });

        let undecided = self.approvals.expire(now.mono);
        let effects = undecided.into_iter().map(|request| Effect::Close(request, ApprovalOutcome::Withdrawn)).collect();

        let deadlines = [self.pending.next_deadline(), self.attached.next_deadline(), self.approvals.next_deadline()];
        (effects, deadlines.into_iter().flatten().min())
    }

    /// The present rate limit of a metalink, bit/s: the promised rate plus the loan.
    fn current_rate(&self, metalink: &Metalink) -> u64 {
        metalink.rate.saturating_add(self.loans.get(&metalink.mli).copied().unwrap_or(0))
    }

    /// The endpoints that have attached (true) or detached (false) since the last call.
    pub fn take_changes(&mut self) -> BTreeMap<Endpoint, bool> {
        self.attached.take_changes()
    }

    /// The number of attached endpoints.
    pub fn len(&self) -> usize {
        self.attached.len()
    }

    /// Whether no endpoint is attached.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Numbers of answers and of dropped frames.
    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    /// The access link from which the request came.
    fn link_of(&self, recipient: &Recipient) -> LinkKey {
        LinkKey { gateway: self.gateway, name: recipient.lan_port.link.clone() }
    }

    fn count_refusal(&mut self, code: RefusalCode) {
        *self.counts.refused.entry(code.into()).or_default() += 1;
    }
}

/// A request on the control MLI.
enum Request {
    Connect(dmux_wire::metalink::Connect),
    Renew(u32),
    Release(u32),
}

#[cfg(test)]
mod tests;

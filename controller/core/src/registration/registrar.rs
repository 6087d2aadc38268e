//! The [`Registrar`]: its state, and the methods by which the controller's actor drives it.
//!
//! Messages enter at [`Registrar::handle`] and [`Registrar::handle_call`], time at [`Registrar::tick`], and the
//! cluster's replies at [`Registrar::on_committed`]. Each returns [`Effect`]s. The handlers of the messages are further
//! methods of the registrar, in the neighbouring modules.
//!
//! The registrar does no I/O. It reads the cluster's replicated state through a *view*, and changes it by *proposals*.
//! It *owns* the routers whose keepalives arrive at this gateway, and has a *session* for each. A router that misses
//! its deadline is *silent*, and is left out of the *plan*, the entries that the switch should have.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_mechanisms::SourceLimiter;
use dmux_wire::GatewayId;
use dmux_wire::control::{self, Kind, RefusalCode, RegisterBody, SessionBody};

use super::checks::bad_body;
use super::diagnosis::SenderNotes;
use super::exports::REREGISTRATIONS_PER_SECOND;
use super::foreign_keepalives::ForeignKeepalives;
use super::gateway_drains::GatewayDrains;
use super::members::VerifiedServers;
use super::metalink_rates::Meters;
use super::peer_lists::PeerLists;
use super::pending::{Pending, Purpose, RequestChannel, Requester};
use super::refusal::Throttle;
use super::rtts::RttReports;
use super::sessions::Sessions;
use super::signature_quota::SignatureQuota;
use super::{CallId, Effect, IgnoredMessage, Now, RegistrationView};
use crate::admission::{AdmissionConfig, Authorities, Cookies, PROPOSAL_DEADLINE, ProposalFailed, Refused, Token};
use crate::model::{self, RegistrationKey, Reply};

/// The registrations of one gateway. See the [module](super).
#[derive(Debug)]
pub struct Registrar {
    pub(super) gateway: GatewayId,
    /// The trusted CAs.
    pub(super) authorities: Authorities,
    pub(super) cookies: Cookies,
    /// The routers that this gateway owns.
    pub(super) sessions: Sessions,
    /// The proposals that the cluster has not answered.
    pub(super) pending: Pending,
    /// Limits refusals and log lines.
    pub(super) throttle: Throttle,
    /// The routers' round trips that wait to be replicated.
    pub(super) rtts: RttReports,
    pub(super) signature_quota: SignatureQuota,
    /// The keepalives that arrive here from routers of other gateways.
    pub(super) foreign_keepalives: ForeignKeepalives,
    /// The members of anycast groups whose chains are verified.
    pub(super) verified_servers: VerifiedServers,
    /// The gateways that do not answer this one.
    pub(super) unreachable: BTreeSet<GatewayId>,
    /// No other gateway answers this one.
    pub(super) is_cut_off: bool,
    pub(super) gateway_drains: GatewayDrains,
    /// The view has registrations that the cluster has not recorded, for lack of a quorum.
    pub(super) has_provisional: bool,
    /// The caller adds each router's CA to its registration (see `authorities`).
    pub(super) records_authorities: bool,
    /// For routers that ask for the other routers of their protocol.
    pub(super) peer_lists: PeerLists,
    /// For routers that ask for the rates of metalinks, the channels to endpoints on LANs.
    pub(super) meters: Meters,
    /// The refusals, reports and certificates of routers and members.
    pub(super) notes: SenderNotes,
    /// Limits the routers that are asked to register again.
    pub(super) reregistrations: SourceLimiter<RegistrationKey>,
}

impl Registrar {
    /// A registrar without sessions.
    pub fn new(config: AdmissionConfig) -> Self {
        Self {
            gateway: config.gateway,
            authorities: config.authorities,
            cookies: Cookies::new(&config.secret),
            sessions: Sessions::default(),
            pending: Pending::default(),
            throttle: Throttle::default(),
            rtts: RttReports::default(),
            signature_quota: SignatureQuota::default(),
            foreign_keepalives: ForeignKeepalives::default(),
            verified_servers: VerifiedServers::default(),
            unreachable: BTreeSet::new(),
            is_cut_off: false,
            gateway_drains: GatewayDrains::default(),
            has_provisional: false,
            records_authorities: false,
            peer_lists: PeerLists::default(),
            meters: Meters::default(),
            notes: SenderNotes::default(),
            reregistrations: SourceLimiter::new(1, REREGISTRATIONS_PER_SECOND),
        }
    }

    /// Replaces the trusted authorities. The registrations of a removed one expire.
    pub fn set_authorities(&mut self, authorities: Authorities) {
        self.authorities = authorities;
    }

    /// Sets the gateways that operators drain.
    #[doc(hidden)]
    pub fn set_drained(&mut self, now: Duration, gateways: &BTreeSet<GatewayId>) {
        self.gateway_drains.update(now, gateways);
    }

    /// Sets whether the view has registrations that the cluster has not recorded.
    #[doc(hidden)]
    pub fn set_provisional(&mut self, has_provisional: bool) {
        self.has_provisional = has_provisional;
    }

    /// Names registrations that have changed in the view without an entry in the replicated log, as provisional ones
    /// do. Their sessions are compared with the view at the next call.
    #[doc(hidden)]
    pub fn recheck(&mut self, keys: impl Iterator<Item = RegistrationKey>) {
        self.sessions.unsynced.extend(keys);
    }

    /// Registrations of this gateway that exceeded their expiry time. The plan excludes them, whether or not the
    /// cluster has removed them yet.
    pub fn silent(&self) -> &BTreeSet<RegistrationKey> {
        self.sessions.silent()
    }

    /// Whether a silent router may only be slow: it has time left before it expires.
    #[doc(hidden)]
    pub fn is_suspect(&self, key: &RegistrationKey) -> bool {
        self.sessions.get(key).is_some_and(|session| session.is_suspect)
    }

    /// Time of the router's last message, on the clock of [`Now::mono`]; `None` without one.
    pub fn last_heard(&self, key: &RegistrationKey) -> Option<Duration> {
        self.sessions.get(key)?.last_message_at
    }

    /// Reports whether the switch forwards routers' messages. Call it at least every
    /// [`LISTEN_EVERY`](super::LISTEN_EVERY). Silence of routers does not count while the switch forwards nothing, nor
    /// while the calls pause.
    pub fn report_reception(&mut self, now: Duration, hears: bool) {
        self.sessions.reception_clock.report(now, hears);
    }

    /// The clock that measures silence. It stops during outages of this gateway's switch or controller.
    #[doc(hidden)]
    pub fn listening_clock(&self, now: Duration) -> Duration {
        self.sessions.reception_clock.clock(now)
    }

    /// Real time at which that clock reaches `shown`; `None` during an outage.
    #[doc(hidden)]
    pub fn when_listening(&self, shown: Duration) -> Option<Duration> {
        self.sessions.reception_clock.real_time_at(shown)
    }

    /// Total time in which this gateway could not receive routers' messages; `None` during an outage.
    pub fn total_outage(&self) -> Option<Duration> {
        self.sessions.reception_clock.total_outage()
    }

    /// Handles a control message (the bytes after the shim) from a datagram that was sent by `from` to `to`.
    pub fn handle(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        from: SocketAddrV4,
        to: SocketAddrV4,
        message: &[u8],
    ) -> Vec<Effect> {
        self.sync(now, view);
        let (nonce, kind) = match control::decode(message) {
            Ok(decoded) => decoded,
            Err(error) => return self.ignore(now, from, &IgnoredMessage::Unreadable(error)),
        };

        let requester = Requester { from, channel: RequestChannel::Datagram { to, nonce, length: message.len() } };
        match self.dispatch(now, view, requester, &kind) {
            Some(effects) => effects,
            None => self.ignore(now, from, &IgnoredMessage::NotARequest),
        }
    }

    fn ignore(&mut self, now: Now, from: SocketAddrV4, reason: &IgnoredMessage) -> Vec<Effect> {
        self.log_ignored(now, from, RefusalCode::Unspecified, &reason.to_string())
    }

    /// Handles a request from the operator API. It is signed by the router that it names, as in a datagram, but has no
    /// cookie. Returns one [`Effect::Answer`], or an [`Effect::Propose`] whose outcome gives the answer.
    pub fn handle_call(&mut self, now: Now, view: &dyn RegistrationView, call: CallId, kind: &Kind) -> Vec<Effect> {
        self.sync(now, view);

        // A call has no source address, so the router that it names takes that place.
        let router = match kind {
            Kind::Register(request) => RegisterBody::decode(&request.body).map(|body| body.router),
            Kind::Keepalive(request) => SessionBody::decode(&request.body).map(|body| body.router),
            Kind::Deregister(request) => SessionBody::decode(&request.body).map(|body| body.router),
            _ => {
                let refusal = Refused::new(RefusalCode::Malformed, IgnoredMessage::NotARequest.to_string());
                return vec![Effect::Answer { call, kind: Box::new(refusal.to_router()) }];
            }
        };
        let from = match router {
            Ok(router) => router,
            Err(error) => return vec![Effect::Answer { call, kind: Box::new(bad_body(&error).to_router()) }],
        };

        let requester = Requester { from, channel: RequestChannel::Call(call) };
        let mut effects = self.dispatch(now, view, requester, kind).unwrap_or_default();
        // A datagram would get no answer here, because the same request is pending.
        if !effects.iter().any(|e| matches!(e, Effect::Answer { .. } | Effect::Propose { .. })) {
            effects.push(Effect::Answer { call, kind: Box::new(Refused::busy().to_router()) });
        }
        effects
    }

    /// Passes a request to its handler. Returns `None` for a message that is no request on this channel.
    fn dispatch(
        &mut self,
        now: Now,
        view: &dyn RegistrationView,
        requester: Requester,
        kind: &Kind,
    ) -> Option<Vec<Effect>> {
        match kind {
            Kind::Register(request) => Some(self.register(now, view, requester, request)),
            Kind::Keepalive(request) => Some(self.keepalive(now, view, requester, request)),
            Kind::Deregister(request) => Some(self.deregister(now, view, requester, request)),
            Kind::Join(request) if !requester.is_call() => Some(self.join(now, view, requester, request)),
            Kind::ListPeers(request) if !requester.is_call() => Some(self.list_peers(now, view, requester, request)),
            Kind::GetRates(request) if !requester.is_call() => Some(self.get_rates(view, requester, request)),
            _ => None,
        }
    }

    /// Signature verifications since the start, a measure of the load by requests.
    pub fn verifications(&self) -> u64 {
        self.signature_quota.total()
    }

    /// Handles deadlines and returns the time of the next call. Call it also after each change of the replicated state.
    pub fn tick(&mut self, now: Now, view: &dyn RegistrationView) -> (Vec<Effect>, Option<Duration>) {
        self.sync(now, view);
        let mut effects = Vec::new();

        while let Some(purpose) = self.pending.take_overdue(now.mono) {
            let unknown = ProposalFailed(format!("no answer within {} s", PROPOSAL_DEADLINE.as_secs()));
            effects.extend(self.on_proposal_result(now, purpose, Err(unknown)));
        }

        self.notes.drop_old(now.mono, &self.sessions);
        self.verified_servers.drop_expired(self.listening_clock(now.mono));

        // After an outage of this gateway, some routers get more time.
        let due = self.sessions.due(now.mono);
        for key in self.apply_grace_period(now, view, due) {
            effects.extend(self.on_deadline(now, view, key));
        }
        for key in self.sessions.due_changes(now.mono) {
            effects.extend(self.propose_postponed(now, view, key));
        }

        let deadlines = [self.sessions.next_deadline(), self.pending.next_deadline(), self.rtts.next()];
        let next = deadlines.into_iter().flatten().min();
        (effects, next)
    }

    /// The round trips between routers and this gateway to replicate now. A lost report needs no retry, because routers
    /// repeat theirs.
    pub fn report_rtts(&mut self, now: Duration) -> Vec<(RegistrationKey, u32)> {
        self.rtts.report(now)
    }

    /// The registration that a router has requested, if a pending proposal is for one. The proposal itself may be an
    /// adoption, which lacks the attributes.
    #[doc(hidden)]
    pub fn requested(&self, view: &dyn RegistrationView, key: &RegistrationKey) -> Option<model::Registration> {
        let Purpose::Register { registration, .. } = self.pending.get(key)? else { return None };
        // The cluster adds an operator's drain when it applies the registration, so it is left out here.
        let draining = if view.is_drained(key) { None } else { registration.draining };
        Some(model::Registration { draining, ..*registration.clone() })
    }

    /// Handles the outcome of an [`Effect::Propose`].
    pub fn on_committed(&mut self, now: Now, token: Token, outcome: Result<Reply, ProposalFailed>) -> Vec<Effect> {
        match self.pending.take(token) {
            Some(purpose) => self.on_proposal_result(now, purpose, outcome),
            // The proposal has timed out before. The replicated state shows its outcome.
            None => Vec::new(),
        }
    }

    /// Brings the sessions up to date with the replicated state.
    fn sync(&mut self, now: Now, view: &dyn RegistrationView) {
        self.sessions.sync(now, view, self.gateway);
    }

    /// Number of sessions, pending proposals and throttled sources.
    #[cfg(test)]
    pub(super) fn load(&self) -> (usize, usize, usize) {
        (self.sessions.len(), self.pending.len(), self.throttle.len())
    }
}

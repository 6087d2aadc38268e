//! A host's end of the multicast tunnel. It passes the kernel's reports and packets to the host's multicast router, and
//! the router's queries and packets to the kernel. [`Host`] has no IO: [`daemon`] feeds it, and sends its [`Output`].
//!
//! ```text
//!  NoRouter ── Challenge: the host signs the cookie ──▶ Attached, or Refused if the router is full
//!     ▲                                                    │
//!     └────────────── no answer for 2.5 s ─────────────────┘
//! ```
//!
//! A *cookie* is a number that the router sends to the host's address. Each request repeats it, which proves that the
//! host receives there. A *refresh* is the host's keepalive. An *MTU probe* is a refresh that is padded to the longest
//! packet, and the router's answer is as long. If several probes are lost while short refreshes are answered, the host
//! reduces its MTU.
//!
//! A *report* is the kernel's IGMP or MLD message on its groups. Reports are numbered, and each refresh repeats the
//! last number. A router that misses one sets `queries` in its answer, and the host then makes the kernel report anew.
//!
//! Applications reach the tunnel through a TUN *device*. The *scope* is the set of groups that are tunnelled. The
//! host's two *source addresses* are derived from its key. With `--lan`, the host also sends and receives for the other
//! machines on its LAN.

pub mod daemon;
mod device;
mod lan;

use std::net::IpAddr;
use std::time::Duration;

use dmux_mechanisms::{Liveness, Patience, Verdict};
use dmux_overlay::count;
use dmux_overlay::encoding::{decode, encode, padded};
use serde::{Deserialize, Serialize};

use crate::identity::{Identity, SourceAddresses};
use crate::ip::Packet;
use crate::membership::{MAX_ENTRIES, Membership, SourceFilter};
use crate::message::{MIN_REFRESH_LEN, Request, ToHost, ToRouter};
use crate::scope::{Scope, is_link_local};
use crate::{DropReason, Drops, MTU, igmp};

/// Interval of refreshes while they are answered, and once the router counts as lost.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which an unanswered refresh is repeated, until the router counts as lost.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval of requests to attach. Without it the host would sign many challenges, because the router answers
/// each message of an unknown host with one.
const ATTACH_INTERVAL: Duration = Duration::from_millis(50);
/// Silence after which the router counts as lost.
const PATIENCE: Patience = Patience::dead_after(Duration::from_millis(2_500));
/// Interval of MTU probes while they are answered, and the number of lost ones that show a smaller path MTU.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
const MAX_LOST_PROBES: u8 = 4;
/// The MTU on such a path. It is needed with routers of the release before 0.1.1; with later ones, the tunnel fragments
/// long packets.
const SMALL_MTU: u16 = 1280;
/// Length of the header before an IP packet in a message.
const HEADER_LEN: usize = 9;
/// Time for which the status shows a problem, and after which it is logged again.
const PROBLEM_LIFETIME: Duration = Duration::from_secs(60);

/// The state of a host's attachment to its router.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// No router has answered yet, or for some seconds.
    NoRouter,
    /// The router has no room for this host.
    Refused,
    Attached,
}

/// What `dmux client status` shows of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub state: State,
    pub sources: SourceAddresses,
    pub groups: Vec<(IpAddr, SourceFilter)>,
    pub mtu: u16,
    /// Packets for groups.
    pub sent: u64,
    pub received: u64,
    pub dropped: Drops,
    /// The reason why packets or joins are lost, with its remedy.
    pub problem: Option<String>,
}

/// The packets that a host has to send.
#[derive(Debug, Default)]
pub struct Output {
    pub to_router: Vec<Vec<u8>>,
    pub to_kernel: Vec<Vec<u8>>,
}

/// A reason why packets or joins are lost, with its remedy.
#[derive(Debug)]
struct Problem {
    kind: ProblemKind,
    since: Duration,
    text: String,
}

/// A problem with the MTU replaces a problem of another kind in the status. All other problems wait for their turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProblemKind {
    /// The path loses packets of the usual MTU.
    MtuReduced,
    /// It even loses packets of [`SMALL_MTU`].
    SmallMtuFails,
    Other,
}

/// The protocol's state on one host. Times are monotonic, from any common start.
#[derive(Debug)]
pub struct Host {
    identity: Identity,
    scope: Scope,
    state: State,
    /// The cookie for requests.
    cookie: u64,
    /// The cookie before it, which answers that are under way still repeat.
    previous_cookie: u64,
    /// The random number by which the router's process marks its packets. After the host has moved to another router,
    /// the old one may still send copies, which this number tells apart.
    instance: Option<u32>,
    /// Time of the next refresh, and the earliest time of the next attachment.
    refresh_at: Duration,
    attach_at: Duration,
    /// Judges the router by the time for which refreshes have had no answer.
    liveness: Liveness,
    /// Whether the router's silence has been logged. At the start, `state` is `NoRouter` without this.
    is_router_lost: bool,
    mtu: u16,
    /// Time of the next MTU probe, and the number of probes since the last answered one.
    probe_at: Duration,
    lost_probes: u8,
    /// A copy of the router's list of this host's groups, for the status.
    membership: Membership,
    /// Number of the last report.
    sequence: u64,
    sent: u64,
    received: u64,
    dropped: Drops,
    problem: Option<Problem>,
    pub output: Output,
}

impl Host {
    /// `nonce` must be random. It stands for the cookie until the router has sent one.
    pub fn new(identity: Identity, scope: Scope, nonce: u64) -> Self {
        Self {
            identity,
            scope,
            state: State::NoRouter,
            cookie: nonce,
            previous_cookie: nonce,
            instance: None,
            refresh_at: Duration::ZERO,
            attach_at: Duration::ZERO,
            liveness: Liveness::new(PATIENCE),
            is_router_lost: false,
            mtu: MTU,
            probe_at: Duration::ZERO,
            lost_probes: 0,
            membership: Membership::default(),
            sequence: 0,
            sent: 0,
            received: 0,
            dropped: Drops::new(),
            problem: None,
            output: Output::default(),
        }
    }

    /// The MTU that the device should have.
    pub fn mtu(&self) -> u16 {
        self.mtu
    }

    /// Handles a packet that the kernel has routed to the device.
    pub fn receive_from_kernel(&mut self, now: Duration, bytes: &[u8]) {
        let result = match Packet::parse(bytes) {
            Some(packet) if igmp::is_control(&packet) => self.pass_report(&packet, bytes),
            Some(packet) => self.send_packet(now, &packet, bytes),
            None => Err(DropReason::Malformed),
        };
        // The kernel itself sends to local groups of each device.
        if result != Err(DropReason::LocalScope) {
            count(&mut self.dropped, result);
        }
    }

    /// Passes a report on tunnelled groups to the router, and applies it to the copy of the membership.
    fn pass_report(&mut self, packet: &Packet<'_>, bytes: &[u8]) -> Result<(), DropReason> {
        let mut records = igmp::records(packet)?;
        records.retain(|record| self.scope.contains(record.group));
        if !records.is_empty() {
            self.sequence += 1;
            self.send(Request::Report { sequence: self.sequence }, bytes);
        }

        // Only the router knows how much room its other hosts leave, so the copy assumes enough.
        let room = usize::MAX;
        // All records are applied, and the first error counts.
        let mut result = Ok(());
        for record in &records {
            let applied = self.membership.apply(record, self.sequence, room);
            result = result.and(applied.map(drop));
        }
        result
    }

    /// Passes an application's packet to the router.
    fn send_packet(&mut self, now: Duration, packet: &Packet<'_>, bytes: &[u8]) -> Result<(), DropReason> {
        let Packet { source, destination: group, ttl, .. } = *packet;
        self.scope.check(group)?;
        if !self.identity.sources.contains(source) {
            self.warn(now, || {
                format!("packets from {source} to {group} are dropped: let the application bind to no address")
            });
            return Err(DropReason::ForgedSource);
        }

        // The user has named these groups with `--group`, so they pass routers whatever TTL the program has set.
        if self.scope.named.contains(&group) {
            self.send(Request::Packet, &packet.with_ttl(u8::MAX));
        } else if ttl > 1 {
            self.send(Request::Packet, bytes);
        } else {
            self.warn(now, || {
                format!(
                    "packets to {group} have TTL {ttl}, which passes no router: let the application set a TTL of 32, \
                     or give --group {group}"
                )
            });
            return Err(DropReason::TtlExpired);
        }
        self.sent += 1;
        Ok(())
    }

    /// Sends the packet of a machine on the LAN from this host's address, because routers accept no other.
    fn receive_from_lan(&mut self, now: Duration, packet: &Packet<'_>) {
        let passes_with_any_ttl = self.scope.named.contains(&packet.destination);
        if packet.ttl <= 1 && !passes_with_any_ttl {
            return count(&mut self.dropped, Err(DropReason::TtlExpired));
        }

        let SourceAddresses { ipv4, ipv6 } = self.identity.sources;
        let source = if packet.source.is_ipv4() { ipv4.into() } else { ipv6.into() };
        // A long packet becomes several fragments. The count of sent packets serves as their identification.
        let identification = self.sent as u32;
        match packet.translated(source, packet.ttl.saturating_sub(1), self.mtu.into(), identification) {
            Some(fragments) => fragments.iter().for_each(|fragment| self.receive_from_kernel(now, fragment)),
            None => count(&mut self.dropped, Err(DropReason::Malformed)),
        }
    }

    /// Handles a message that has come through the tunnel.
    pub fn receive_from_router(&mut self, now: Duration, message: &[u8]) {
        let result = decode(message)
            .map_err(DropReason::from)
            .and_then(|(header, payload)| self.handle(now, header, payload, message.len()));
        count(&mut self.dropped, result);
    }

    /// Handles a message of `length` bytes. An answer counts only if it repeats one of this host's cookies.
    fn handle(&mut self, now: Duration, header: ToHost, payload: &[u8], length: usize) -> Result<(), DropReason> {
        match header {
            ToHost::Packet { instance } if Some(instance) == self.instance => return self.deliver(payload),
            ToHost::Challenge { refused, cookie } if self.is_own_cookie(refused) => self.on_challenge(now, cookie),
            ToHost::Full { cookie } if self.is_own_cookie(cookie) => {
                self.on_answer(now, State::Refused);
                self.warn(now, || "the router has no room for more hosts, or for more behind this address".into());
            }
            ToHost::Attached { answered, cookie, instance, queries, exceeded } if self.is_own_cookie(answered) => {
                self.set_cookie(cookie);
                self.instance = Some(instance);

                // After an outage the kernel is queried in any case, because reports were lost.
                if queries || self.state != State::Attached {
                    // The copy ages as the router's list does: a group expires after several queries without a report.
                    self.membership.age_by_one_query();
                    self.output.to_kernel.extend(igmp::queries());
                }
                let answers_mtu_probe = length == self.probe_len();
                if answers_mtu_probe {
                    self.lost_probes = 0;
                    self.probe_at = now + PROBE_INTERVAL;
                }

                self.on_answer(now, State::Attached);
                if let Some(limit) = exceeded {
                    self.warn(now, || exceeded_text(limit));
                }
            }
            _ => return Err(DropReason::NotAttached),
        }
        Ok(())
    }

    /// Takes the router's cookie, and asks to attach with a signature of it.
    fn on_challenge(&mut self, now: Duration, cookie: u64) {
        self.set_cookie(cookie);
        if now >= self.attach_at {
            self.attach_at = now + ATTACH_INTERVAL;
            self.send(Request::Attach { proof: self.identity.prove(cookie), scope: self.scope.clone() }, &[]);
        }
    }

    /// Length of an MTU probe, and of its answer.
    fn probe_len(&self) -> usize {
        usize::from(self.mtu) + HEADER_LEN
    }

    /// Passes a packet from the router to the kernel.
    fn deliver(&mut self, bytes: &[u8]) -> Result<(), DropReason> {
        let packet = Packet::parse(bytes).filter(|packet| !igmp::is_control(packet)).ok_or(DropReason::Malformed)?;
        self.scope.check(packet.destination)?;
        self.received += 1;

        // Receivers of link-local groups may insist on a TTL of 255.
        let bytes = if is_link_local(packet.destination) { packet.with_ttl(u8::MAX) } else { bytes.into() };
        self.output.to_kernel.push(bytes);
        Ok(())
    }

    fn is_own_cookie(&self, cookie: u64) -> bool {
        cookie == self.cookie || cookie == self.previous_cookie
    }

    fn set_cookie(&mut self, cookie: u64) {
        if cookie != self.cookie {
            self.previous_cookie = self.cookie;
            self.cookie = cookie;
        }
    }

    /// Notes an answer of the router, which leads to this state.
    fn on_answer(&mut self, now: Duration, state: State) {
        if state == State::Attached && self.state != state {
            let SourceAddresses { ipv4, ipv6 } = self.identity.sources;
            tracing::info!(%ipv4, %ipv6, "attached to a multicast router");
        }
        self.state = state;
        self.liveness.heard(now);
        self.is_router_lost = false;
        self.refresh_at = now + REFRESH_INTERVAL;
    }

    /// Handles a change of the tunnel's path. The host refreshes at once, because it may now reach another router, or
    /// have another address there. It also tries the full MTU again.
    pub fn path_changed(&mut self, now: Duration) {
        self.refresh_at = now;
        self.probe_at = now;
        self.lost_probes = 0;
        self.mtu = MTU;
    }

    /// Time of the next [`poll`](Self::poll).
    pub fn due(&self) -> Duration {
        self.refresh_at
    }

    /// Sends a refresh, and an MTU probe if one is due.
    pub fn poll(&mut self, now: Duration) {
        // The router is silent from the first refresh that it has not answered.
        let is_answered = self.liveness.silent_for(now).is_none();
        if !is_answered {
            // Time in which this process was stalled does not count as the router's silence.
            self.liveness.woke(now, self.refresh_at);
        }
        if self.liveness.verdict(now) == Verdict::Dead && !self.is_router_lost {
            self.is_router_lost = true;
            self.state = State::NoRouter;
            tracing::warn!("no multicast router answers; `dmux client status` names the cause");
        }

        let refresh = ToRouter { cookie: self.cookie, request: Request::Refresh { sequence: self.sequence } };
        self.output.to_router.push(padded(&refresh, MIN_REFRESH_LEN));

        // Only while short refreshes are answered do lost probes show a limit of the length.
        if self.state == State::Attached && is_answered && now >= self.probe_at {
            if self.lost_probes >= MAX_LOST_PROBES {
                self.reduce_mtu(now);
            }
            // A probe counts as lost until its answer arrives.
            self.lost_probes += 1;
            self.output.to_router.push(padded(&refresh, self.probe_len()));
        }

        // The router's silence counts from now, unless an earlier refresh is still unanswered.
        self.liveness.asked(now);
        // An answer postpones the retry to the normal interval.
        self.refresh_at = now + if self.is_router_lost { REFRESH_INTERVAL } else { RETRY_INTERVAL };
    }

    fn reduce_mtu(&mut self, now: Duration) {
        self.lost_probes = 0;
        let failed = std::mem::replace(&mut self.mtu, SMALL_MTU);
        let (kind, remedy) = if failed > SMALL_MTU {
            (ProblemKind::MtuReduced, "the device's MTU is reduced")
        } else {
            (ProblemKind::SmallMtuFails, "applications must send shorter ones")
        };

        // This problem replaces any other one, but is not logged again while it is shown.
        self.problem.take_if(|problem| problem.kind != kind);
        self.warn_of(now, kind, || format!("the path to the router loses packets of {failed} bytes: {remedy}"));
    }

    /// Tells the router that the host stops, so that its streams end at once.
    pub fn detach(&mut self) {
        self.send(Request::Detach, &[]);
    }

    fn send(&mut self, request: Request, payload: &[u8]) {
        self.output.to_router.push(encode(&ToRouter { cookie: self.cookie, request }, payload));
    }

    /// Logs a problem, unless a recent one is still shown.
    fn warn(&mut self, now: Duration, text: impl FnOnce() -> String) {
        self.warn_of(now, ProblemKind::Other, text);
    }

    fn warn_of(&mut self, now: Duration, kind: ProblemKind, text: impl FnOnce() -> String) {
        if self.problem(now).is_none() {
            let text = text();
            tracing::warn!("{text}");
            self.problem = Some(Problem { kind, since: now, text });
        }
    }

    /// The last problem, while it is recent.
    fn problem(&self, now: Duration) -> Option<&String> {
        let recent = self.problem.as_ref().filter(|problem| now < problem.since + PROBLEM_LIFETIME)?;
        Some(&recent.text)
    }

    pub fn status(&self, now: Duration) -> Status {
        Status {
            state: self.state,
            sources: self.identity.sources,
            groups: self.membership.groups().map(|(group, wanted)| (group, wanted.clone())).collect(),
            mtu: self.mtu,
            sent: self.sent,
            received: self.received,
            dropped: self.dropped.clone(),
            problem: self.problem(now).cloned(),
        }
    }
}

/// The problem of a host that has exceeded one of the router's limits.
fn exceeded_text(limit: DropReason) -> String {
    match limit {
        DropReason::SendingRate => "the router drops packets above its --host-rate: send more slowly".into(),
        DropReason::TooManyGroups => {
            format!(
                "the router refuses joins: a host has at most {MAX_ENTRIES} groups and sources, and the router may be full"
            )
        }
        _ => "the router delays joins and leaves, because they are too frequent".into(),
    }
}

//! Checks of the members (backend servers) at this gateway. `members` calls it, and gives no new flows to a member that
//! fails.
//!
//! A check comes from the address at which the member sees its clients, so it passes the same firewalls. For TCP it is
//! a SYN, whose half-open connection is reset afterwards. For UDP it is a *question* that the server has supplied. The
//! pure [`PathChecks`] decides when to check, and who has failed.
//!
//! A *translated* member gets packets for its own address. A *direct* member gets them in a tunnel, still addressed to
//! the group, and answers the client itself (direct server return).
//!
//! *Routine* checks run at a fixed interval. A *suspicion* starts a quick series of checks: the switch has seen a
//! member leave its clients unanswered, or an ICMP error names the member. A TCP check carries a random *nonce*, by
//! which its answer is recognised.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::time::Duration;

use dmux_p4rt::p4::v1::DigestList;
use dmux_tables::SuspicionDigest;
use dmux_wire::WireError;
use dmux_wire::failed_checks::FailedChecks;
use dmux_wire::internal::{INNER_PREFIX, twin};

use crate::actor::context::Context;
use crate::arp_icmp::{self, Outgoing};
use crate::groups::Members;
use crate::internal::Ipv6View;
use crate::internal::model::{GroupAddress, Transport};
use crate::internal::path_checks::frames::{self, CheckReply, Ipv6Tunnel};
use crate::internal::path_checks::{CheckPolicy, Failure, Outbound, PathChecks, Suspicion};
use crate::random::random_u64;

/// The routine interval can be kept for up to 2,000 members. Their answers then take a fifth of the default rate at
/// which the switch passes control messages to the controller.
const POLICY: CheckPolicy =
    CheckPolicy { routine: Duration::from_secs(2), must_answer: true, routine_spacing: Duration::from_millis(1) };
/// Interval of routine checks of a member with an [idle lease](super::idle_leases). Its clients' packets still start
/// checks.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// Time after which a server is told that its checks fail. If the server's own health check fails too, it has done so
/// by then, and names the cause better.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// Maximum number of servers that get the reset for one segment of an unknown connection.
const MAX_BLIND_RESETS: usize = 16;

/// The way to a server. Its groups share the checks, which would disturb each other at one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ServerPath {
    server: SocketAddrV4,
    transport: Transport,
    /// With direct server return, the group's address inside the tunnel.
    direct: Option<SocketAddr>,
}

impl ServerPath {
    /// The frame of a TCP check.
    fn syn(self, cx: &Context, nonce: u32) -> Result<Outgoing, WireError> {
        match self.direct {
            None => frames::syn(check_source(cx), self.server, nonce, None),
            Some(SocketAddr::V4(group)) => frames::syn(check_source(cx), group, nonce, Some(*self.server.ip())),
            Some(SocketAddr::V6(group)) => self.ipv6_tunnel(cx).syn(group, nonce),
        }
    }

    /// The frame that ends the half-open connection of the check with this nonce.
    fn reset(self, cx: &Context, nonce: u32) -> Result<Outgoing, WireError> {
        match self.direct {
            None => frames::reset(check_source(cx), self.server, nonce, None),
            Some(SocketAddr::V4(group)) => frames::reset(check_source(cx), group, nonce, Some(*self.server.ip())),
            Some(SocketAddr::V6(group)) => self.ipv6_tunnel(cx).reset(group, nonce),
        }
    }

    fn ipv6_tunnel(self, cx: &Context) -> Ipv6Tunnel {
        Ipv6Tunnel { gateway: cx.config.gateway.address, member: *self.server.ip() }
    }
}

/// What is checked on a path.
#[derive(Debug, Default)]
struct CheckedServer {
    /// The groups that the server serves by this path.
    groups: BTreeSet<GroupAddress>,
    /// The payload of a check by UDP.
    question: Vec<u8>,
}

/// The checks of all members that have asked for them.
#[derive(Debug)]
pub(crate) struct MemberChecking {
    checks: PathChecks<ServerPath>,
    servers: BTreeMap<ServerPath, CheckedServer>,
    /// The paths of each member. A direct member has one for each address family of its group.
    paths: BTreeMap<(GroupAddress, SocketAddrV4), Vec<ServerPath>>,
}

impl Default for MemberChecking {
    fn default() -> Self {
        Self { checks: PathChecks::new(POLICY, random_u64()), servers: BTreeMap::new(), paths: BTreeMap::new() }
    }
}

impl MemberChecking {
    /// Follows a renewal. `check` is the server's request for checks, with its question for UDP. Returns whether the
    /// member is unreachable.
    pub fn on_renewal(
        &mut self,
        cx: &Context,
        group: GroupAddress,
        server: SocketAddrV4,
        is_direct: bool,
        check: Option<&[u8]>,
    ) -> bool {
        let paths = match check {
            Some(question) => paths_to(cx, group, server, is_direct, question),
            None => Vec::new(),
        };
        let former = self.paths.remove(&(group, server)).unwrap_or_default();
        for path in former.into_iter().filter(|path| !paths.contains(path)) {
            self.release(group, path);
        }

        for path in &paths {
            let checked = self.servers.entry(*path).or_default();
            checked.groups.insert(group);
            check.unwrap_or_default().clone_into(&mut checked.question);
            self.checks.add(cx.clock.mono(), *path);
        }
        if !paths.is_empty() {
            self.paths.insert((group, server), paths);
        }
        self.first_failure(group, server).is_some()
    }

    /// Sets whether a member's routine checks are rare.
    pub fn set_idle(&mut self, now: Duration, group: GroupAddress, server: SocketAddrV4, is_idle: bool) {
        for path in self.paths.get(&(group, server)).into_iter().flatten() {
            self.checks.set_routine(now, *path, if is_idle { IDLE_CHECK_INTERVAL } else { POLICY.routine });
        }
    }

    /// Whether a member has a path that is checked.
    pub fn is_checked(&self, group: GroupAddress, server: SocketAddrV4) -> bool {
        self.paths.contains_key(&(group, server))
    }

    /// When a member last answered on the one of its paths that has been silent longest. `None` until it has on all.
    pub fn seen_at(&self, group: GroupAddress, server: SocketAddrV4) -> Option<Duration> {
        self.paths.get(&(group, server))?.iter().map(|path| self.checks.seen_at(path)).min()?
    }

    /// Ends the checks of a member.
    pub fn remove(&mut self, group: GroupAddress, server: SocketAddrV4) {
        for path in self.paths.remove(&(group, server)).unwrap_or_default() {
            self.release(group, path);
        }
    }

    /// Ends the checks of a path, unless another group shares them.
    fn release(&mut self, group: GroupAddress, path: ServerPath) {
        let Some(checked) = self.servers.get_mut(&path) else { return };
        checked.groups.remove(&group);
        if checked.groups.is_empty() {
            self.servers.remove(&path);
            self.checks.remove(&path);
        }
    }

    /// How and when the first of a member's paths has failed.
    fn first_failure(&self, group: GroupAddress, server: SocketAddrV4) -> Option<(Failure, Duration)> {
        self.paths.get(&(group, server))?.iter().find_map(|path| self.checks.failure(path))
    }

    /// The failure of a member's checks, once it has lasted long enough to tell the server.
    pub fn failure(&self, cx: &Context, group: GroupAddress, server: SocketAddrV4) -> Option<FailedChecks> {
        let (failure, since) = self.first_failure(group, server)?;
        if cx.clock.mono() < since + REPORT_AFTER {
            return None;
        }
        Some(FailedChecks { from: check_source(cx), is_refused: failure == Failure::Refused })
    }

    /// Handles the switch's suspicions: members that leave their clients unanswered, or for which an ICMP error has
    /// come.
    pub fn on_digest(&mut self, now: Duration, list: &DigestList) {
        for message in &list.data {
            match SuspicionDigest::decode(message) {
                Ok(SuspicionDigest { member, member_port, is_error }) => {
                    let suspicion = if is_error == 0 { Suspicion::Silence } else { Suspicion::Error };
                    self.suspect(now, SocketAddrV4::new(member, member_port), suspicion);
                }
                Err(error) => tracing::debug!(%error, "a digest cannot be decoded"),
            }
        }
    }

    /// Starts checks of the servers at an address and port, or behind a tunnel to that address.
    fn suspect(&mut self, now: Duration, at: SocketAddrV4, suspicion: Suspicion) {
        let is_affected = |path: &ServerPath| path.server == at || path.direct.is_some();
        for path in paths_of_host(&self.servers, *at.ip()).filter(is_affected) {
            self.checks.suspect(now, path, suspicion);
        }
    }

    /// Handles a punted frame that may answer a check.
    pub fn on_reply(&mut self, cx: &mut Context, now: Duration, frame: &[u8], reply: CheckReply<'_>) {
        match reply {
            CheckReply::Accepted(nonce) => {
                self.checks.on_answer(now, nonce);
                self.reset(cx, frame, self.checks.owner_of(nonce));
            }
            CheckReply::Reset(nonce) => {
                if let Some(path) = self.checks.with_nonce(nonce) {
                    self.checks.on_refusal(now, path);
                }
            }
            CheckReply::Datagram(server) => {
                self.checks.on_unnumbered_answer(now, ServerPath { server, transport: Transport::Udp, direct: None });
            }
            CheckReply::Undeliverable { to, .. } => self.suspect(now, to, Suspicion::Error),
            // The server lives, but still has the connection of an earlier check.
            CheckReply::Segment(nonce) => {
                let path = self.checks.owner_of(nonce);
                if let Some(path) = path {
                    self.checks.on_traffic(now, path);
                }
                self.reset(cx, frame, path);
            }
            // These come from a switch, not from a member.
            CheckReply::HasMember { .. } | CheckReply::Swept => {}
        }
    }

    /// Answers a server's segment with a reset, because the half-open connection would keep the server from answering a
    /// check with another nonce. `path` is `None` if the segment belongs to no current check.
    fn reset(&self, cx: &mut Context, frame: &[u8], path: Option<ServerPath>) {
        if let Some(reset) = Ipv6Tunnel::reset_for(frame) {
            cx.send(&reset);
            return;
        }
        let Ok(reset) = arp_icmp::refuse(frame) else { return };

        match path {
            Some(path) if path.direct.is_some() => send_through_tunnel(cx, path, &reset),
            Some(_) => cx.send(&reset),
            None => {
                cx.send(&reset);
                // A direct member's segment comes from the group's address, which does not name the server. A server
                // with such a stale connection fails its checks, so the failed ones get the reset.
                for path in self.checks.failed().iter().take(MAX_BLIND_RESETS) {
                    send_through_tunnel(cx, *path, &reset);
                }
            }
        }
    }

    /// Handles a frame that this gateway has sent to itself, to prove that its own switch passes frames.
    pub fn on_self_test(&mut self, now: Duration, nonce: u32) {
        self.checks.on_self_test(now, nonce);
    }

    /// Sends the checks that are due, and passes the verdicts to the members. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, members: &mut Members, now: Duration) -> Option<Duration> {
        for path in self.checks.take_changes() {
            for group in self.servers.get(&path).into_iter().flat_map(|checked| &checked.groups) {
                members.set_unreachable(*group, path.server, self.first_failure(*group, path.server).is_some());
            }
        }

        // The switch passes answers to the controller only when it has all planned entries.
        if self.servers.is_empty() || !cx.reconciler.is_fully_programmed() {
            return None;
        }
        let (due, next) = self.checks.tick(now);
        for frame in due {
            match frame {
                Outbound::Check(path, nonce) => self.send_check(cx, path, nonce),
                Outbound::SelfTest(nonce) => cx.send_self_test(nonce),
            }
        }
        next
    }

    fn send_check(&self, cx: &mut Context, path: ServerPath, nonce: u32) {
        let Some(checked) = self.servers.get(&path) else { return };
        let frame = match path.transport {
            Transport::Udp => frames::question(check_source(cx), path.server, &checked.question),
            Transport::Tcp => {
                // Linux answers the SYNs for a half-open connection only twice a second. So after one lost answer or
                // reset, a whole series could stay without an answer.
                for half_open in self.checks.repeated_nonces(&path).into_iter().flatten() {
                    if let Ok(reset) = path.reset(cx, half_open) {
                        cx.send(&reset);
                    }
                }
                path.syn(cx, nonce)
            }
        };
        match frame {
            Ok(frame) => cx.send(&frame),
            Err(error) => tracing::error!(%error, "a check cannot be built"),
        }
    }
}

/// Sends an IPv4 frame through the tunnel of a direct member. Other paths get nothing.
fn send_through_tunnel(cx: &mut Context, path: ServerPath, outgoing: &Outgoing) {
    if let Some(SocketAddr::V4(_)) = path.direct
        && let Ok(tunnelled) = arp_icmp::encapsulate(&outgoing.frame, check_source(cx), *path.server.ip())
    {
        cx.send(&tunnelled);
    }
}

/// The paths on which a member can be checked.
fn paths_to(
    cx: &Context,
    group: GroupAddress,
    server: SocketAddrV4,
    is_direct: bool,
    question: &[u8],
) -> Vec<ServerPath> {
    // An answer by UDP has no nonce, so only its source identifies the server.
    if group.transport == Transport::Udp && (question.is_empty() || is_direct) {
        return Vec::new();
    }
    let translated = ServerPath { server, transport: group.transport, direct: None };
    if !is_direct {
        return vec![translated];
    }

    let mut paths = Vec::new();
    // A group with only an IPv6 address has a reserved IPv4 one inside dmux, from which no network passes answers.
    if !twin::HIDDEN.contains(*group.address.ip()) {
        paths.push(ServerPath { direct: Some(group.address.into()), ..translated });
    }
    // The tunnel of a machine that has joined by a token carries both families, and its server need not listen on IPv6.
    let is_joined_machine = INNER_PREFIX.contains(*server.ip());
    if cx.checks_over_ipv6
        && !is_joined_machine
        && let Some(address) = cx.known_state.read(|model| Ipv6View(model).address_of(*group.address.ip()))
    {
        let address = SocketAddrV6::new(address, group.address.port(), 0, 0);
        paths.push(ServerPath { direct: Some(address.into()), ..translated });
    }
    paths
}

/// The address from which checks come.
fn check_source(cx: &Context) -> Ipv4Addr {
    cx.planner.local().check_source(cx.config.gateway.address)
}

/// The paths to all ports of a host.
fn paths_of_host(servers: &BTreeMap<ServerPath, CheckedServer>, host: Ipv4Addr) -> impl Iterator<Item = ServerPath> {
    // No server has port 0.
    let least = ServerPath { server: SocketAddrV4::new(host, 0), transport: Transport::Tcp, direct: None };
    servers.range(least..).map(|(path, _)| *path).take_while(move |path| *path.server.ip() == host)
}

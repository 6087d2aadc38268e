//! Whether visitors reach a group that this machine serves.
//!
//! ```text
//!   is the server a member at a gateway? ──▶ has that gateway the group's port? ──▶ does a visit get an answer?
//! ```
//!
//! The visit comes last, because a gateway serves a new member by SNAT for a moment, which takes another way than
//! the direct return of its later visitors. The visit leaves by this machine's uplink, so it passes the same firewalls as any visitor, unless this
//! machine is the gateway.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use dmux_cli::machine_status::{Check, State};
use dmux_controller::machines::internal::public_group_address;
use dmux_controller::machines::{JOIN_PORT, Network};
use dmux_controller::model::{GroupAddress, Transport};
use dmux_host_agent::{PortState, PortTest};
use dmux_host_member::check::{Check as HealthCheck, Exchange};
use dmux_host_member::daemon::{MemberStatus, MembershipStatus, memberships};
use dmux_host_member::health::FailureKind;
use dmux_host_member::probe::Probe;
use dmux_kernel::udp_table;
use dmux_netdev::kernel;
use dmux_wire::DMUX_PORT;
use dmux_wire::internal::twin;
use futures_util::future::join_all;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::timeout;

use super::{PATIENCE, Plan, not_running};
use crate::agent::daemons::Member;
use crate::files::Files;
use crate::local_address;
use crate::site_addresses::SiteAddresses;

/// Time for a visit. TCP repeats its first segment once in it.
const VISIT_WITHIN: Duration = Duration::from_millis(1400);
/// Round trips at which a visit without an answer is repeated with more time.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(150);
const MAX_ROUND_TRIP: Duration = Duration::from_secs(3);
/// Time in which this machine's own kernel refuses a connection.
const REFUSAL_WITHIN: Duration = Duration::from_millis(200);
/// Time for each of the two attempts of a question to a gateway's port.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);
/// Time for the failure of a visit to pass, and for further gateways to serve once the first one does.
const SETTLES_WITHIN: Duration = Duration::from_secs(6);

/// A gateway with one address, as a visitor finds it.
pub(super) struct Entrance {
    name: String,
    /// Its address or name, for people.
    host: String,
    /// Where this machine reaches it.
    address: IpAddr,
    /// The inner address of its machine.
    machine: Ipv4Addr,
    /// The address of its switch, at which servers join.
    gateway: Ipv4Addr,
    answers_questions: bool,
    /// It is this machine.
    is_own: bool,
}

impl Entrance {
    pub fn all(files: &Files, plan: &Plan, addresses: &SiteAddresses) -> Vec<Self> {
        let mut all = Vec::new();
        for site in plan.network.sites.iter().filter(|site| site.has_one_address) {
            let is_own = site.machine == plan.network.own;
            let mut address = addresses.of(site).or(site.host.parse().ok());
            if is_own {
                let public = addresses.ipv4_of(site).or(site.host.parse().ok());
                address = local_address::of_gateway(files, &site.host, public).map(IpAddr::V4);
            }

            let Some(address) = address else { continue };
            let name = site.machine.name.clone();
            let answers_questions = is_own || plan.answering_sites.contains(&name);
            all.push(Self {
                name,
                host: site.host.clone(),
                address,
                machine: site.machine.address(),
                gateway: site.gateway,
                answers_questions,
                is_own,
            });
        }
        all
    }

    /// What this gateway is told about a visit. `None` if the visit has not passed its firewalls.
    fn test_of(&self, group: GroupAddress, is_answered: bool) -> Option<(Ipv4Addr, PortTest)> {
        if self.is_own || !self.answers_questions {
            return None;
        }
        Some((self.machine, PortTest { protocol: group.transport.number(), port: group.address.port(), is_answered }))
    }
}

/// The group's port as people write it, such as `80/tcp`.
pub(super) fn port_of(group: GroupAddress) -> String {
    format!("{}/{}", group.address.port(), if group.transport == Transport::Tcp { "tcp" } else { "udp" })
}

/// Adds the results of its visits to `tests`.
pub(super) async fn check(
    member: &Member,
    plan: &Plan,
    entrances: &[Entrance],
    tests: &mut Vec<(Ipv4Addr, PortTest)>,
) -> Vec<Check> {
    let network = &plan.network;
    let group = member.group;
    let Ok(statuses) = memberships(&group.to_string(), member.server).await else {
        return vec![not_running(&format!("the member of {}", port_of(group)))];
    };
    if !statuses.iter().any(is_member) {
        return vec![no_membership(member, statuses.first().and_then(|first| first.status.clone())).await];
    }

    // Only the groups at the gateways' public addresses are visited. A visit to a group's anycast address would prove
    // nothing, because a direct member has that address itself.
    let is_public = *group.address.ip() == public_group_address(network.prefix);
    if !is_public || entrances.is_empty() {
        let mut checks = vec![Check::works(format!("the server is a member of {group}"))];
        checks.extend(may_respond_from_wrong_address(member));
        return checks;
    }

    let visits = join_all(entrances.iter().map(|entrance| visit(member, entrance, &statuses))).await;
    let mut reached = Vec::new();
    let mut unvisited = Vec::new();
    let mut notes = Vec::new();
    let mut checks = Vec::new();
    for (entrance, visit) in entrances.iter().zip(visits) {
        match visit {
            Ok(Visit::Answered) => {
                reached.push(format!("{}:{}", entrance.host, port_of(group)));
                notes.extend(untested_part(entrance, group));
                tests.extend(entrance.test_of(group, true));
            }
            Ok(Visit::Impossible) => {
                unvisited.push(entrance.name.as_str());
                notes.push(not_visited(entrance, group, "this machine does not reach it over IPv4"));
            }
            Ok(Visit::Unanswered) if plan.filtered.contains(group) => {
                unvisited.push(entrance.name.as_str());
                notes.push(not_visited(
                    entrance,
                    group,
                    "the group denies some clients, and this machine gets no answer",
                ));
            }
            Ok(Visit::Unanswered) => {
                checks.push(unanswered(entrance, group));
                tests.extend(entrance.test_of(group, false));
            }
            Err(check) => checks.push(check),
        }
    }
    if reached.is_empty() && unvisited.is_empty() {
        return checks;
    }

    // The group is served, so the other gateways are no reason to fail.
    for check in &mut checks {
        check.state = State::Warning;
        if let Some(wait) = &mut check.wait {
            wait.at_most = SETTLES_WITHIN;
        }
    }
    if !unvisited.is_empty() {
        let port = port_of(group);
        let names = unvisited.join(", ");
        checks.insert(0, Check::works(format!("the server of {port} is a member at {names}")));
    }
    if !reached.is_empty() {
        checks.insert(0, Check::works(format!("visitors reach the server at {}", reached.join(", "))));
    }
    checks.extend(notes);
    checks.extend(lacks_ipv6(member, network).await);
    checks.extend(may_respond_from_wrong_address(member));
    checks
}

fn not_visited(entrance: &Entrance, group: GroupAddress, why: &str) -> Check {
    let text = format!("{} is not tested at {}: {why}", port_of(group), entrance.name);
    Check::new(State::Note, text, "try the port from another host")
}

/// This machine cannot tell where its visit was lost.
fn unanswered(Entrance { name, host, .. }: &Entrance, group: GroupAddress) -> Check {
    let port = port_of(group);
    let remedy = format!(
        "open it in the provider's firewall and on {name} (with ufw: `ufw allow {port}`); if other hosts reach it, a firewall or VPN \
         at this machine has stopped the test"
    );
    Check::failing(format!("visitors may not reach {host}:{port}: a test from this machine gets no answer"), remedy)
        .waiting_for(format!("an answer at {host}:{port}"), SETTLES_WITHIN)
}

/// What a successful visit has not shown.
fn untested_part(entrance: &Entrance, group: GroupAddress) -> Option<Check> {
    let port = port_of(group);
    let name = &entrance.name;
    if entrance.is_own {
        let text = format!("the test of {port} at {name} has not left this machine, so it has passed no firewall");
        return Some(Check::new(
            State::Note,
            text,
            format!("open the port (with ufw: `ufw allow {port}`), and try it from another host"),
        ));
    }
    if !entrance.answers_questions {
        let text = format!("{name} runs an earlier release, which cannot confirm that it has opened {port}");
        return Some(Check::new(State::Note, text, "try the port from another host"));
    }
    None
}

fn is_member(membership: &MembershipStatus) -> bool {
    membership.status == Some(MemberStatus::Member)
}

/// Why no gateway sends visitors to the server.
async fn no_membership(member: &Member, status: Option<MemberStatus>) -> Check {
    let port = port_of(member.group);
    let failing = |why: &str, remedy: &str| Check::failing(format!("{port} is not served: {why}"), remedy);
    let joining = format!("a gateway to accept the server of {port}");
    match status {
        Some(MemberStatus::Waiting(why) | MemberStatus::Gone(why) | MemberStatus::Draining(why)) => {
            let listens =
                async |address| listens(SocketAddrV4::new(address, member.server.port()), member.group.transport).await;
            if listens(*member.server.ip()).await {
                // The gateway's checks may have begun before the firewall had dmux's rules.
                failing(&why, "mend the server or its --check, and let its firewall pass the port")
                    .waiting_for(format!("the server of {port} to pass its checks"), SETTLES_WITHIN)
            } else if is_direct_udp(member) {
                let address = SocketAddrV4::new(*member.group.address.ip(), member.server.port());
                failing(&why, &format!("start the server, and let it listen on {address}"))
            } else if listens(Ipv4Addr::LOCALHOST).await {
                failing("the server listens only on 127.0.0.1", "let it listen on all addresses (0.0.0.0)")
            } else {
                let why = format!("nothing listens on port {} of all addresses", member.server.port());
                failing(&why, "start the server, and let it listen on 0.0.0.0")
            }
        }
        Some(MemberStatus::Refused(why) | MemberStatus::Unreachable(why)) => {
            failing(&why, "see `dmux status` on a gateway").waiting_for(joining, PATIENCE)
        }
        Some(MemberStatus::Member) | None => {
            failing("no gateway has answered yet", "see `dmux status` on a gateway").waiting_for(joining, PATIENCE)
        }
    }
}

/// The default health check, which leaves no trace in a server's log.
async fn probe(to: SocketAddrV4, transport: Transport, within: Duration) -> Result<(), FailureKind> {
    let exchange = Exchange::default();
    let check = match transport {
        Transport::Tcp => HealthCheck::Tcp { port: None, exchange },
        Transport::Udp => HealthCheck::Udp { port: None, exchange },
    };
    let probe = Probe::new(check, to, within).map_err(|_| FailureKind::Unhealthy)?;
    probe.run().await.map_err(|failure| failure.kind)
}

async fn listens(address: SocketAddrV4, transport: Transport) -> bool {
    probe(address, transport, VISIT_WITHIN).await != Err(FailureKind::Refused)
}

/// The result at a gateway that has the member and the port.
enum Visit {
    Answered,
    Unanswered,
    /// This machine does not reach it over IPv4. Over IPv6, its server would answer its own address directly.
    Impossible,
}

async fn visit(member: &Member, entrance: &Entrance, statuses: &[MembershipStatus]) -> Result<Visit, Check> {
    let Entrance { name, host, address, gateway, .. } = entrance;
    let group = member.group;
    let port = port_of(group);
    let failing =
        |why: String, remedy: String| Check::failing(format!("visitors get no answer at {host}:{port}: {why}"), remedy);
    let waiting = format!("an answer at {host}:{port}");

    let registration = Some(SocketAddrV4::new(*gateway, DMUX_PORT));
    if !statuses.iter().any(|membership| membership.registration == registration && is_member(membership)) {
        let check = failing(format!("the server is no member at {name}"), "see `dmux status` on a gateway".to_owned());
        return Err(check.waiting_for(waiting, PATIENCE));
    }

    // The gateway's own port answers also if a firewall blocks the group's, unless it blocks both.
    match ask(entrance, DMUX_PORT, group, ANSWER_WITHIN).await {
        Some(PortState::Taken) => {
            return Err(failing(
                format!("another process on {name} has that port, or dmux keeps it for ssh or for itself"),
                format!("choose another port, or stop that process and restart dmux-agent on {name}"),
            ));
        }
        Some(PortState::Unknown) => {
            let check = failing(format!("{name} has not opened the port"), "see `dmux status` on a gateway".to_owned());
            return Err(check.waiting_for(waiting, PATIENCE));
        }
        Some(PortState::Open) | None => {}
    }

    let address = match *address {
        IpAddr::V4(address) if kernel::source_to(address).is_some() => address,
        _ => return Ok(Visit::Impossible),
    };
    let mut is_answered = knock(entrance, address, group, Duration::ZERO).await;
    if !is_answered
        && let Some(round_trip) = round_trip_to(address).await
        && round_trip > SLOW_ROUND_TRIP
    {
        is_answered = knock(entrance, address, group, round_trip).await;
    }
    Ok(if is_answered { Visit::Answered } else { Visit::Unanswered })
}

/// Whether a visit to a group's port is answered, on a line that needs this much longer for a round trip.
async fn knock(entrance: &Entrance, address: Ipv4Addr, group: GroupAddress, round_trip: Duration) -> bool {
    let port = group.address.port();
    match group.transport {
        // A visit passes the line twice, and the line may get slower meanwhile.
        Transport::Tcp => {
            probe(SocketAddrV4::new(address, port), Transport::Tcp, VISIT_WITHIN + 4 * round_trip).await.is_ok()
        }
        // No request gets an answer from every UDP server, so the gateway answers in its place.
        Transport::Udp if entrance.answers_questions => {
            ask(entrance, port, group, ANSWER_WITHIN + round_trip).await.is_some()
        }
        Transport::Udp => true,
    }
}

/// The time of a TCP handshake with a gateway's controller.
async fn round_trip_to(address: Ipv4Addr) -> Option<Duration> {
    let began = Instant::now();
    timeout(MAX_ROUND_TRIP, TcpStream::connect((address, JOIN_PORT))).await.ok()?.ok()?;
    Some(began.elapsed())
}

/// Asks a gateway at one of its UDP ports whether it has a group's port. `within` is for each of two attempts.
async fn ask(entrance: &Entrance, at: u16, group: GroupAddress, within: Duration) -> Option<PortState> {
    if !entrance.answers_questions {
        return None;
    }
    let any = if entrance.address.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await.ok()?;
    socket.connect((entrance.address, at)).await.ok()?;

    let mut answer = [0; 32];
    for _ in 0..2 {
        socket.send(&PortState::question(group.transport.number(), group.address.port())).await.ok()?;
        if let Ok(received) = timeout(within, socket.recv(&mut answer)).await {
            return PortState::parse_answer(&answer[..received.ok()?]);
        }
    }
    None
}

fn is_direct_udp(member: &Member) -> bool {
    member.settings.is_direct && member.group.transport == Transport::Udp
}

/// A direct member must respond from the group's address. For a UDP socket on all addresses, the kernel chooses the
/// machine's own, unless the server names the source of each response. The kernel does not show whether it does.
fn may_respond_from_wrong_address(member: &Member) -> Option<Check> {
    let address = SocketAddrV4::new(*member.group.address.ip(), member.server.port());
    if !is_direct_udp(member) || !udp_table::has_only_wildcard_listeners(address.into()) {
        return None;
    }

    let port = port_of(member.group);
    let text = format!("the server of {port} listens on all addresses, so its responses may have the wrong source");
    Some(Check::new(State::Note, text, format!("if visitors get none, let it listen on {address}")))
}

/// A direct member gets the packets of IPv6 visitors unchanged, so its server must listen on IPv6, too.
async fn lacks_ipv6(member: &Member, network: &Network) -> Option<Check> {
    if !member.settings.is_direct || member.group.transport != Transport::Tcp {
        return None;
    }
    let address = network.ipv6_prefix?.nth(twin::PUBLIC_GROUPS);
    let socket = TcpSocket::new_v6().ok()?;
    // This fails until the daemon has given the address to this machine.
    socket.bind((address, 0).into()).ok()?;

    let connected = timeout(REFUSAL_WITHIN, socket.connect((address, member.server.port()).into())).await.ok()?;
    if connected.err()?.kind() != ErrorKind::ConnectionRefused {
        return None;
    }
    Some(Check::new(
        State::Note,
        format!("the server of {} listens only on IPv4, so visitors over IPv6 are refused", port_of(member.group)),
        "let it listen on [::] as well, or give its DNS name no AAAA record",
    ))
}

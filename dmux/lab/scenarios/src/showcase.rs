//! `dmux lab --dashboard`: an anycast group, a metalink and steady traffic, so that each view has content.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::Context;
use dmux_api::v1::{AccessLink, AccessLinkName, Config, Group, GroupPolicy, JoinRequest, Metanet, MetanetName};
use dmux_cli::api_client::{ApiArgs, LINEARIZABLE_READ, status_error};
use dmux_host_base::link::{FrameLink, LinkSpec, MAX_FRAME};
use dmux_lab::free_link;
use dmux_wire::frame::{UdpFrame, udp_frame};
use dmux_wire::ipv6::Echo;
use dmux_wire::{MacAddr, ProviderId};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior};

use crate::client::{ALL_ROUTERS, Client, ipv6_of};
use crate::setup::Lab;
use crate::topology::{ACCESS_GATEWAY, ACCESS_LINK, GROUP_CLIENT, Host, PROTOCOL, PROVIDERS, SERVERS};

/// Address of the anycast group: UDP echo (RFC 862).
const GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 20), 7);
/// The client's ports, each a flow to the group.
const CLIENT_PORTS: RangeInclusive<u16> = 40_000..=u16::MAX;
const ENDPOINT: MacAddr = MacAddr([2, 0, 0, 0, 3, 1]);
/// A provider without routers, whose packets are dropped.
const UNKNOWN_PROVIDER: ProviderId = ProviderId(99);
/// Interval of each sender's packets.
const INTERVAL: Duration = Duration::from_millis(50);
/// Interval of a member's renewals.
const RENEWAL: Duration = Duration::from_secs(1);
/// Silence after which routers and members expire, ms. The steps of the lab need a short one, with which a starting
/// browser would make them flap.
const EXPIRE_AFTER_MS: u32 = 10_000;

/// Creates the objects and starts the traffic, which ends when the tasks are dropped. A task ends only by an error.
pub(crate) async fn start(lab: &mut Lab, clients: [Client; 2]) -> anyhow::Result<JoinSet<anyhow::Result<Infallible>>> {
    let topology = lab.topology.clone();
    let api = |gateway| ApiArgs::at(topology.gateway(gateway).api.to_string());
    configure(&api(ACCESS_GATEWAY)).await?;
    // One of them is missing after the demonstration, depending on the first leader.
    for router in ["r3", "r4"] {
        if !lab.process(router).is_ok_and(|process| process.check().is_ok()) {
            lab.start_router(router)?;
        }
    }
    let mut tasks = JoinSet::new();
    for name in SERVERS {
        let server = topology.host(name);
        tasks.spawn(stay_joined(api(server.gateway), SocketAddrV4::new(server.address, GROUP.port())));
        tasks.spawn(echo(FrameLink::open(server.link()?)?));
    }
    let client = topology.host(GROUP_CLIENT);
    tasks.spawn(use_group(client.clone(), topology.gateway(client.gateway).mac));
    for client in clients {
        tasks.spawn(ping(client));
    }
    let lan = topology.lan.context("the lab has no access LAN")?;
    let carried = free_link()?;
    let (connect, carry) = (format!("{PROTOCOL}@1M:long"), format!("{PROTOCOL}={carried}"));
    let (lan, mac) = (lan.to_string(), ENDPOINT.to_string());
    let arguments = ["endpoint", "--link", &lan, "--mac", &mac, "--connect", &connect, "--carry", &carry];
    lab.processes.add(lab.testbed.start("endpoint", &arguments)?);
    tasks.spawn(use_metalink(carried));
    Ok(tasks)
}

fn group_address() -> String {
    format!("{GROUP}/udp")
}

async fn configure(api: &ApiArgs) -> anyhow::Result<()> {
    let mut client = api.connect().await?;
    let config = client.get_config(LINEARIZABLE_READ).await.map_err(status_error)?.into_inner();
    client.put_config(Config { expire_after_ms: EXPIRE_AFTER_MS, ..config }).await.map_err(status_error)?;
    let policy = GroupPolicy { by: "weighted".into(), margin_ms: 100, within_ms: None, affinity: false, copies: 1 };
    let group = Group { address: group_address(), name: "echo".into(), policy: Some(policy), ..Group::default() };
    api.groups().await?.put_group(group).await.map_err(status_error)?;
    let mut access = api.access().await?;
    let id = Some(AccessLinkName { gateway: ACCESS_GATEWAY.into(), name: ACCESS_LINK.into() });
    access
        .put_access_link(AccessLink { id, capacity: 10_000_000, ..AccessLink::default() })
        .await
        .map_err(status_error)?;
    let id = Some(MetanetName { protocol: PROTOCOL.0.into(), provider: 0 });
    let metanet = Metanet { id, name: "IPv6".into(), admit_up_to: Some(2_000_000), ..Metanet::default() };
    access.put_metanet(metanet).await.map(drop).map_err(status_error)
}

fn ticks(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

async fn stay_joined(api: ApiArgs, server: SocketAddrV4) -> anyhow::Result<Infallible> {
    let join = JoinRequest { group: group_address(), member: server.to_string(), ..JoinRequest::default() };
    let (mut groups, mut ticks) = (api.groups().await?, ticks(RENEWAL));
    loop {
        ticks.tick().await;
        // The user may stop the controller or remove the group, to see what happens.
        let _ = groups.join(join.clone()).await;
    }
}

async fn echo(link: FrameLink) -> anyhow::Result<Infallible> {
    let mut buffer = vec![0; MAX_FRAME];
    loop {
        let length = link.receive(&mut buffer).await?;
        if let Ok(UdpFrame { ethernet, from, to, payload, .. }) = UdpFrame::parse(&buffer[..length]) {
            link.send(&udp_frame(ethernet.dst, ethernet.src, to, from, payload)?).await?;
        }
    }
}

async fn use_group(client: Host, gateway: MacAddr) -> anyhow::Result<Infallible> {
    let (link, mut ticks) = (FrameLink::open(client.link()?)?, ticks(INTERVAL));
    loop {
        for port in CLIENT_PORTS {
            ticks.tick().await;
            link.send(&udp_frame(client.mac(), gateway, SocketAddrV4::new(client.address, port), GROUP, b"dmux lab")?)
                .await?;
        }
    }
}

async fn ping(client: Client) -> anyhow::Result<Infallible> {
    let mut ticks = ticks(INTERVAL);
    loop {
        for from in client.addresses() {
            for provider in [ProviderId::ANY, PROVIDERS[0], PROVIDERS[1], UNKNOWN_PROVIDER] {
                ticks.tick().await;
                client.ping(*from, provider, INTERVAL).await?;
            }
        }
    }
}

/// Sends echo requests through the endpoint, at a sixth of the metalink's rate.
async fn use_metalink(endpoint: LinkSpec) -> anyhow::Result<Infallible> {
    let (socket, mut ticks) = (UdpSocket::bind(endpoint.remote).await?, ticks(INTERVAL));
    let echo = Echo { reply: false, identifier: 41, sequence: 0, data: &[0; 1000] };
    let packet = echo.packet(ipv6_of(Ipv4Addr::UNSPECIFIED), ALL_ROUTERS)?;
    loop {
        ticks.tick().await;
        socket.send_to(&packet, endpoint.local).await?;
    }
}

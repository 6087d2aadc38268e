//! The gateway in memory: a client's packet and its answer, over IPv6 beside IPv4.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dmux_controller::config::ConfigBuilder;
use dmux_controller::groups::Share;
use dmux_controller::internal::Ipv6Route;
use dmux_controller::internal::plan::{Entry, Planner};
use dmux_controller::model::{
    Command, Gateway, Group, GroupAddress, GroupPolicy, Level, Model, Registration, RegistrationKey,
};
use dmux_controller::selection::{LocalState, Selection};
use dmux_p4rt::p4::v1::TableEntry;
use dmux_softswitch::pipeline::{Dataplane, Program, Worker};
use dmux_wire::frame::{UdpFrame, udp_frame};
use dmux_wire::internal::Ipv6Prefix;
use dmux_wire::{DMUX_PORT, GatewayId, MacAddr, ProtocolId, ProviderId, Shim, ShimKind, Udp, ipv6};

use crate::Options;
use crate::gateway::Pipeline;
use crate::pipeline::{FrozenClock, install, nanoseconds};
use crate::table::{Better, Cell, Row, Section};

pub const TITLE: &str = "IPv6 in memory";
const FLOWS: u16 = 1000;
const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
const PROTOCOL: ProtocolId = ProtocolId(41);
/// The router, which is also the group's member.
const SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 7), 4000);

fn entries(has_ipv6: bool) -> Result<Vec<TableEntry>> {
    let id = GatewayId(1);
    let address: GroupAddress = "198.51.100.20:53/udp".parse()?;
    let registration = Registration {
        key: RegistrationKey { protocol: PROTOCOL, router: SERVER },
        provider: ProviderId(7),
        weight: 1,
        gateway: id,
        public_key: [0; 32],
        sequence: 1,
        name: String::new(),
        registered_at: 0,
        not_after: 0,
        draining: None,
        chain: Vec::new(),
    };
    let mut model = Model::new();
    for command in [
        Command::RaiseLevel { level: Level::NEWEST },
        Command::PutGateway {
            at: 0,
            gateway: Gateway { id, name: "g".into(), unicast: [192, 0, 2, 1].into(), api: String::new(), node: 1 },
        },
        Command::Register { at: 0, registration },
        Command::PutGroup { at: 0, group: Group { address, name: "dns".into(), policy: GroupPolicy::default() } },
        Command::SetIpv6Prefix { at: 0, prefix: "2001:db8::/48".parse().ok() },
        Command::SetIpv6Address { at: 0, twin: *address.address.ip(), address: "2001:db8::20".parse().ok() },
    ] {
        ensure!(model.apply_command(model.applied() + 1, &command).refusal().is_none(), "{command:?} is refused");
    }
    let site = ConfigBuilder::default().neighbour(1, MAC, "upstream", MAC, &["0.0.0.0/0"]).site()?;
    let local = LocalState {
        members: Arc::new([(address, [(SERVER, Share::EQUAL)].into())].into()),
        choices: true,
        ..LocalState::new(id)
    };
    let mut planner = Planner::new(site, &model, local, &Selection::default());
    if has_ipv6 {
        planner.set_ipv6(
            &model,
            Vec::new(),
            (0..8).map(|share| Ipv6Route { prefix: Ipv6Prefix::ALL, share, port: 1, mac: MAC, mtu: 1500 }).collect(),
        );
    }
    Ok(planner.plan().table_entries().values().map(Entry::encode).collect())
}

/// The question and the answer of each flow.
fn frames(dataplane: &Dataplane, to: IpAddr, dst_port: u16) -> Result<Vec<Vec<u8>>> {
    let shim = |kind| {
        let mut bytes = Vec::new();
        Shim::new(kind, PROTOCOL, ProviderId::ANY).emit(&mut bytes);
        bytes
    };
    let payload = [shim(ShimKind::Data), vec![7; 32]].concat();
    let mut worker = Worker::new(dataplane);
    let mut frames = Vec::new();
    for n in 0..FLOWS {
        let src_port = 10_000 + n;
        let question = match to {
            IpAddr::V4(to) => udp_frame(
                MAC,
                MAC,
                SocketAddrV4::new((10 << 24 | u32::from(n)).into(), src_port),
                SocketAddrV4::new(to, dst_port),
                &payload,
            )?,
            IpAddr::V6(to) => [
                &MAC.0[..],
                &MAC.0,
                &[0x86, 0xdd],
                &ipv6::udp_packet(
                    Ipv6Addr::new(0x2001, 0xdb8, 1, n, 0, 0, 0, 1),
                    to,
                    Udp { src_port, dst_port },
                    &payload,
                )?,
            ]
            .concat(),
        };
        let mut sent = None;
        worker.batch(dataplane).process(1, &question, 1, &mut |_, frame: &[u8]| sent = Some(frame.to_vec()));
        let sent = sent.context("a question is dropped")?;
        let UdpFrame { from, to, payload, .. } = UdpFrame::parse(&sent)?;
        frames.extend([
            question,
            udp_frame(MAC, MAC, to, from, &[&shim(ShimKind::Return), &payload[dmux_wire::SHIM_LEN..]].concat())?,
        ]);
    }
    Ok(frames)
}

/// `DMUX_BENCH_EARLIER` names the files of an earlier program, whose IPv4 is compared, too.
pub fn measure(options: &Options, gateway: &Pipeline) -> Result<Section> {
    let mut section = Section::new(TITLE, "IPv4");
    let earlier = std::env::var_os("DMUX_BENCH_EARLIER").map(|prefix| Pipeline::load(prefix.as_ref())).transpose()?;
    let repetitions = if options.quick { 1 } else { 21 };
    for (name, last, port) in [("group", 20, 53), ("tunnel", 1, DMUX_PORT)] {
        let [ipv4, ipv6]: [IpAddr; 2] = [[198, 51, 100, last].into(), format!("2001:db8::{last}").parse()?];
        let mut cases = Vec::new();
        for (pipeline, to) in
            [(gateway, ipv6), (gateway, ipv4)].into_iter().chain(earlier.iter().map(|earlier| (earlier, ipv4)))
        {
            let dataplane = Dataplane::new(Program::compile(&pipeline.json)?, Arc::new(FrozenClock));
            install(&dataplane, &pipeline.info, &entries(to.is_ipv6())?)?;
            cases.push((frames(&dataplane, to, port)?, dataplane, Vec::new()));
        }
        for _ in 0..repetitions {
            for (frames, dataplane, samples) in &mut cases {
                samples.push(nanoseconds(
                    dataplane,
                    1,
                    &Vec::from_iter(frames.iter().map(Vec::as_slice)),
                    Duration::from_millis(150),
                )?);
            }
        }
        for (pair, what) in cases.windows(2).zip(["IPv6", "IPv4 beside the earlier program"]) {
            let [ours, peer] = [0, 1].map(|n| Cell::samples(pair[n].2.clone()));
            section.rows.push(Row { peer, ..Row::alone(format!("{name}, {what}"), "ns/packet", Better::Lower, ours) });
        }
    }
    section.notes.push(format!("Questions and answers of {FLOWS} UDP flows, in {repetitions} turns of 150 ms."));
    Ok(section)
}

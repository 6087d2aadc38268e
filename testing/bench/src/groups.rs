//! Anycast groups: memory of the switch for a million flows, and the controller's cost of members.
//!
//! The members are the state machines of `dmux member`. Their messages go through a gateway's registrar, memberships
//! and planner, as in the controller. The switch program runs in memory.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use dmux_controller::groups::{Members, Share};
use dmux_controller::model::{Command as Replicated, Gateway, Group, GroupAddress, GroupPolicy, Level, Model};
use dmux_controller::plan::Planner;
use dmux_controller::registration::{Authorities, Effect, Now, Registrar, RegistrarConfig};
use dmux_controller::selection::{LocalState, Selection};
use dmux_host::credentials::{Credentials, MEMBER_CERTIFICATE_FILE, MEMBER_KEY_FILE};
use dmux_host::member::{MemberConfig, MemberCore};
use dmux_softswitch::pipeline::{Dataplane, Program, Worker};
use dmux_wire::GatewayId;
use serde::{Deserialize, Serialize};

use crate::Options;
use crate::gateway::{PORTS, Pipeline, entries_with, flow_packet};
use crate::keepalives::REGISTRATION;
use crate::pipeline::{FrozenClock, install};
use crate::process::{testbed, thread_cpu_time};
use crate::registrations::site;
use crate::scale::resident;
use crate::table::{Better, Cell as Figure, Row, Section, number};

const OWN: GatewayId = GatewayId(1);
/// Flows of one gateway; half of them are TCP.
const FLOWS: u32 = 1_000_000;
/// Source ports per client.
const CLIENT_PORTS: u32 = 1_000;
const SYN: u8 = 2;
/// Servers that join per sample.
const JOINS: u16 = 2_000;
const BETWEEN: Duration = Duration::from_millis(1);
/// Joins between two runs of the planner.
const ROUND: u16 = 50;
/// Members of a large group.
const MANY: u32 = 100_000;
const GROUPS: u32 = 100_000;
const ACTIVE: u32 = 1_000;

/// Measures the section.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let mut section = Section::new("anycast groups", "");
    let repetitions = if options.quick { 1 } else { 5 };
    let alone = |what: &str, unit, samples| Row::alone(what, unit, Better::Lower, Figure::samples(samples));
    let own = std::env::current_exe().context("cannot find the path of this program")?;
    let output = Command::new(own).args(["internal", "memory"]).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    let ChildResults { lost, groups_mb, entries } = serde_json::from_slice(&output.stdout)?;
    let what = "of 1 000 000 new flows, which fill half of the cells: dropped for want of a free cell";
    section.rows.push(alone(what, "flows", vec![lost.into()]));

    let credentials = issue(dir)?;
    let (mut first, mut again) = (Vec::new(), Vec::new());
    for _ in 0..repetitions {
        let [joined, renewed] = joins(dir, &credentials)?;
        first.push(joined);
        again.push(renewed);
    }
    let faster = |what: &str, samples| Row::alone(what, "1/s", Better::Higher, Figure::samples(samples));
    section.rows.push(faster("servers joining with their certificates, on one core", first));
    section.rows.push(faster("keepalives of servers, on one core", again));

    let [full, half] =
        [MANY, MANY / 2].map(|size| (0..repetitions).map(|_| large_group(size)).collect::<Result<Vec<_>>>());
    let full = full?;
    let column = |times: &[[f64; 3]], n: usize| times.iter().map(|times| times[n]).collect();
    section.rows.push(alone("complete plan of a group of 100 000 members", "ms", column(&full, 0)));
    section.rows.push(alone("one more member of it", "ms", column(&full, 1)));
    section.rows.push(alone("one member less", "ms", column(&full, 2)));
    section.rows.push(alone("one more member of a group of 50 000", "ms", column(&half?, 1)));
    section.rows.push(alone(
        "memory of a controller for 100 000 groups, 1 000 of them with members",
        "MB",
        vec![groups_mb],
    ));
    section.notes.push(format!(
        "Flows: {} clients with {CLIENT_PORTS} ports each send one packet over UDP and one SYN, through the program for \
         16 flow addresses in memory. Joining: the first message of `dmux member`, its challenge, the signed repetition \
         with a certificate chain, the membership, and a plan after each {ROUND}; CPU time of one thread, without the \
         switch and without making the messages. The {} groups with members have {} entries in the switch, those without \
         have none.",
        FLOWS / 2 / CLIENT_PORTS,
        number(ACTIVE.into()),
        number(entries as f64),
    ));
    Ok(section)
}

/// Results of the child process. It exists because freed memory is reused, so a growth in this process would be too
/// small.
#[derive(Debug, Serialize, Deserialize)]
struct ChildResults {
    /// Dropped first packets of flows.
    lost: u32,
    groups_mb: f64,
    entries: usize,
}

/// Entry point of the child process: prints [`ChildResults`].
pub fn measure_memory() -> Result<()> {
    let (groups_mb, entries) = many_groups()?;
    let lost = flows(&Pipeline::for_many_flows()?)?;
    println!("{}", serde_json::to_string(&ChildResults { lost, groups_mb, entries })?);
    Ok(())
}

/// Creates the flows. Returns the number of dropped first packets.
fn flows(pipeline: &Pipeline) -> Result<u32> {
    let dataplane = Dataplane::new(Program::compile(&pipeline.json)?, Arc::new(FrozenClock));
    install(&dataplane, &pipeline.info, &entries_with(16)?)?;
    let mut worker = Worker::new(&dataplane);
    let mut passed = 0_u32;
    for client in 0..FLOWS / 2 / CLIENT_PORTS {
        for port in 0..CLIENT_PORTS as u16 {
            for flags in [None, Some(SYN)] {
                let frame = flow_packet(client, 10_000 + port, flags)?;
                worker.process(&dataplane, PORTS[0], &frame, 1, &mut |_, _| passed += 1);
            }
        }
    }
    ensure!(passed > FLOWS / 2, "{passed} of {FLOWS} flows reached a member");
    Ok(FLOWS - passed)
}

fn group(n: u32) -> GroupAddress {
    let address = SocketAddrV4::new(Ipv4Addr::from(0xc633_6400 + n % 256), 1 + (n / 256) as u16);
    GroupAddress { address, transport: dmux_controller::model::Transport::Tcp }
}

/// The state of a gateway with this number of groups.
fn model(groups: u32) -> Result<Model> {
    let mut model = Model::new();
    let gateway = Gateway { id: OWN, name: "site".into(), unicast: [192, 0, 2, 1].into(), api: String::new(), node: 1 };
    let groups = (0..groups).map(|n| {
        let group = Group { address: group(n), name: format!("group {n}"), policy: GroupPolicy::default() };
        Replicated::PutGroup { at: 0, group }
    });
    let first = [Replicated::RaiseLevel { level: Level::NEWEST }, Replicated::PutGateway { at: 0, gateway }];
    for command in first.into_iter().chain(groups) {
        if let Some(refusal) = model.apply_command(model.applied() + 1, &command).refusal() {
            bail!("{refusal}");
        }
    }
    Ok(model)
}

fn planner(model: &Model) -> Result<Planner> {
    let local = LocalState { proxies: true, choices: true, ..LocalState::new(OWN) };
    Ok(Planner::new(site()?, model, local, &Selection::default()))
}

/// Creates a CA, and a server's key and certificate.
fn issue(dir: &Path) -> Result<Credentials> {
    let testbed = testbed(&dir.join("groups"))?;
    testbed.create_authority()?;
    let server = testbed.issue_member("server", &[group(0).to_string()], [203, 0, 113, 1].into())?;
    let server = Path::new(&server);
    Credentials::load_files(&server.join(MEMBER_CERTIFICATE_FILE), &server.join(MEMBER_KEY_FILE))
        .context("the certificate just made cannot be read")
}

/// Joins per second, and renewals per second.
fn joins(dir: &Path, credentials: &Credentials) -> Result<[f64; 2]> {
    let unix = SystemTime::now().duration_since(UNIX_EPOCH)?;
    // A simulated clock, because gateways limit the signatures per second and the cost of each is to be measured.
    let time = Cell::new(Duration::ZERO);
    let now = || Now { mono: time.get(), unix: unix + time.get() };
    let authorities = Authorities::from_pem(&std::fs::read_to_string(dir.join("groups/authority/ca.crt"))?)?;
    let mut registrar = Registrar::new(RegistrarConfig { gateway: OWN, authorities, secret: [7; 32] });
    let model = model(1)?;
    let (mut members, mut planner) = (Members::default(), planner(&model)?);
    registrar.tick(now(), &model);
    let group = group(0);
    let mut servers: Vec<_> = (0..JOINS)
        .map(|n| {
            let member = SocketAddrV4::new([203, 0, 113, 1].into(), 10_000 + n);
            let transport = group.transport.number();
            let config = MemberConfig { group: group.address, transport, member, weight: 1, backup: false };
            MemberCore::new(config, credentials.clone())
        })
        .collect();
    let mut each = || -> Result<f64> {
        let mut busy = Duration::ZERO;
        let mut joined = 0;
        for (n, server) in (0_u16..).zip(&mut servers) {
            time.set(time.get() + BETWEEN);
            let from = SocketAddrV4::new([203, 0, 113, 1].into(), 40_000 + n);
            // The first message of a server is answered with a challenge.
            for _ in 0..2 {
                let question = server.ask(now().unix, n.into(), false);
                let cpu = thread_cpu_time()?;
                // Without its headers, as the switch session passes it on.
                let effects = registrar.handle(now(), &model, from, REGISTRATION, &question[dmux_wire::SHIM_LEN..]);
                let mut is_member = false;
                for effect in &effects {
                    if let Effect::Join(joining) = effect {
                        members.join(now().mono, joining.group, joining.member, joining.share)?;
                        is_member = true;
                    }
                }
                if is_member && n % ROUND == 0 {
                    planner.update_members(&model, members.changes_due(now().mono));
                }
                busy += thread_cpu_time()?.saturating_sub(cpu);
                if is_member {
                    joined += 1;
                    break;
                }
                let reply =
                    effects.iter().find_map(|e| if let Effect::Reply { bytes, .. } = e { Some(bytes) } else { None });
                server.answer(
                    &dmux_wire::frame::Datagram {
                        shim: dmux_wire::Shim::of_no_protocol(dmux_wire::ShimKind::Control),
                        origin: None,
                        payload: reply.context("a server got no answer")?,
                    }
                    .to_vec(),
                );
            }
        }
        ensure!(joined == JOINS, "{joined} of {JOINS} servers are members");
        Ok(f64::from(JOINS) / busy.as_secs_f64())
    };
    Ok([each()?, each()?])
}

/// Time to plan a large group, to add its last member, and to remove one, ms.
fn large_group(size: u32) -> Result<[f64; 3]> {
    let model = model(1)?;
    let (mut members, mut planner) = (Members::default(), planner(&model)?);
    let member = |n: u32| SocketAddrV4::new(Ipv4Addr::from(0x0a00_0000 + n), 80);
    let mut timed = |range: std::ops::Range<u32>, leaving: Option<u32>| -> Result<f64> {
        if let Some(n) = leaving {
            members.leave(group(0), member(n));
        }
        for n in range {
            members.join(Duration::ZERO, group(0), member(n), Share::EQUAL)?;
        }
        let changes = members.take_changes();
        let cpu = thread_cpu_time()?;
        planner.update_members(&model, changes);
        Ok(thread_cpu_time()?.saturating_sub(cpu).as_secs_f64() * 1e3)
    };
    Ok([timed(0..size - 1, None)?, timed(size - 1..size, None)?, timed(0..0, Some(0))?])
}

/// Memory in MB, and the number of entries in the switch.
fn many_groups() -> Result<(f64, usize)> {
    let before = resident()?;
    let model = model(GROUPS)?;
    let mut planner = planner(&model)?;
    let without = planner.plan().table_entries().len();
    let mut members = Members::default();
    for n in 0..ACTIVE {
        let member = SocketAddrV4::new(Ipv4Addr::from(0x0a00_0000 + n), 80);
        members.join(Duration::ZERO, group(n), member, Share::EQUAL)?;
    }
    planner.update_members(&model, members.take_changes());
    let grown = resident()?.saturating_sub(before) as f64 / 1e6;
    Ok((grown, planner.plan().table_entries().len() - without))
}

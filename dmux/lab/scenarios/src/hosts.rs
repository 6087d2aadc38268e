//! `dmux lab hosts`: machines whose networks have IPv4 only, with unmodified programs that use IPv6.
//!
//! ```text
//!   laptop ─── berlin ─┐
//!     ╎ later          ├─ paris ─── router ─── server (IPv6 only)
//!     ╎╌╌╌╌╌╌╌ paris   │
//!   phone ───── oslo ──┘
//! ```

mod changes;

use std::sync::Arc;
use std::time::Instant;

use anyhow::Context;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{self, End, cable};
use dmux_lab::wait::until_async;
use serde_json::json;

use crate::machines::{address, attach, connect, program, start};
use crate::operator::PATIENCE;
use crate::report::{Report, human, ms};
use crate::setup::Lab;
use crate::topology::{LAPTOP, PHONE, PROTOCOL, PROVIDERS, ROUTER, SERVICE};
use crate::web_server::{EchoConnection, SERVER, serve};

const CLIENTS: &str = "2001:db8:7::/48";
/// Network namespaces of the lab's machines.
struct Machines {
    laptop: Arc<NetNamespace>,
    phone: Arc<NetNamespace>,
    router: Arc<NetNamespace>,
    server: Arc<NetNamespace>,
}

/// Runs all steps.
pub(crate) async fn all(lab: &mut Lab, report: &mut Report) -> anyhow::Result<()> {
    report.say("dmux lab: machines whose networks have IPv4 only, and three gateways\n");
    let machines = machines(lab)?;
    start(lab, report).await?;
    router(lab, &machines)?;
    machines.server.run(|| serve(SERVER.into()))??;
    addresses(lab, report, &machines).await?;
    programs(report, &machines).await?;
    let ssh = changes::start_servers(lab, &machines.server)?;
    if !lab.demonstrates {
        return Ok(());
    }

    let conversation = EchoConnection::begin(&machines.laptop)?;
    conversation.go_on(Instant::now()).await?;
    killed_router(lab, report, &conversation).await?;
    killed_gateway(lab, report, &machines, &conversation).await?;
    changes::all(lab, report, &machines, &conversation, ssh.as_deref()).await
}

fn machines(lab: &mut Lab) -> anyhow::Result<Machines> {
    let mut new = |name| lab.add_machine(name);
    let machines =
        Machines { laptop: new(LAPTOP[0])?, phone: new(PHONE)?, router: new(ROUTER)?, server: new("server")? };
    for (machine, name) in [(&machines.laptop, LAPTOP[0]), (&machines.phone, PHONE), (&machines.router, ROUTER)] {
        connect(lab, machine, lab.topology.host(name))?;
    }
    network::plug(&machines.laptop, LAPTOP[1], LAPTOP[1], lab.topology.host(LAPTOP[1]).mac())?;
    let Machines { router, server, .. } = &machines;
    cable(
        End::of(router, "lan").address("2001:db8:ffff::1", 64),
        End::of(server, "lan").address(SERVER, 64).via("2001:db8:ffff::1"),
    )?;
    router.run(|| std::fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1"))??;
    Ok(machines)
}

fn router(lab: &mut Lab, machines: &Machines) -> anyhow::Result<()> {
    let (address, credentials) = (lab.topology.host(ROUTER).address.to_string(), lab.testbed.path(ROUTER));
    let (protocol, provider) = (PROTOCOL.to_string(), PROVIDERS[0].to_string());
    let identity = ["--protocol", &protocol, "--provider", &provider, "--address", &address];
    let options = ["--credentials", &credentials, "--tun", "dmux0", "--prefix", CLIENTS];
    lab.start(ROUTER, &machines.router, &[&["router"], &identity[..], &options].concat())
}

async fn addresses(lab: &mut Lab, report: &mut Report, machines: &Machines) -> anyhow::Result<()> {
    let mut lines = vec!["`dmux client` gives machines on IPv4-only networks an IPv6 address:".to_owned()];
    let mut measured = Vec::new();
    for (name, machine) in [(LAPTOP[0], &machines.laptop), (PHONE, &machines.phone)] {
        let began = Instant::now();
        lab.start(name, machine, &["client", "--service", &format!("{SERVICE}:51700")])?;
        let address = until_async(PATIENCE, &format!("{name} has an IPv6 address"), async || address(machine)).await?;
        let took = began.elapsed();
        lines.push(format!("{name}: {address}, {} after its start", human(took)));
        measured.push(json!({ "host": name, "address": address, "ms": ms(took) }));
    }
    report.step("addresses", true, lines, json!({ "hosts": measured }));
    Ok(())
}

/// Runs ping and curl on the laptop.
async fn programs(report: &mut Report, machines: &Machines) -> anyhow::Result<()> {
    let phone = address(&machines.phone)?.context("the phone has lost its address")?;
    let page = format!("http://[{SERVER}]/");
    let (server, phone) = (SERVER.to_string(), phone.to_string());
    for line in [
        ["ping", "-c", "3", "-i", "0.2", &server].as_slice(),
        &["ping", "-c", "3", "-i", "0.2", &phone],
        &["curl", "--silent", "--show-error", "--max-time", "10", &page],
    ] {
        program(report, &machines.laptop, line, "").await?;
    }
    Ok(())
}

async fn killed_router(lab: &mut Lab, report: &mut Report, conversation: &EchoConnection) -> anyhow::Result<()> {
    let began = Instant::now();
    lab.process(ROUTER)?.restart()?;
    let pause = conversation.go_on(began).await?;
    let line =
        format!("the router was killed (kill -9) and started again: a TCP connection paused for {}", human(pause));
    report.step("killed_router", true, vec![line], json!({ "pause_ms": ms(pause) }));
    Ok(())
}

async fn killed_gateway(
    lab: &mut Lab,
    report: &mut Report,
    machines: &Machines,
    conversation: &EchoConnection,
) -> anyhow::Result<()> {
    let began = Instant::now();
    lab.process("switch1")?.kill();
    let there = lab.topology.host(LAPTOP[1]);
    attach(lab, &machines.laptop, there)?;
    machines.laptop.ip(&format!("address flush dev {}", LAPTOP[0]))?;
    let pause = conversation.go_on(began).await?;
    let line = format!(
        "berlin's switch was killed, and the laptop moved to paris with the address {}: the connection paused for {}",
        there.address,
        human(pause)
    );
    report.step("killed_gateway", true, vec![line], json!({ "pause_ms": ms(pause) }));
    Ok(())
}

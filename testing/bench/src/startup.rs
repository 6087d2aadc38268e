//! The costs of a gateway without traffic: loading its program, and standing by.

use std::collections::HashMap;
use std::net::UdpSocket;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dmux_lab::wait::until;
use dmux_lab::{Router, far_end, free_link};

use crate::Options;
use crate::gateway::{ForwardingPath, PORTS, Pipeline, entries, exchange};
use crate::pipeline::FRAME_BYTES;
use crate::process::{cpu_time, testbed};
use crate::switches::{Kind, Switch};
use crate::table::{Better, Cell, Row, Section};
use crate::test_network::{GATEWAYS, PROTOCOL, PROVIDER, TestNetwork, host_address, host_mac};

pub const TITLE: &str = "start and standby";
/// Entries of each table, about as many as a small site has.
const ENTRIES_PER_TABLE: usize = 32;
const PATIENCE: Duration = Duration::from_secs(60);

/// Measures the section.
pub fn measure(options: &Options, pipeline: &Pipeline, dir: &Path) -> Result<Section> {
    let mut section = Section::new(TITLE, "");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let loads = (0..if options.quick { 1 } else { 5 }).map(|_| runtime.block_on(load(pipeline, dir)));
    let loads = Cell::samples(loads.collect::<Result<_>>()?);
    section.rows.push(Row::alone("program sent → first packet forwarded", "ms", Better::Lower, loads));
    section.rows.extend(idle(options, dir)?);
    section.notes.push(format!(
        "A new switch gets the gateway's program and up to {ENTRIES_PER_TABLE} entries for each table, and interprets \
         it. Idle: three gateways with a router each, and default timers."
    ));
    Ok(section)
}

/// The time until a new switch forwards a client's packet, in ms.
async fn load(pipeline: &Pipeline, dir: &Path) -> Result<f64> {
    let mut counts: HashMap<u32, usize> = HashMap::new();
    let mut entries = entries()?;
    entries.retain(|entry| *counts.entry(entry.table_id).and_modify(|n| *n += 1).or_default() < ENTRIES_PER_TABLE);
    let exchange = exchange(ForwardingPath::Named, 0, FRAME_BYTES)?;
    let links = [free_link()?, free_link()?];
    let client = UdpSocket::bind(links[0].local)?;
    let router = UdpSocket::bind(links[1].local)?;
    router.set_read_timeout(Some(Duration::from_secs(5)))?;
    let ports = [0, 1].map(|n| (PORTS[n], far_end(links[n]).to_string()));
    let mut testbed = testbed(dir)?;
    testbed.compiles_at_load = false;

    let switch = Switch::start_with(Kind::Dmux, &[], &ports, pipeline, &testbed).await?;
    switch.install(&entries).await?;
    client.send_to(&exchange.sent, links[0].remote)?;
    let mut frame = [0; 2 * FRAME_BYTES];
    let length = router.recv(&mut frame).context("the first packet is not forwarded")?;
    ensure!(exchange.expected.as_deref() == Some(&frame[..length]), "the first packet is forwarded wrongly");
    Ok(switch.program_sent.elapsed().as_secs_f64() * 1e3)
}

fn idle(options: &Options, dir: &Path) -> Result<Vec<Row>> {
    let TestNetwork { topology, testbed, mut processes } = TestNetwork::start(&options.pipeline, &dir.join("idle"), 0)?;
    for (gateway, &link) in topology.cluster.gateways.iter().zip(&topology.hosts) {
        let router = Router {
            name: &format!("router{}", gateway.id),
            address: host_address(gateway.id),
            protocol: PROTOCOL,
            provider: PROVIDER,
            link,
            mac: host_mac(gateway.id),
            gateway_mac: gateway.mac,
        };
        let router = testbed.start_router(&router, &["--echo"])?;
        until(PATIENCE, "a router is registered", || router.log().contains("registered").then_some(()))?;
        processes.add(router);
    }
    let time = Duration::from_secs(if options.quick { 3 } else { 10 });
    let row = |kind: &str| {
        let pid = |id| Ok(processes.get(&format!("{kind}{id}"))?.pid());
        let pids: Vec<_> = (1..=GATEWAYS).map(pid).collect::<Result<_>>()?;
        let times = || pids.iter().map(|pid| cpu_time(*pid)).collect::<Result<Vec<_>>>();
        let before = times()?;
        std::thread::sleep(time);
        let share = |(after, before): (Duration, Duration)| 100.0 * (after - before).div_duration_f64(time);
        let shares = times()?.into_iter().zip(before).map(share).collect();
        processes.check()?;
        Ok(Row::alone(format!("idle {kind}"), "% of a core", Better::Lower, Cell::samples(shares)))
    };
    ["switch", "controller"].into_iter().map(row).collect()
}

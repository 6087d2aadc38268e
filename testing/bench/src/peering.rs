//! Time from a router's registration in one cluster to its entries in the switches of a peer. The method is that of
//! [`registration`](crate::registration).

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use dmux_host::loopback::free_address;
use dmux_lab::wait::until;
use dmux_lab::{Gateway, Processes, Testbed, free_link};

use crate::Options;
use crate::process::testbed;
use crate::registration::{Samples, rows, sample, watchers};
use crate::table::{Better, Cell, Row, Section};
use crate::test_network::{GATEWAYS, PROTOCOL, TestNetwork, host_mac};

pub const TITLE: &str = "peering, two clusters of three gateways";

/// The pause before each registration, which keeps the changes below a peer's rate.
const PAUSE: Duration = Duration::from_millis(30);

/// Timeout for a cluster to take changes.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// Starts the importing cluster. Its gateways follow those of the test network in their addresses.
fn start_peer(pipeline: &Path, testbed: &Testbed, processes: &mut Processes) -> Result<Vec<Gateway>> {
    testbed.create_authority()?;
    testbed.issue_peering_certificate()?;
    let ids = GATEWAYS + 1..=2 * GATEWAYS;
    let mut gateways = ids.map(|id| Gateway::new(id, &format!("gateway{id}"))).collect::<Result<Vec<_>, _>>()?;
    let members: Vec<_> = gateways.iter().map(|gateway| (gateway.id, gateway.raft)).collect();
    for gateway in &mut gateways {
        gateway.configure(|config| config.members(members.clone()));
        gateway.set_pipeline(pipeline);
        gateway.add_host(1, &free_link()?, "upstream", host_mac(gateway.id), "0.0.0.0/0");
        gateway.listen_for_peers("importing", free_address()?);
        processes.add_all(testbed.start_gateway(gateway)?);
    }
    Ok(gateways)
}

/// The outage that `dmux lab peering` measures, in ms.
fn site_outage(testbed: &Testbed) -> Result<f64> {
    let report: serde_json::Value = serde_json::from_str(&testbed.run(&["lab", "peering", "--json"])?)?;
    let mut steps = report["steps"].as_array().into_iter().flatten();
    steps.find_map(|step| step["measured"]["outage_ms"].as_f64()).context("the lab reports no outage")
}

/// Measures the section.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let mut site = TestNetwork::start_listening(&options.pipeline, &dir.join("exporting"), "exporting")?;
    let testbed = testbed(&dir.join("importing"))?;
    let peer = start_peer(&options.pipeline, &testbed, &mut site.processes)?;
    let command = |gateway: &Gateway, line: &str| {
        let line = format!("peer {line} --api {}", gateway.api);
        until(READY_WITHIN, "a cluster takes a command", || testbed.run(&line.split(' ').collect::<Vec<_>>()).ok())
    };
    let own = site.topology.cluster.gateway(1);
    let token = command(own, "invite")?;
    command(&peer[0], &format!("accept {}", token.trim()))?;
    command(own, &format!("set importing --export {PROTOCOL}"))?;
    command(&peer[0], &format!("set exporting --import {PROTOCOL}"))?;

    // The processes end with this thread, so the runtime must not move them to another one.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let Samples { mut everywhere, mut gone, mut revoked, .. } = runtime.block_on(async {
        let watchers = watchers(&peer, &mut site.processes).await?;
        sample(options, &mut site, &watchers, PAUSE).await
    })?;
    let mut section = Section::new(TITLE, "");
    section.rows.extend(rows("accepted → entries in all switches of the peer", &mut everywhere)?);
    section.rows.extend(rows("deregistration sent → entries gone from them", &mut gone)?);
    section.rows.extend(rows("key revoked by an operator → entries gone from them", &mut revoked)?);
    drop(site);
    let outages = (0..if options.quick { 1 } else { 3 }).map(|_| site_outage(&testbed)).collect::<Result<_>>()?;
    section.rows.push(Row::alone(
        "a peer's site dies → its clients have another router",
        "ms",
        Better::Lower,
        Cell::samples(outages),
    ));
    section.notes.push(format!(
        "As for the registration with three gateways, but the watched switches are those of a second cluster, which \
         imports the routers over TLS on loopback. {} ms pass before each registration. All twelve processes share the \
         processors and the disk.",
        PAUSE.as_millis()
    ));
    Ok(section)
}

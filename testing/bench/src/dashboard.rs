//! `dmux dashboard` with 1,000 gateways and 100,000 routers: time until the first picture, and of each interaction.
//!
//! One real controller has the state of all gateways. dmux/dashboard/tests/measure.js operates the browser.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command as Process;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dmux_controller::coordinates::{Coordinate, NEAR, RANDOM};
use dmux_controller::model::{Command, Gateway, LatencySample, Model, Registration};
use dmux_controller::runtime::Replicated;
use dmux_host::loopback::free_address;
use dmux_lab::Testbed;
use dmux_raft_store::{Listen, Start, Store, StoreConfig};
use dmux_wire::{GatewayId, MacAddr};

use crate::Options;
use crate::process::{dmux_binary, testbed};
use crate::registrations::{MANY_REGISTRATIONS, PLAIN, apply, registration};
use crate::table::{Cell, Row, Section};

pub const TITLE: &str = "dashboard, 1 000 gateways and 100 000 routers";
const GATEWAYS: u16 = 1_000;
const WITHIN: Duration = Duration::from_secs(60);

/// Measures the section.
pub fn measure(options: &Options, root: &Path, dir: &Path) -> Result<Section> {
    let (_testbed, api, mut controller) = start_large_cluster(&dir.join("dashboard"))?;
    let repetitions = if options.quick { 1 } else { 7 };
    let mut browser = Process::new("node");
    browser
        .arg(root.join("dmux/dashboard/tests/measure.js"))
        .args([api, repetitions.to_string()])
        .env("DMUX", dmux_binary()?);
    let output = browser.output().context("Node.js cannot be run")?;
    controller.check()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    let measured: Vec<(String, f64, Vec<f64>)> = serde_json::from_slice(&output.stdout)?;

    let mut section = Section::new(TITLE, "");
    section.rows = measured
        .into_iter()
        .map(|(what, limit, times)| Row::limited(what, "ms", Cell::samples(times), limit))
        .collect();
    section.notes.push(format!(
        "{repetitions} repetitions, each with a new `dmux dashboard` and a new page. The dashboard and all processes of \
         headless Chromium, without a GPU, share one processor. Times count from the navigation or the input event until \
         the frame with the result is drawn. One controller without a switch has the state of all gateways, with {} \
         measured round trips for each; the other controllers do not exist.",
        NEAR + RANDOM
    ));
    Ok(section)
}

/// Starts the one controller. Returns it with its API address.
pub fn start_large_cluster(dir: &Path) -> Result<(Testbed, String, dmux_lab::Process)> {
    let testbed = testbed(dir)?;
    let mut gateway = dmux_lab::Gateway::new(1, "site-1")?;
    let raft = gateway.raft;
    tokio::runtime::Runtime::new()?.block_on(async {
        let start = Start::Bootstrap { members: [(1, raft.to_string())].into() };
        let config = StoreConfig::new(1, dir.join("made"), Listen::Addr(free_address()?), start);
        let store = Store::open(config, Replicated(model()?)).await?;
        store.wait_ready(WITHIN).await?;
        let backup = store.backup(WITHIN).await?;
        store.shutdown().await;
        anyhow::Ok(Store::<Replicated>::restore(&dir.join("data"), 1, &raft.to_string(), &backup)?)
    })?;
    let mac = |n| MacAddr([2, 0, 0, 0, n, 1]);
    gateway.configure(|config| config.neighbour(1, mac(1), "upstream", mac(0xff), &["0.0.0.0/0"]));
    gateway.set("gateway.address", unicast(1).to_string());
    gateway.set("data", "data");
    testbed.create_authority()?;
    let controller = testbed.start_controller(&gateway, &[])?;
    Ok((testbed, gateway.api.to_string(), controller))
}

fn unicast(id: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 0).to_bits() + u32::from(id))
}

/// A place within 200 ms by 100 ms. Multiples of irrational numbers spread the gateways evenly.
fn coordinate(id: u16) -> Coordinate {
    let along = |step: f64, length: f64| ((f64::from(id) * step).fract() * length) as i32;
    let position = [along(std::f64::consts::SQRT_2, 200_000.0), along(std::f64::consts::E, 100_000.0), 0];
    Coordinate { position, height: 500, error_permille: 100 }
}

fn model() -> Result<Model> {
    let mut model = Model::new();
    for id in 1..=GATEWAYS {
        let gateway = Gateway {
            id: GatewayId(id),
            name: format!("site-{id}"),
            unicast: unicast(id),
            api: String::new(),
            node: id.into(),
        };
        apply(&mut model, &Command::PutGateway { at: 0, gateway })?;
        apply(&mut model, &Command::RecordCoordinate { at: 1, from: GatewayId(id), coordinate: coordinate(id) })?;
    }
    for from in 1..=GATEWAYS {
        let sample = |to| LatencySample {
            to: GatewayId(to),
            rtt_us: coordinate(from).distance_us(&coordinate(to)) as u32,
            loss_permille: 0,
        };
        let mut samples: Vec<_> = (1..=GATEWAYS).filter(|to| *to != from).map(sample).collect();
        samples.sort_by_key(|sample| sample.rtt_us);
        let far = samples.split_off(NEAR);
        samples.extend(far.into_iter().step_by(usize::from(GATEWAYS) / RANDOM));
        apply(&mut model, &Command::RecordLatencies { at: 1, from: GatewayId(from), samples })?;
    }
    for n in 0..MANY_REGISTRATIONS {
        // None at the controller's own gateway, which would expect their keepalives.
        let gateway = GatewayId(2 + (n % u32::from(GATEWAYS - 1)) as u16);
        let registration = Registration { gateway, not_after: u64::MAX, ..registration(PLAIN, n) };
        apply(&mut model, &Command::Register { at: 0, registration })?;
    }
    Ok(model)
}

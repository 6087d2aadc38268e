//! `dmux lab protocols`: a network for the user's own programs.
//!
//! ```text
//!   alice ─┬─ berlin ─── paris ─── oslo ─┬─ carol
//!      r1 ─┘               │             └─ r2
//!                         bob
//! ```

use std::fs;

use dmux_lab::namespace::NetNamespace;
use dmux_lab::wait::until_async;
use serde_json::json;

use crate::control::{PYTHON_FOLDER, endpoint_socket};
use crate::machines::{connect, start};
use crate::operator::PATIENCE;
use crate::report::Report;
use crate::setup::Lab;
use crate::topology::{Role, SERVICE};

/// Addresses of the programs' sockets. The Python module has them as its defaults.
const ROUTER_SOCKET: &str = "127.0.0.1:6000";
const CLIENT_SOCKET: &str = "127.0.0.1:6001";
const PYTHON_MODULE: &str = include_str!("../../../../protocols/kit/python/dmux_kit.py");

/// Starts the gateways, and the `dmux` process of each machine. With root, hosts also get sockets of metanets.
pub(crate) async fn all(lab: &mut Lab, report: &mut Report) -> anyhow::Result<()> {
    let protocol = lab.topology.protocol.to_string();
    report.say(&format!("dmux lab: a network for protocol {protocol}\n"));
    let folder = lab.testbed.dir.join(PYTHON_FOLDER);
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("dmux_kit.py"), PYTHON_MODULE)?;
    let mut machines = Vec::new();
    for host in lab.topology.hosts.clone() {
        let machine = lab.add_machine(host.name)?;
        connect(lab, &machine, &host)?;
        machines.push((host, machine));
    }
    start(lab, report).await?;
    // A user namespace of the lab maps a single id.
    let has_root = !fs::read_to_string("/proc/self/uid_map")?.trim_end().ends_with(" 1");
    let mut lines = Vec::new();
    for (host, machine) in &machines {
        let address = host.address.to_string();
        let common = ["--protocol", &protocol, "--events", "--socket"];
        let runs = if let Role::Router(provider, _) = host.role {
            let provider = provider.to_string();
            let credentials = lab.testbed.path(host.name);
            let identity = ["--provider", &provider, "--address", &address, "--credentials", &credentials];
            lab.start(host.name, machine, &[&["router"], &common[..], &[ROUTER_SOCKET], &identity].concat())?;
            format!("`dmux router` of provider {provider}, for a program that listens at {ROUTER_SOCKET}")
        } else {
            lab.start(host.name, machine, &[&["client"], &common[..], &[CLIENT_SOCKET]].concat())?;
            if has_root {
                start_endpoint(lab, host.name, machine).await?;
            }
            format!("`dmux client`, for a program that sends to {CLIENT_SOCKET}")
        };
        let gateway = &lab.topology.gateway(host.gateway).name;
        lines.push(format!("{:<5} {address:<13} at {gateway:<6}  {runs}", host.name));
    }
    report.step("machines", true, lines, json!({ "machines": lab.machines.keys().collect::<Vec<_>>() }));
    Ok(())
}

async fn start_endpoint(lab: &mut Lab, host: &str, machine: &NetNamespace) -> anyhow::Result<()> {
    let name = format!("{host}-endpoint");
    let socket = endpoint_socket(&lab.testbed.dir, host);
    let arguments = ["endpoint", "--sockets", &socket.display().to_string(), "--tunnel", &SERVICE.to_string()];
    lab.start(&name, machine, &arguments)?;
    let process = lab.process(&name)?;
    // It ends on a kernel without sockets of metanets. The lab lists it as ended, and is useful without it.
    let is_decided = async || Ok((socket.exists() || process.check().is_err()).then_some(()));
    until_async(PATIENCE, &format!("{name} listens"), is_decided).await
}

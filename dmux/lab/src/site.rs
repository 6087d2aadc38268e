//! The configuration of a site: the file of `dmux site new`, edited as an operator would for other cables and addresses.

use std::fs;
use std::process::Command;

use anyhow::Context;
use toml::{Table, Value};

use crate::{Gateway, run};

/// Arguments for an uplink and a LAN. Nothing opens these ports, because the test network's own replace them.
const PORTS: &str =
    "--interface udp:127.0.0.1:1>127.0.0.1:2 --next-hop 02:00:00:00:00:ff --access udp:127.0.0.1:3>127.0.0.1:4";

/// The text of a gateway's configuration. `dmux` is a command that runs this program.
pub(crate) fn configuration(mut dmux: Command, gateway: &Gateway) -> anyhow::Result<String> {
    let out = tempfile::tempdir()?;
    dmux.args(["site", "new", "--name", &gateway.name, "--id", &gateway.id.to_string()]);
    dmux.args(["--address", &gateway.address.to_string()]).args(PORTS.split(' '));
    run(dmux.arg("--out").arg(out.path()))?;
    let mut written: Table = fs::read_to_string(out.path().join("controller.toml"))?.parse()?;

    written["cluster"].as_table_mut().context("no [cluster]")?.remove("members");
    let site = written.remove("site").context("no [site]")?;
    let mut file = Value::Table(gateway.config.to_string().parse()?);
    complete(&mut file, &written.into());

    let lans = file.get_mut("site").and_then(|site| site.get_mut("access_links")?.as_array_mut());
    for lan in lans.into_iter().flatten() {
        complete(lan, &site["access_links"][0]);
    }

    let ports = file.get_mut("site").and_then(|site| site.get_mut("ports")?.as_array_mut());
    for port in ports.into_iter().flatten().filter_map(Value::as_table_mut) {
        if let Some(rate) = gateway.port_rates.get(&port["number"].clone().try_into()?) {
            port.insert("rate".into(), rate.to_string().into());
        }
    }
    Ok(toml::to_string(&file)?)
}

/// Adds the keys that a table lacks.
fn complete(own: &mut Value, written: &Value) {
    let (Value::Table(own), Value::Table(written)) = (own, written) else { return };
    for (key, value) in written {
        complete(own.entry(key).or_insert_with(|| value.clone()), value);
    }
}

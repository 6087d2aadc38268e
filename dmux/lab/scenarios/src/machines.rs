//! Steps of the labs whose hosts are machines with ordinary programs.

use std::net::Ipv6Addr;
use std::time::Instant;

use dmux_lab::namespace::NetNamespace;
use dmux_lab::network;
use dmux_lab::on_path;
use serde_json::json;

use crate::operator::until_synced;
use crate::report::{Report, human, ms};
use crate::setup::Lab;
use crate::topology::Host;

/// Connects a machine to its gateway as this host.
pub(crate) fn connect(lab: &Lab, machine: &NetNamespace, host: &Host) -> anyhow::Result<()> {
    network::plug(machine, host.name, host.name, host.mac())?;
    attach(lab, machine, host)
}

/// Configures a machine's IPv4 address and its default route through a gateway.
pub(crate) fn attach(lab: &Lab, machine: &NetNamespace, host: &Host) -> anyhow::Result<()> {
    let gateway = lab.topology.gateway(host.gateway).address;
    network::attach(machine, host.name, host.address, gateway)?;
    // The laptop has two addresses while it moves.
    machine.ip(&format!("route replace default via {gateway} src {}", host.address))?;
    Ok(())
}

pub(crate) async fn start(lab: &mut Lab, report: &mut Report) -> anyhow::Result<()> {
    let began = Instant::now();
    lab.start_gateways()?;
    for gateway in &lab.topology.gateways {
        until_synced(gateway).await?;
    }
    let took = began.elapsed();
    let line = format!("berlin, paris and oslo are up in {}: each a P4 switch and a controller", human(took));
    report.step("start", true, vec![line], json!({ "ms": ms(took) }));
    Ok(())
}

/// Runs a program on the laptop, and checks that its output contains `expected`.
pub(crate) async fn program(
    report: &mut Report,
    laptop: &NetNamespace,
    line: &[&str],
    expected: &str,
) -> anyhow::Result<()> {
    program_on(report, ("laptop", laptop), line, expected).await
}

/// The same on a machine with this name.
pub(crate) async fn program_on(
    report: &mut Report,
    (name, machine): (&str, &NetNamespace),
    line: &[&str],
    expected: &str,
) -> anyhow::Result<()> {
    if on_path(line[0]).is_none() {
        skip(report, line, line[0]);
        return Ok(());
    }
    let shown = line.join(" ");
    let mut command = machine.command(line[0]);
    command.args(&line[1..]);
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said).into_owned();
    let mut lines = vec![format!("{name}$ {shown}")];
    lines.extend(said.lines().filter(|line| !line.is_empty()).map(str::to_owned));
    let is_expected = output.status.success() && said.contains(expected);
    report.step("program", is_expected, lines, json!({ "command": shown, "installed": true, "output": said }));
    Ok(())
}

/// Reports a program that cannot be tried.
pub(crate) fn skip(report: &mut Report, line: &[&str], missing: &str) {
    let shown = line.join(" ");
    let lines = vec![format!("{shown}: not tried, as {missing} is not installed")];
    report.skip("program", lines, json!({ "command": shown, "installed": false }));
}

/// A client's global IPv6 address, once the kernel has configured it.
pub(crate) fn address(machine: &NetNamespace) -> anyhow::Result<Option<Ipv6Addr>> {
    let shown = machine.ip("-6 -o address show scope global -tentative").unwrap_or_default();
    let address = shown.split_whitespace().skip_while(|word| *word != "inet6").nth(1).and_then(|a| a.split('/').next());
    Ok(address.map(str::parse).transpose()?)
}

/// A DNS answer (RFC 1035) with one TXT record, the same for any question.
pub(crate) fn text_record(question: &[u8], text: &str) -> Vec<u8> {
    // The question is a name that ends with a zero byte, a type and a class. Ignore what follows it.
    let end = question.iter().skip(12).position(|byte| *byte == 0).map_or(question.len(), |name| 12 + name + 5);
    let mut answer = question[..end.min(question.len())].to_vec();
    if let Some(header) = answer.get_mut(2..12) {
        // Header of an authoritative answer with one question and one record.
        header.copy_from_slice(&[0x84, 0, 0, 1, 0, 1, 0, 0, 0, 0]);
    }
    // Pointer to the question's name, type TXT, class IN, TTL 0.
    answer.extend([0xc0, 12, 0, 16, 0, 1, 0, 0, 0, 0]);
    let strings: Vec<u8> =
        text.as_bytes().chunks(u8::MAX.into()).flat_map(|part| [&[part.len() as u8], part].concat()).collect();
    answer.extend((strings.len() as u16).to_be_bytes());
    answer.extend(strings);
    answer
}

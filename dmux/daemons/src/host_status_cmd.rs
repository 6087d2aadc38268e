//! `dmux client status` and `dmux router status`: the clients and routers that run on this machine.

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use dmux_cli::api_client::{Format, to_json};
use dmux_cli::change::registry_cmd;
use dmux_cli::output::{print_line, print_warning};
use dmux_host_base::status::{self, Daemon, PathReport};
use dmux_host_client::status::{ClientStatus, InboundStatus};
use dmux_host_encryption::{EncryptionStatus, RouterEncryptionStatus};
use dmux_host_router::status::{RegistrationStatus, RouterStatus};
use dmux_wire::internal::INNER_PREFIX;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client_cmd::{self, ClientArgs, multicast};
use crate::router_cmd::{self, RouterArgs};
use crate::status_rows::{Rows, age, text};

// Without a doc comment, so that the help is that of `ClientArgs`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct ClientCommand {
    #[command(subcommand)]
    command: Option<ClientSubcommand>,
    #[command(flatten)]
    run: ClientArgs,
}

#[derive(Debug, Subcommand)]
enum ClientSubcommand {
    /// Show the address, router, round-trip time, loss and MTU of running clients, and why one does not work.
    Status(StatusArgs),
}

// Without a doc comment, so that the help is that of `RouterArgs`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct RouterCommand {
    #[command(subcommand)]
    command: Option<RouterSubcommand>,
    /// `None` with a subcommand, because some of its options are required.
    #[command(flatten)]
    run: Option<RouterArgs>,
}

#[derive(Debug, Subcommand)]
enum RouterSubcommand {
    /// Show the gateway, round-trip time and loss of running routers, and why one is not registered.
    Status(StatusArgs),
    Drain(registry_cmd::DrainArgs),
    /// Give a drained router new clients again.
    Undrain(registry_cmd::RouterArgs),
    ClearPenalty(registry_cmd::ClearPenaltyArgs),
}

#[derive(Debug, Args)]
struct StatusArgs {
    /// Show only this one. A client has the name of its TUN device or the address of its --socket, a router its address
    /// and port.
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

/// Runs `dmux client` or its subcommand.
pub(crate) async fn client(args: ClientCommand) -> anyhow::Result<()> {
    match args.command {
        Some(ClientSubcommand::Status(args)) => show(args.output, &clients(args.name).await?, client_rows),
        None => client_cmd::run(args.run).await,
    }
}

/// Runs `dmux router` or its subcommand.
pub(crate) async fn router(args: RouterCommand) -> anyhow::Result<()> {
    match args {
        RouterCommand { command: Some(RouterSubcommand::Status(args)), .. } => {
            let routers: Vec<_> = find(Daemon::Router, args.name).await?.into_values().collect();
            show(args.output, &routers, router_rows)
        }
        RouterCommand { command: Some(RouterSubcommand::Drain(args)), .. } => registry_cmd::drain(args).await,
        RouterCommand { command: Some(RouterSubcommand::Undrain(args)), .. } => {
            registry_cmd::set_draining(args, false).await
        }
        RouterCommand { command: Some(RouterSubcommand::ClearPenalty(args)), .. } => {
            registry_cmd::clear_penalty(args).await
        }
        RouterCommand { run: Some(args), .. } => router_cmd::run(args).await,
        RouterCommand { .. } => bail!("see `dmux router --help`"),
    }
}

fn show<T: Serialize>(format: Format, found: &[T], rows: impl Fn(&T) -> Rows) -> anyhow::Result<()> {
    match format {
        Format::Json => print_line(to_json(&found)?),
        Format::Table => print_line(found.iter().map(|status| text(&rows(status))).collect::<Vec<_>>().join("\n\n")),
    }
}

/// The status of a client, with that of its program of `--multicast`.
#[derive(Debug, Serialize)]
struct Client {
    #[serde(flatten)]
    tunnel: ClientStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    multicast: Option<dmux_frm::host::Status>,
}

async fn clients(name: Option<String>) -> anyhow::Result<Vec<Client>> {
    let tunnels: BTreeMap<_, ClientStatus> = find(Daemon::Client, name).await?;
    let mut programs: BTreeMap<_, _> = status::query_all(multicast::KIND).await?.into_iter().collect();
    let client = |(name, mut tunnel): (String, ClientStatus)| {
        let multicast = programs.remove(&name).and_then(Result::ok);
        if multicast.is_some() {
            tunnel.device = Some(name);
        }
        Client { tunnel, multicast }
    };
    Ok(tunnels.into_iter().map(client).collect())
}

/// The statuses of running daemons, by name.
async fn find<T: DeserializeOwned>(daemon: Daemon, name: Option<String>) -> anyhow::Result<BTreeMap<String, T>> {
    if let Some(name) = name {
        return Ok([(name.clone(), status::query(daemon, &name).await?)].into());
    }
    let names = status::running(daemon).context("the sockets of this machine cannot be listed")?;
    ensure!(
        !names.is_empty(),
        "no `dmux {daemon}` runs in this network namespace; `ip netns exec NAME dmux {daemon} status` shows those in another"
    );
    let mut found = BTreeMap::new();
    for name in names {
        match status::query(daemon, &name).await {
            Ok(status) => drop(found.insert(name, status)),
            Err(error) => print_warning(error),
        }
    }
    ensure!(!found.is_empty(), "no `dmux {daemon}` has answered");
    Ok(found)
}

fn client_rows(Client { tunnel: status, multicast }: &Client) -> Rows {
    let name = status.device.clone().unwrap_or_else(|| "for an application on this machine".into());
    let gateway = if status.metalink { "that of this LAN, by a metalink" } else { "the nearest" };
    let mut rows =
        vec![("client", format!("{name}, protocol {}", status.protocol)), ("state", connection(&status.path))];
    rows.extend(status.address.map(|address| ("address", address.to_string())));
    rows.extend(status.router.map(|router| ("router", router.to_string())));
    rows.push((
        "gateway",
        format!("{gateway}; service address {}", status.ipv6_service.unwrap_or(status.service.into())),
    ));
    if status.metalink_problem != status.problem {
        rows.extend(status.metalink_problem.clone().map(|problem| ("metalink", problem)));
    }
    rows.push(("encryption", status.encryption.as_ref().map_or_else(|| without_own_encryption(status), encryption)));
    rows.extend(status.inbound.as_ref().map(|state| ("inbound", inbound(state))));
    rows.extend(quality(&status.path, "probes"));
    rows.extend(status.mtu.map(|mtu| ("MTU", format!("{mtu} bytes"))));
    rows.extend(multicast.iter().flat_map(multicast::rows));
    rows.extend(status.problem.clone().map(|problem| ("problem", problem)));
    rows
}

/// On a joined machine, the client's packets enter the agent's tunnel.
fn without_own_encryption(status: &ClientStatus) -> String {
    let source = dmux_netdev::kernel::source_to(*status.service.ip());
    if source.is_some_and(|source| INNER_PREFIX.contains(source)) {
        return "yes, by the agent's tunnel; gateways see the packets".into();
    }
    "no".into()
}

fn encryption(state: &EncryptionStatus) -> String {
    let reason = state.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
    let text = match (state.active, &state.router) {
        (true, Some(router)) => format!("yes, with router {router}"),
        (true, None) => "yes; the router's certificate is not checked without --ca-cert".into(),
        (false, _) if state.required => format!("required, but there are no keys yet{reason}"),
        (false, _) => format!("no, packets are in the clear{reason}"),
    };
    match state.failed_decryptions {
        0 => text,
        count => format!("{text}; {count} failed decryptions"),
    }
}

fn inbound(state: &InboundStatus) -> String {
    match (state.filtered, &state.open[..]) {
        (false, _) => "yes, connections from outside are accepted".into(),
        (true, []) => "no, only answers get in".into(),
        (true, open) => format!("no, only answers and connections to {}", open.join(", ")),
    }
}

fn connection(path: &PathReport) -> String {
    match (path.silent, path.last_answer_ms, path.answering_ms) {
        (false, Some(last), Some(since)) => format!("connected for {}, last answer {} ago", age(since), age(last)),
        (true, Some(last), _) => format!("no answers for {}", age(last)),
        _ => "no answers yet".into(),
    }
}

fn router_rows(status: &RouterStatus) -> Rows {
    let mut rows: Rows = status.registrations.iter().flat_map(registration_rows).collect();
    if let Some(device) = &status.device {
        let address = status.address.map(|address| format!(", address {address}")).unwrap_or_default();
        let mtu = status.mtu.map(|mtu| format!(", MTU {mtu} bytes")).unwrap_or_default();
        rows.push(("device", format!("{device}{address}{mtu}")));
    }
    rows.extend(status.kernel_warning.clone().map(|warning| ("warning", warning)));
    rows.extend(status.encryption.as_ref().map(|state| ("encryption", router_encryption(state))));
    rows.push(("packets", format!("{} from clients, {} to clients", status.delivered, status.returned)));
    if status.over_rate > 0 {
        rows.push(("over rate", format!("{} packets to metalinks were dropped", status.over_rate)));
    }
    for (denial, count) in status.denials().into_iter().flatten() {
        rows.push(("dropped", format!("{count}, because {denial}")));
    }
    rows
}

fn router_encryption(state: &RouterEncryptionStatus) -> String {
    let counts = format!("{} sessions, {} failed decryptions", state.sessions, state.failed_decryptions);
    if state.required {
        format!("required; {counts}, {} packets in the clear refused", state.refused_in_clear)
    } else {
        format!("if the client starts it; {counts}")
    }
}

fn registration_rows(status: &RegistrationStatus) -> Rows {
    let RegistrationStatus { router, protocol, provider, path, .. } = status;
    let state = match status.gateway {
        Some(_) if path.silent => format!("registered; {}", connection(path)),
        Some(_) if status.problem.is_some() => "registered, but it serves no clients".into(),
        Some(_) => connection(path),
        None => "not registered".into(),
    };
    let draining = if status.draining { "; draining: it gets no new clients" } else { "" };
    let suppressed = status.suppressed_ms.map(|ms| format!("; dampened for {}: it gets no clients", age(ms)));
    let mut rows = vec![
        ("router", format!("{router}, protocol {protocol} of provider {provider}")),
        ("state", format!("{state}{draining}{}", suppressed.unwrap_or_default())),
    ];
    rows.extend(status.gateway.map(|gateway| ("gateway", gateway.to_string())));
    rows.extend(quality(path, "keepalives"));
    rows.extend(status.problem.clone().map(|problem| ("problem", problem)));
    rows
}

/// Round-trip time and loss, as far as they are measured.
fn quality(path: &PathReport, packets: &str) -> Rows {
    let mut rows = Rows::new();
    if let (Some(rtt), Some(smoothed), Some(variation)) = (path.rtt_ms, path.smoothed_rtt_ms, path.rtt_variation_ms) {
        rows.push(("round trip", format!("{rtt:.1} ms (smoothed {smoothed:.1} ± {variation:.1} ms)")));
    }
    rows.extend(path.loss_percent.map(|loss| ("loss", format!("{loss} % of {} {packets}", path.probes))));
    rows
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Parser)]
    struct ClientCli {
        #[command(flatten)]
        args: ClientCommand,
    }

    #[derive(Debug, Parser)]
    struct RouterCli {
        #[command(flatten)]
        args: RouterCommand,
    }

    #[test]
    fn flags_without_a_subcommand_start_the_daemon() {
        let client = |line: &str| ClientCli::try_parse_from(line.split(' ')).map(|cli| cli.args);
        assert!(client("client").unwrap().command.is_none());
        assert!(client("client --tun dmux1 --route 2001:db8::/32").unwrap().command.is_none());
        assert!(client("client status dmux1 -o json").unwrap().command.is_some());
        assert!(client("client --tun dmux1 status").is_err());

        let router = |line: &str| RouterCli::try_parse_from(line.split(' ')).map(|cli| cli.args);
        let started = router("router --address 203.0.113.11 --protocol 41 --provider 7 --credentials r1").unwrap();
        assert!(started.command.is_none() && started.run.is_some());
        let asked = router("router status").unwrap();
        assert!(asked.command.is_some() && asked.run.is_none());
        let incomplete = router("router --address 203.0.113.11").unwrap_err().to_string();
        assert!(incomplete.contains("--provider"), "{incomplete}");
        assert!(router("router").is_err());
    }

    #[test]
    fn a_client_is_shown_with_what_it_has_learned() {
        let status: ClientStatus = serde_json::from_value(json!({
            "device": "dmux0", "protocol": 41, "provider": 1, "service": "198.51.100.1:51700", "metalink": false,
            "address": "2001:db8:7:1::5", "router": "2001:db8:7::1", "mtu": 1456, "rtt_ms": 23.12, "smoothed_rtt_ms": 25.0,
            "rtt_variation_ms": 3.06, "loss_percent": 1.6, "probes": 64, "answering_ms": 7_530_000, "last_answer_ms": 3100,
            "encryption": { "active": true, "required": true, "router": "r1", "problem": null },
            "inbound": { "filtered": true, "open": ["22/tcp"] },
        }))
        .unwrap();
        let expected = "\
client      dmux0, protocol 41
state       connected for 2 h 5 min, last answer 3 s ago
address     2001:db8:7:1::5
router      2001:db8:7::1
gateway     the nearest; service address 198.51.100.1:51700
encryption  yes, with router r1
inbound     no, only answers and connections to 22/tcp
round trip  23.1 ms (smoothed 25.0 ± 3.1 ms)
loss        1.6 % of 64 probes
MTU         1456 bytes";
        assert_eq!(text(&client_rows(&Client { tunnel: status, multicast: None })), expected);
    }

    #[test]
    fn a_client_without_keys_is_shown_with_the_reason() {
        let state = |active: bool, required: bool, problem: Option<&str>| {
            let state = json!({ "active": active, "required": required, "router": null, "problem": problem });
            encryption(&serde_json::from_value(state).unwrap())
        };
        assert_eq!(state(false, true, Some("revoked")), "required, but there are no keys yet: revoked");
        assert_eq!(state(false, false, None), "no, packets are in the clear");
        assert_eq!(state(true, false, None), "yes; the router's certificate is not checked without --ca-cert");
    }

    #[test]
    fn a_silent_client_is_shown_with_the_reason() {
        let status: ClientStatus = serde_json::from_value(json!({
            "protocol": 41, "provider": 1, "service": "198.51.100.1:51700", "metalink": false, "device": "dmux0",
            "silent": true, "last_answer_ms": 125_000, "answering_ms": 7_530_000, "problem": "this host has no route there",
        }))
        .unwrap();
        let expected = "\
client      dmux0, protocol 41
state       no answers for 2 min
gateway     the nearest; service address 198.51.100.1:51700
encryption  no
problem     this host has no route there";
        assert_eq!(text(&client_rows(&Client { tunnel: status, multicast: None })), expected);
    }

    #[test]
    fn a_router_is_shown_with_its_registrations() {
        let registration = |protocol: u16| {
            json!({
                "router": "203.0.113.11:51700", "registration": "198.51.100.2:51700", "protocol": protocol, "provider": 7,
                "gateway": 3, "draining": true, "suppressed_ms": null, "rtt_ms": 1.0, "smoothed_rtt_ms": 1.0,
                "rtt_variation_ms": 0.5, "loss_percent": 0.0, "probes": 128, "answering_ms": 90_000, "last_answer_ms": 900,
            })
        };
        let mut refused = registration(42);
        for (field, value) in [("gateway", json!(null)), ("draining", json!(false)), ("problem", json!("revoked"))] {
            refused[field] = value;
        }
        refused["loss_percent"] = json!(null);
        refused["rtt_ms"] = json!(null);
        let status: RouterStatus = serde_json::from_value(json!({
            "device": "v6", "address": "2001:db8:7::1", "mtu": 1456, "delivered": 5, "returned": 6,
            "registrations": [registration(41), refused],
            "encryption": { "required": true, "sessions": 212, "failed_decryptions": 3, "refused_in_clear": 40 },
        }))
        .unwrap();
        let expected = "\
router      203.0.113.11:51700, protocol 41 of provider 7
state       connected for 1 min, last answer 0 s ago; draining: it gets no new clients
gateway     3
round trip  1.0 ms (smoothed 1.0 ± 0.5 ms)
loss        0 % of 128 keepalives
router      203.0.113.11:51700, protocol 42 of provider 7
state       not registered
problem     revoked
device      v6, address 2001:db8:7::1, MTU 1456 bytes
encryption  required; 212 sessions, 3 failed decryptions, 40 packets in the clear refused
packets     5 from clients, 6 to clients";
        assert_eq!(text(&router_rows(&status)), expected);
    }
}

//! `dmux endpoint`: an endpoint on an access LAN, with metalinks to metanets.

mod multipoint;
mod sockets;
mod status;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::{ArgGroup, Args, Subcommand};
use dmux_cli::api_client::Format;
use dmux_cli::input::network_address;
use dmux_cli::names::parse_metanet;
use dmux_cli::output::{self, print_warning};
use dmux_cli::signals;
use dmux_controller::certificates::Holder;
use dmux_controller::model::LeaseKind;
use dmux_host_access::interface::{Interface, InterfaceFault};
use dmux_host_access::{
    AccessPort, ActiveMetalink, EndpointConfig, EndpointCore, Event, MAX_CONNECTIONS, MetalinkRequest, shown,
};
use dmux_host_base::credentials::{ENDPOINT_CERTIFICATE_FILE, ENDPOINT_KEY_FILE};
use dmux_host_base::link::{FrameLink, LinkSpec};
use dmux_host_base::retry_policy::RetryPolicy;
use dmux_host_base::silence_reports::Silence;
use dmux_host_endpoint::{EndpointDaemon, LanReport, MetaframeCounters, Tunnel};
use dmux_wire::metalink::{Lease, MetanetId, Offer};
use dmux_wire::{MacAddr, Rate};
use serde_json::{Value, json};

use self::sockets::{Sockets, SocketsArgs};
use self::status::EndpointMonitor;
use crate::credentials::Files;

/// Interval at which a missing gateway is checked for.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Run an endpoint on an access LAN: attach to the gateway, and lease metalinks to metanets.
///
/// Prints one line for each event. Without --connect it only shows which metanets the gateway offers. Packets of a
/// metanet are exchanged with applications through sockets (--sockets), or with one application as UDP datagrams
/// (--carry), and sent no faster than the granted rate. SIGTERM and SIGINT release the metalinks and stop.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("port").args(["interface", "link"]))]
#[command(group = ArgGroup::new("packets").args(["connect", "sockets"]).multiple(true))]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct EndpointArgs {
    #[command(subcommand)]
    command: Option<EndpointCommand>,
    /// Network interface on the access LAN. Requires root or CAP_NET_RAW.
    #[arg(long, value_name = "NAME", required_unless_present_any = ["link", "sockets"])]
    interface: Option<String>,
    /// Connect to a port of a `dmux switch` by frames in UDP datagrams, instead of an interface: udp:LOCAL>REMOTE.
    #[arg(long, value_name = "LINK", requires = "mac")]
    link: Option<LinkSpec>,
    /// MAC address of the endpoint [default: the interface's].
    #[arg(long)]
    mac: Option<MacAddr>,
    /// Lease a metalink to a metanet, at a rate, for a short (default) or long lease: 41@15M or 41:7@15M:long. Repeat
    /// for more.
    #[arg(long, value_name = "PROTOCOL[:PROVIDER]@RATE[:LEASE]", requires = "port")]
    connect: Vec<Connect>,
    /// Exchange the packets of a metanet with an application on this machine, one in each UDP datagram:
    /// 41=udp:LOCAL>REMOTE.
    #[arg(long, value_name = "PROTOCOL[:PROVIDER]=LINK", requires = "connect")]
    carry: Vec<Carry>,
    /// Exchange the packets of a metanet with the other hosts of the LAN, best effort and without a lease, for an
    /// application on this machine: 41=udp:LOCAL>REMOTE. Each datagram begins with the 6 bytes of the other host's MAC
    /// address.
    #[arg(long, value_name = "PROTOCOL[:PROVIDER]=LINK", conflicts_with = "packets")]
    multipoint: Option<Carry>,
    /// Service address of the dmux network, or its name, to which packets are tunnelled while there is no metalink, or
    /// it does not answer. The port is 51700 unless given.
    #[arg(long, value_name = "ADDRESS[:PORT]", requires = "packets", value_parser = network_address)]
    tunnel: Option<SocketAddrV4>,
    /// Directory with endpoint.crt and endpoint.key, as written by `dmux ca endpoint`, for access links that require
    /// certificates.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["certificate", "key"])]
    credentials: Option<PathBuf>,
    /// PEM file with the endpoint's certificate, instead of --credentials.
    #[arg(long = "cert", alias = "certificate", value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// PEM file with the endpoint's private key, instead of --credentials.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// Output format: text, or one JSON object a line.
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    sockets: SocketsArgs,
}

#[derive(Debug, Subcommand)]
enum EndpointCommand {
    /// Show the gateway, the metalinks and the protocols of running endpoints, and why a metalink is missing.
    Status {
        /// Output format.
        #[arg(short, long, value_enum, default_value_t = Format::Table)]
        output: Format,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Connect(MetalinkRequest);

impl FromStr for Connect {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || format!("{text:?}: write PROTOCOL[:PROVIDER]@RATE[:LEASE], as in 41@15M or 41:7@15M:long");
        let (metanet, rest) = text.split_once('@').ok_or_else(bad)?;
        let (rate, lease) = rest.split_once(':').unwrap_or((rest, "short"));
        let metanet = parse_metanet(metanet).ok_or_else(bad)?;
        let Rate(rate) = rate.parse()?;
        if rate == 0 {
            return Err("the rate must be more than 0 bit/s".into());
        }
        let lease = match lease.parse()? {
            LeaseKind::Short => Lease::Short,
            LeaseKind::Long => Lease::Long,
        };
        Ok(Self(MetalinkRequest { metanet, rate, lease }))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Carry {
    metanet: MetanetId,
    link: LinkSpec,
}

impl FromStr for Carry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || format!("{text:?}: write PROTOCOL[:PROVIDER]=LINK, as in 41=udp:127.0.0.1:6001>127.0.0.1:6002");
        let (metanet, link) = text.split_once('=').ok_or_else(bad)?;
        Ok(Self { metanet: parse_metanet(metanet).ok_or_else(bad)?, link: link.parse().map_err(|_| bad())? })
    }
}

impl EndpointArgs {
    fn wanted(&self) -> anyhow::Result<Vec<MetalinkRequest>> {
        let wanted: Vec<_> = self.connect.iter().map(|c| c.0).collect();
        let distinct: BTreeSet<_> = wanted.iter().map(|w| w.metanet).collect();
        ensure!(distinct.len() == wanted.len(), "--connect: an endpoint has one metalink to a metanet; give each once");
        ensure!(wanted.len() <= MAX_CONNECTIONS, "--connect: at most {MAX_CONNECTIONS} metanets");
        Ok(wanted)
    }

    /// The link of each connection's `--carry`, if it has one.
    fn carriers(&self, wanted: &[MetalinkRequest]) -> anyhow::Result<Vec<Option<LinkSpec>>> {
        let mut links = vec![None; wanted.len()];
        for carry in &self.carry {
            let Some(n) = wanted.iter().position(|w| w.metanet == carry.metanet) else {
                bail!("--carry {}: this metanet is not among --connect", shown(carry.metanet));
            };
            ensure!(links[n].is_none(), "--carry {}: give each metanet once", shown(carry.metanet));
            links[n] = Some(carry.link);
        }
        Ok(links)
    }

    fn files(&self, mac: MacAddr) -> Option<Files> {
        let (certificate, key) = match (&self.credentials, &self.certificate, &self.key) {
            (Some(dir), _, _) => (dir.join(ENDPOINT_CERTIFICATE_FILE), dir.join(ENDPOINT_KEY_FILE)),
            (None, Some(certificate), Some(key)) => (certificate.clone(), key.clone()),
            _ => return None,
        };
        Some(Files { certificate, key, holder: Holder::Endpoint(mac) })
    }

    fn port(&self) -> anyhow::Result<(AccessPort, MacAddr)> {
        if let Some(mac) = self.mac {
            ensure!(!mac.is_multicast() && mac != MacAddr::ZERO, "--mac {mac}: this is not a unicast address");
        }
        match (&self.interface, self.link, self.mac) {
            (Some(name), _, mac) => {
                let looks_only = self.connect.is_empty() && self.multipoint.is_none();
                let interface = if looks_only { Interface::open(name) } else { Interface::open_or_wait(name) };
                let interface = interface.context("--interface")?;
                let mac = mac.unwrap_or(interface.mac());
                Ok((AccessPort::Interface(interface), mac))
            }
            (None, Some(link), Some(mac)) => Ok((AccessPort::Link(FrameLink::open(link).context("--link")?), mac)),
            _ => bail!("give --interface, or --link and --mac"),
        }
    }
}

/// Runs `dmux endpoint` until SIGTERM or SIGINT.
pub(crate) async fn run(args: EndpointArgs) -> anyhow::Result<()> {
    if let Some(EndpointCommand::Status { output }) = args.command {
        return status::show(output).await;
    }
    if let Some(carry) = args.multipoint {
        return multipoint::run(&args, carry).await;
    }
    let wanted = args.wanted()?;
    let monitor = EndpointMonitor::start(&args);
    if args.sockets.are_enabled() && wanted.is_empty() {
        return sockets::run_through_tunnel(&args, &monitor).await;
    }
    let carriers = args.carriers(&wanted)?;
    let mut users = Vec::new();
    for link in carriers {
        users.push(link.map(FrameLink::open).transpose().context("--carry")?);
    }
    let tunnel = match args.tunnel.filter(|_| !args.sockets.are_enabled()) {
        Some(service) => Some(Tunnel::open(service).await.context("--tunnel")?),
        None => None,
    };
    let (port, mac) = args.port()?;
    let files = args.files(mac);
    let credentials = files.as_ref().map(Files::load).transpose()?;
    let looks_only = wanted.is_empty();
    let config = EndpointConfig { mac, wanted: wanted.clone(), timers: RetryPolicy::default() };
    let core = EndpointCore::new(config, credentials.clone(), rand::random());
    let told = signals::terminated().context("signals cannot be waited for")?;
    let sockets = Sockets::start_on(&args, &port, mac, &monitor)?.map(RefCell::new);
    let seen = tokio::sync::Notify::new();
    let has_gateway = Cell::new(false);
    let stop = async {
        tokio::select! {
            () = told => {}
            () = seen.notified() => {}
            () = report_missing_gateway(&has_gateway, args.interface.as_deref()) => {}
        }
    };
    let mut daemon = EndpointDaemon::new(core, port, users, tunnel);
    if let Some((files, credentials)) = files.zip(credentials) {
        daemon = daemon.renewed_by(files.follow(credentials));
    }
    if sockets.is_some() && args.tunnel.is_some() {
        daemon = daemon.with_periodic_checks();
    }
    let on_event = |now, event: &Event| {
        if let Some(sockets) = &sockets {
            sockets.borrow_mut().on(event);
        }
        monitor.on(now, event);
        say(&line(now, event, args.output));
        match event {
            Event::Found(_) | Event::Attached { .. } => has_gateway.set(true),
            Event::Lost => has_gateway.set(false),
            _ => {}
        }
        if looks_only && matches!(event, Event::Found(_)) {
            seen.notify_one();
        }
    };
    let on_report = |report| handle_report(report, sockets.as_ref(), &monitor, args.output);
    dmux_cli::systemd::notify_ready();
    let carried = daemon.run_reporting(stop, on_event, on_report).await;
    let carried = carried.context("the access LAN failed; start the endpoint again");
    if let Some(sockets) = sockets {
        sockets.into_inner().stop().await;
        return carried.map(drop);
    }
    for (wanted, carried) in wanted.iter().zip(carried?) {
        let metanet = shown(wanted.metanet);
        let MetaframeCounters { sent, received, tunnelled, dropped } = carried;
        let sums = match args.output {
            Format::Table => format!(
                "metanet {metanet}: {sent} metaframes sent, {received} received, {tunnelled} tunnelled, {dropped} dropped"
            ),
            Format::Json => json!({
                "event": "carried", "metanet": metanet, "sent": sent, "received": received, "tunnelled": tunnelled,
                "dropped": dropped,
            })
            .to_string(),
        };
        say(&sums);
    }
    Ok(())
}

/// Passes a report to the sockets and the status, and prints it.
fn handle_report(report: LanReport, sockets: Option<&RefCell<Sockets>>, monitor: &EndpointMonitor, format: Format) {
    match report {
        LanReport::Silence { metanet, is_silent } => {
            if let Some(sockets) = sockets {
                sockets.borrow_mut().set_silent(metanet, is_silent);
            }
            monitor.set_silent(metanet, is_silent);
            say(&silence_line(metanet, is_silent, format));
        }
        LanReport::NewInterface { index, mac } => {
            if let Some(sockets) = sockets {
                sockets.borrow().set_interface(index, mac);
            }
        }
        LanReport::TooLong { metanet, length, mtu } => say(&too_long_line(metanet, length, mtu, format)),
    }
}

/// Reports that no gateway answers on the access LAN. Never returns.
async fn report_missing_gateway(has_gateway: &Cell<bool>, interface: Option<&str>) {
    const CHECK_GATEWAY: &str = "check that this is an access LAN (`role = \"access\"` in the gateway's [[site.ports]]), and \
                                 that the gateway's controller runs";

    let began = Instant::now();
    let mut silence = Silence::new(Duration::ZERO);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if has_gateway.get() {
            // The event `Lost` is printed when it happens.
            silence = Silence::reported(began.elapsed());
        } else if let Some(lasting) = silence.report(began.elapsed()) {
            let cause = match interface.and_then(InterfaceFault::of) {
                Some(fault) => fault.to_string(),
                None => CHECK_GATEWAY.to_owned(),
            };
            print_warning(format_args!("no gateway has answered for {lasting:?}: {cause}"));
        }
    }
}

/// Prints a line. A closed pipe does not stop the endpoint.
fn say(line: &str) {
    let _ = output::print_line(line);
}

/// An event as a line.
fn line(now: Duration, event: &Event, format: Format) -> String {
    match format {
        Format::Table => text(now, event),
        Format::Json => json(now, event).to_string(),
    }
}

/// The line for a metalink that falls silent, or answers again.
fn silence_line(metanet: MetanetId, is_silent: bool, format: Format) -> String {
    let metanet = shown(metanet);
    match (format, is_silent) {
        (Format::Table, true) => format!("metanet {metanet}: the metalink does not answer; packets use the tunnel"),
        (Format::Table, false) => format!("metanet {metanet}: the metalink answers again"),
        (Format::Json, true) => json!({ "event": "silent", "metanet": metanet }).to_string(),
        (Format::Json, false) => json!({ "event": "answering", "metanet": metanet }).to_string(),
    }
}

/// The line for a packet that exceeds its metalink's MTU.
fn too_long_line(metanet: MetanetId, length: usize, mtu: usize, format: Format) -> String {
    let metanet = shown(metanet);
    match format {
        Format::Table => format!("metanet {metanet}: a packet of {length} bytes is dropped; send at most {mtu} bytes"),
        Format::Json => json!({ "event": "too_long", "metanet": metanet, "length": length, "mtu": mtu }).to_string(),
    }
}

fn lease(lease: Lease) -> LeaseKind {
    match lease {
        Lease::Short => LeaseKind::Short,
        Lease::Long => LeaseKind::Long,
    }
}

pub(crate) fn text(now: Duration, event: &Event) -> String {
    let about = |held: &ActiveMetalink| {
        let left = held.until.saturating_sub(now).as_secs_f64();
        let ends = if held.yields { ", which cannot be renewed" } else { "" };
        format!("{}, {}-term lease of {left:.1} s{ends}", Rate(held.rate), lease(held.lease))
    };
    let metalink = |held: &ActiveMetalink| format!("metanet {}: metalink {}", shown(held.metanet), held.mli);
    match event {
        Event::Found(offer) => found(offer),
        Event::Attached { gateway } => format!("attached to gateway {gateway}"),
        Event::Connected(held) => format!("{}, {}", metalink(held), about(held)),
        Event::Adjusted(held) => format!("{} is now {}", metalink(held), about(held)),
        Event::Renewed(held) => format!("{} is renewed: {}", metalink(held), about(held)),
        Event::Gone { held, why } => format!("{} has ended: {why}", metalink(held)),
        Event::Pending { metanet, retry_after } => format!(
            "metanet {}: waiting for its owner's decision; next request in {:.1} s",
            shown(*metanet),
            retry_after.as_secs_f64()
        ),
        Event::Refused { metanet, code, text, retry_after, .. } => {
            let what = metanet.map_or("attachment".into(), |metanet| format!("metanet {}", shown(metanet)));
            let text = if text.is_empty() { format!("{code:?}") } else { text.clone() };
            format!("{what}: refused: {text}; next request in {:.1} s", retry_after.as_secs_f64())
        }
        Event::NoCertificate => {
            "the gateway requires a certificate: issue one with `dmux ca endpoint`, and give it with --credentials"
                .into()
        }
        Event::Lost => "the gateway does not answer; discovering again".into(),
    }
}

fn found(offer: &Offer) -> String {
    let Offer { gateway, gateway_mac, provisioned_vid, provisioned_pcp, mtu, .. } = offer;
    let mut text = format!(
        "gateway {gateway} at {gateway_mac}: VLAN {provisioned_vid} with priority {provisioned_pcp}, metaframes up to {mtu} bytes"
    );
    if let Some(vid) = offer.multipoint_vid {
        text += &format!(", multipoint VLAN {vid}");
    }
    let names: Vec<String> =
        offer.metanets.iter().map(|m| format!("{} ({})", shown(m.id), printable(&m.name))).collect();
    match names[..] {
        [] => text += "; no metanets",
        _ => text += &format!("; metanets {}{}", names.join(", "), if offer.more { ", …" } else { "" }),
    }
    text
}

fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}

fn json(now: Duration, event: &Event) -> Value {
    let of = |event: &str, held: &ActiveMetalink| {
        json!({
            "event": event, "metanet": shown(held.metanet), "mli": held.mli, "rate": held.rate,
            "lease": lease(held.lease).to_string(), "lease_ms": held.until.saturating_sub(now).as_millis() as u64,
            "yields": held.yields,
        })
    };
    match event {
        Event::Found(offer) => json!({
            "event": "found", "gateway": offer.gateway.0, "gateway_mac": offer.gateway_mac.to_string(),
            "provisioned_vid": offer.provisioned_vid, "provisioned_pcp": offer.provisioned_pcp,
            "multipoint_vid": offer.multipoint_vid, "mtu": offer.mtu, "authenticate": offer.authenticate,
            "metanets": offer.metanets.iter().map(|m| json!({
                "metanet": shown(m.id), "name": m.name, "shared_mli": m.shared_mli,
            })).collect::<Vec<_>>(),
            "more": offer.more,
        }),
        Event::Attached { gateway } => json!({ "event": "attached", "gateway": gateway.0 }),
        Event::Connected(held) => of("connected", held),
        Event::Adjusted(held) => of("adjusted", held),
        Event::Renewed(held) => of("renewed", held),
        Event::Gone { held, why } => {
            json!({ "event": "gone", "metanet": shown(held.metanet), "mli": held.mli, "why": why.to_string() })
        }
        Event::Pending { metanet, retry_after } => json!({
            "event": "pending", "metanet": shown(*metanet), "retry_after_ms": retry_after.as_millis() as u64,
        }),
        Event::Refused { metanet, code, text, fits, retry_after } => json!({
            "event": "refused", "metanet": metanet.map(shown), "code": code.as_str_name(), "text": text, "fits": fits,
            "retry_after_ms": retry_after.as_millis() as u64,
        }),
        Event::NoCertificate => json!({ "event": "no_certificate" }),
        Event::Lost => json!({ "event": "lost" }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use dmux_wire::{ProtocolId, ProviderId};

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        args: EndpointArgs,
    }

    fn parse(line: &str) -> Result<EndpointArgs, clap::Error> {
        Cli::try_parse_from(std::iter::once("endpoint").chain(line.split_whitespace())).map(|cli| cli.args)
    }

    fn metanet(protocol: u16, provider: u32) -> MetanetId {
        MetanetId { protocol: ProtocolId(protocol), provider: ProviderId(provider) }
    }

    #[test]
    fn metanets_rates_and_leases_are_understood() {
        let args = parse("--interface eth0 --connect 41@15M --connect ipv6:7@15000001:long").unwrap();
        let expected = [
            MetalinkRequest { metanet: metanet(41, 1), rate: 15_000_000, lease: Lease::Short },
            MetalinkRequest { metanet: metanet(41, 7), rate: 15_000_001, lease: Lease::Long },
        ];
        assert_eq!(args.wanted().unwrap(), expected);
        for bad in ["41", "@1M", "0@1M", "41@0", "41@1X", "41@1M:forever", "41:0@1M", "70000@1M", "41:x@1M"] {
            assert!(parse(&format!("--interface eth0 --connect {bad}")).is_err(), "{bad}");
        }
        let twice = parse("--interface eth0 --connect 41@1M --connect 41@2M").unwrap().wanted().unwrap_err();
        assert!(twice.to_string().contains("once"), "{twice}");
    }

    #[test]
    fn metaframes_are_carried_where_they_are_connected() {
        let line = "--link udp:127.0.0.1:1>127.0.0.1:2 --mac 02:00:00:00:00:01 --connect 41@1M --connect 42@1M";
        let args = parse(&format!("{line} --carry 42=udp:127.0.0.1:3>127.0.0.1:4")).unwrap();
        let links = args.carriers(&args.wanted().unwrap()).unwrap();
        assert_eq!(links, [None, Some("udp:127.0.0.1:3>127.0.0.1:4".parse().unwrap())]);
        for (bad, word) in [
            ("--carry 43=udp:127.0.0.1:3>127.0.0.1:4", "not among"),
            ("--carry 41=udp:127.0.0.1:3>127.0.0.1:4 --carry 41=udp:127.0.0.1:5>127.0.0.1:6", "once"),
        ] {
            let args = parse(&format!("{line} {bad}")).unwrap();
            let error = args.carriers(&args.wanted().unwrap()).unwrap_err();
            assert!(error.to_string().contains(word), "{error}");
        }
    }

    #[test]
    fn conflicting_options_are_refused() {
        for bad in [
            "--connect 41@1M",
            "--interface eth0 --link udp:127.0.0.1:1>127.0.0.1:2 --mac 02:00:00:00:00:01",
            "--link udp:127.0.0.1:1>127.0.0.1:2",
            "--interface eth0 --certificate a",
            "--interface eth0 --credentials a --certificate b --key c",
            "--interface eth0 --carry 41=udp:127.0.0.1:3>127.0.0.1:4",
            "--interface eth0 --tunnel 198.51.100.1",
            "--sockets --connect 41@1M",
            "--sockets --interface eth0 --connect 41@1M --carry 41=udp:127.0.0.1:3>127.0.0.1:4",
            "--sockets --tunnel 198.51.100.1 --link-rate 100M",
            "--interface eth0 --connect 41@1M --socket-group users",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn events_read_as_sentences() {
        let now = Duration::from_secs(10);
        let held = ActiveMetalink {
            metanet: metanet(41, 7),
            mli: 3,
            rate: 15_000_000,
            lease: Lease::Long,
            until: Duration::from_secs(40),
            yields: false,
        };
        let said = text(now, &Event::Connected(held));
        assert_eq!(said, "metanet 41:7: metalink 3, 15 Mbit/s, long-term lease of 30.0 s");
        let value = json(now, &Event::Connected(held));
        assert_eq!((&value["rate"], &value["lease_ms"]), (&15_000_000.into(), &30_000.into()));
    }
}

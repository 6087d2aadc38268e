//! `dmux ping`: IPv6 echo requests through the tunnel, sent by this host, or by a gateway's controller through its
//! switch.

mod from_gateway;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use dmux_api::v1::{ExplainRequest, Explanation};
use dmux_host_base::link::{LinkSpec, MAX_FRAME};
use dmux_host_base::ping::{Pings, Reply, Summary, ipv6_of};
use dmux_host_client::frame_client::{ClientConfig, ClientEvent, ClientLink};
use dmux_wire::frame::Datagram;
use dmux_wire::internal::twin;
use dmux_wire::{MacAddr, ProtocolId, ProviderId, Shim, ShimKind};
use serde_json::json;
use tokio::net::UdpSocket;

use crate::api_client::{ApiArgs, Format, status_error};
use crate::input::{millis_up_to, service_address};
use crate::look::explain_cmd;
use crate::names;
use crate::output::print_line;

/// Maximum requests per run.
const MAX_COUNT: u32 = 10_000;

/// Send IPv6 echo requests through the tunnel, and show which router answers and the round-trip times.
#[derive(Debug, Args)]
pub struct PingArgs {
    /// Number of the protocol. For protocols other than IPv6, `dmux router` replies while its application runs.
    #[arg(long, value_name = "ID")]
    protocol: ProtocolId,
    /// Number of the provider whose routers should answer; 1 means any.
    #[arg(long, value_name = "ID", default_value_t = ProviderId::ANY)]
    provider: ProviderId,
    /// Service address of the dmux network (IPv4 or IPv6), or its name. The port is 51700 unless given.
    #[arg(long, value_name = "ADDRESS[:PORT]", default_value = "198.51.100.1", value_parser = service_address)]
    service: SocketAddr,
    /// Also show the path at the gateway that this host's packets reach, as `dmux explain` does: API address of that
    /// gateway's controller [default: that of the context, or of this machine].
    #[arg(long, alias = "via", value_name = "HOST[:PORT]")]
    explain: Option<Option<String>>,
    /// Send the requests from a gateway instead of this host: API address of its controller [default: that of the
    /// context, or of this machine]. Also shows the path, and the registered address of the router that answers.
    #[arg(long, value_name = "HOST[:PORT]", conflicts_with_all = ["explain", "client", "link"])]
    from_gateway: Option<Option<String>>,
    /// Remote controllers for --explain and --from-gateway, by their name in `dmux context list`.
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Number of requests.
    #[arg(short, long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_COUNT)))]
    count: u32,
    /// Interval between requests, in ms.
    #[arg(long, value_name = "MS", default_value_t = 200, value_parser = millis_up_to(60_000))]
    interval_ms: u32,
    /// Time to wait for the last reply, in ms.
    #[arg(long, value_name = "MS", default_value_t = 1000, value_parser = millis_up_to(60_000))]
    timeout_ms: u32,
    /// Source address of the requests [default: chosen by the kernel].
    #[arg(long, value_name = "ADDRESS")]
    client: Option<IpAddr>,
    /// Connect to a port of a `dmux switch` by frames in UDP datagrams, instead of using the kernel's network:
    /// udp:LOCAL>REMOTE.
    #[arg(long, value_name = "LINK", requires_all = ["mac", "gateway_mac", "client"])]
    link: Option<LinkSpec>,
    /// MAC address of this host on --link.
    #[arg(long, requires = "link")]
    mac: Option<MacAddr>,
    /// MAC address of the gateway on --link.
    #[arg(long, value_name = "MAC", requires = "link")]
    gateway_mac: Option<MacAddr>,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

impl PingArgs {
    /// The controller at this address, or else the one that other commands query.
    fn controller(&self, address: Option<&String>) -> ApiArgs {
        let default = |variable| std::env::var(variable).ok().filter(|_| address.is_none());
        ApiArgs::with(
            address.cloned().or_else(|| default("DMUX_API")),
            self.context.clone().or_else(|| default("DMUX_CONTEXT")),
        )
    }
}

/// Path of this host's packets to the service address.
enum Transport {
    /// Through a UDP socket.
    Kernel(UdpSocket),
    /// As Ethernet frames.
    Frames(Box<ClientLink>, SocketAddrV4),
}

/// An answer, with details from a gateway's controller.
struct PingReply {
    reply: Reply,
    by: Option<TunnelSender>,
}

/// Sender of an answer's tunnel datagram.
struct TunnelSender {
    /// Registered address and UDP port.
    router: String,
    /// Remaining TTL of the datagram.
    ttl: u32,
}

/// An answer or an ICMP error.
enum Received {
    Packet(Vec<u8>),
    /// A request was not delivered, and the reason.
    Undelivered(String),
}

impl Transport {
    async fn open(args: &PingArgs) -> anyhow::Result<Self> {
        let service = args.service;
        if let (Some(link), Some(mac), Some(gateway_mac), Some(address)) =
            (args.link, args.mac, args.gateway_mac, args.client)
        {
            let (IpAddr::V4(address), SocketAddr::V4(service)) = (address, service) else {
                bail!("--link carries only IPv4: give IPv4 addresses for --client and --service");
            };
            let config = ClientConfig { link, mac, gateway_mac, address, addresses: 1, service };
            let opened = ClientLink::open(&config)
                .with_context(|| format!("--link {link}: is the local address this machine's, and its port free?"))?;
            // A random dynamic port, so that late answers to an earlier run are ignored.
            let port = 0xc000 | (rand::random::<u16>() & 0x3fff);
            return Ok(Self::Frames(Box::new(opened), SocketAddrV4::new(address, port)));
        }

        let any = if service.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let from = args.client.unwrap_or(any);
        ensure!(from.is_ipv4() == service.is_ipv4(), "--client {from} and --service {service} differ in their family");
        let socket = UdpSocket::bind((from, 0)).await.with_context(|| {
            format!("--client {from}: must be an address of this machine (or attach to a switch with --link)")
        })?;
        socket.connect(service).await.with_context(|| format!("this machine has no route to {}", service.ip()))?;
        Ok(Self::Kernel(socket))
    }

    fn client(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Frames(_, client) => Ok((*client).into()),
            Self::Kernel(socket) => socket.local_addr(),
        }
    }

    async fn send(&self, protocol: ProtocolId, provider: ProviderId, packet: &[u8]) -> io::Result<Option<String>> {
        let sent = match self {
            Self::Frames(link, client) => link.send(*client, protocol, provider, packet).await,
            Self::Kernel(socket) => {
                let shim = Shim::new(ShimKind::Data, protocol, provider);
                socket.send(&Datagram { shim, origin: None, payload: packet }.to_vec()).await.map(drop)
            }
        };
        match sent {
            // The kernel reports an ICMP error about an earlier datagram at the next call.
            Err(error) if matches!(self, Self::Kernel(_)) => Ok(Some(error.to_string())),
            sent => sent.map(|()| None),
        }
    }

    async fn receive(&self, protocol: ProtocolId) -> io::Result<Received> {
        match self {
            Self::Frames(link, client) => loop {
                match link.receive().await? {
                    ClientEvent::Delivered { to, shim, packet, .. } if to == *client && shim.protocol == protocol => {
                        return Ok(Received::Packet(packet));
                    }
                    ClientEvent::Undelivered { by, from, error } if from == *client => {
                        return Ok(Received::Undelivered(format!("{by} reports: {error:?}")));
                    }
                    _ => {}
                }
            },
            Self::Kernel(socket) => {
                let mut buffer = vec![0; MAX_FRAME];
                loop {
                    let length = match socket.recv(&mut buffer).await {
                        Ok(length) => length,
                        Err(error) => return Ok(Received::Undelivered(error.to_string())),
                    };
                    if let Ok(Datagram { shim, payload, .. }) = Datagram::parse(&buffer[..length])
                        && shim.kind == ShimKind::Deliver
                        && shim.protocol == protocol
                    {
                        return Ok(Received::Packet(payload.to_vec()));
                    }
                }
            }
        }
    }
}

/// Runs `dmux ping`. Fails if no request is answered.
pub(crate) async fn run(args: PingArgs) -> anyhow::Result<()> {
    ensure!(args.protocol.0 != 0, "--protocol 0: protocol numbers start at 1");
    let has_controller = args.from_gateway.is_some() || args.explain.is_some();
    ensure!(has_controller || args.context.is_none(), "--context: give --from-gateway or --explain as well");
    if let Some(api) = &args.from_gateway {
        ensure!(args.service.is_ipv4(), "--from-gateway: a controller sends only IPv4; give the IPv4 service address");
        return from_gateway::run(&args, &args.controller(api.as_ref())).await;
    }
    let transport = Transport::open(&args).await?;
    let client = transport.client()?;
    let path = match &args.explain {
        Some(api) => Some(explain(&args, &args.controller(api.as_ref()), Some(client)).await?),
        None => None,
    };
    begin(&args, client)?;
    let (replies, summary, undelivered) = ping(&args, &transport, twin::tunnel_client(client.ip())).await?;
    end(&args, client, &replies, &summary, &undelivered, path)
}

/// Prints a heading before the first request.
fn begin(args: &PingArgs, client: SocketAddr) -> anyhow::Result<()> {
    if args.output == Format::Table {
        print_line(format_args!(
            "{} requests from {client} to {}, protocol {}",
            args.count,
            args.service.ip(),
            args.protocol
        ))?;
    }
    Ok(())
}

/// Prints the summary. Fails if no request was answered.
fn end(
    args: &PingArgs,
    client: SocketAddr,
    replies: &[PingReply],
    summary: &Summary,
    undelivered: &[String],
    path: Option<Explanation>,
) -> anyhow::Result<()> {
    if args.output == Format::Table {
        print_line(totals(summary))?;
    } else {
        print_line(serde_json::to_string_pretty(&document(args, client, replies, summary, undelivered, path))?)?;
    }
    let why = undelivered.last().map_or_else(String::new, |why| format!(": {why}"));
    ensure!(summary.received > 0, "none of {} requests to {} was answered{why}", summary.sent, args.service.ip());
    Ok(())
}

/// Queries and prints the path of a client's packets, or of the gateway's own without a client.
async fn explain(args: &PingArgs, api: &ApiArgs, client: Option<SocketAddr>) -> anyhow::Result<Explanation> {
    let request = ExplainRequest {
        client: client.map_or_else(String::new, |client| client.ip().to_string()),
        client_port: client.map_or(0, |client| client.port()).into(),
        protocol: args.protocol.0.into(),
        provider: args.provider.0,
        // The IPv6 service address stands for the cluster's first one, which is the default.
        service: if args.service.is_ipv4() { args.service.ip().to_string() } else { String::new() },
        ..ExplainRequest::default()
    };
    let path = api.connect().await?.explain(request).await.map_err(status_error)?.into_inner();
    if args.output == Format::Table {
        print_line(format_args!("{}\n", explain_cmd::text(&path, &names::gateways(api).await?)))?;
    }
    Ok(path)
}

/// Sends the requests. Returns the answers, their summary, and the errors of undelivered requests. `client` is the
/// address that routers see.
async fn ping(
    args: &PingArgs,
    transport: &Transport,
    client: Ipv4Addr,
) -> anyhow::Result<(Vec<PingReply>, Summary, Vec<String>)> {
    let tell = args.output == Format::Table;
    let began = Instant::now();
    let mut pings = Pings::new(ipv6_of(client), rand::random());
    let (mut replies, mut undelivered) = (Vec::new(), Vec::new());
    let mut interval = tokio::time::interval(Duration::from_millis(args.interval_ms.into()));
    let mut left = args.count;
    let timeout = tokio::time::sleep(Duration::MAX);
    tokio::pin!(timeout);
    while left > 0 || !pings.all_answered() {
        tokio::select! {
            _ = interval.tick(), if left > 0 => {
                left -= 1;
                let packet = pings.request(began.elapsed()).context("no request can be built")?;
                undelivered.extend(transport.send(args.protocol, args.provider, &packet).await?);
                timeout.set(tokio::time::sleep(Duration::from_millis(args.timeout_ms.into())));
            }
            received = transport.receive(args.protocol) => match received? {
                Received::Packet(packet) => if let Some(reply) = pings.reply(began.elapsed(), &packet) {
                    let heard = PingReply { reply, by: None };
                    if tell {
                        print_line(line(&heard))?;
                    }
                    replies.push(heard);
                },
                Received::Undelivered(why) => {
                    if tell {
                        print_line(format_args!("a request did not get through: {why}"))?;
                    }
                    undelivered.push(why);
                    // Without a route the kernel reports an error at every call.
                    if undelivered.len() > args.count as usize {
                        break;
                    }
                }
            },
            () = &mut timeout, if left == 0 => break,
        }
    }
    Ok((replies, pings.summary(), undelivered))
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

fn line(heard: &PingReply) -> String {
    let Reply { sequence, router, hop_limit, rtt } = heard.reply;
    let by = heard.by.as_ref().map_or_else(String::new, |by| format!(", by {} with TTL {}", by.router, by.ttl));
    format!("from {router}{by}: request {sequence}, {:.3} ms, hop limit {hop_limit}", ms(rtt))
}

fn totals(summary: &Summary) -> String {
    let mut text =
        format!("{} sent, {} answered, {:.0} % lost", summary.sent, summary.received, summary.loss_percent());
    if summary.duplicates > 0 {
        text += &format!(", {} answered again", summary.duplicates);
    }
    if let (Some(min), Some(mean), Some(max)) = (summary.min, summary.mean, summary.max) {
        text += &format!("; round trip least {:.3}, mean {:.3}, most {:.3} ms", ms(min), ms(mean), ms(max));
    }
    for (router, answers) in &summary.routers {
        text += &format!("\n{answers} by router {router}");
    }
    text
}

fn document(
    args: &PingArgs,
    client: SocketAddr,
    replies: &[PingReply],
    summary: &Summary,
    undelivered: &[String],
    path: Option<Explanation>,
) -> serde_json::Value {
    let reply = |heard: &PingReply| {
        let Reply { sequence, router, hop_limit, rtt } = heard.reply;
        let (by, ttl) = (heard.by.as_ref().map(|by| &by.router), heard.by.as_ref().map(|by| by.ttl));
        json!({
            "sequence": sequence, "router": router, "hop_limit": hop_limit, "rtt_ms": ms(rtt), "registered": by, "ttl": ttl,
        })
    };
    let replies: Vec<_> = replies.iter().map(reply).collect();
    json!({
        "client": client,
        "service": args.service.ip(),
        "protocol": args.protocol.0,
        "provider": args.provider.0,
        "sent": summary.sent,
        "received": summary.received,
        "duplicates": summary.duplicates,
        "loss_percent": summary.loss_percent(),
        "rtt_ms": { "min": summary.min.map(ms), "mean": summary.mean.map(ms), "max": summary.max.map(ms) },
        "routers": summary.routers,
        "replies": replies,
        "undelivered": undelivered,
        "path": path,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        args: PingArgs,
    }

    #[test]
    fn conflicting_options_are_refused() {
        let parse = |line: &str| Cli::try_parse_from(std::iter::once("ping").chain(line.split_whitespace()));
        assert!(parse("--protocol 41 --count 3 --via 127.0.0.1:1").is_ok());
        let service = |line| parse(line).unwrap().args.service.to_string();
        assert_eq!(service("--protocol 41"), "198.51.100.1:51700");
        assert_eq!(service("--protocol 41 --service 192.0.2.1:4000"), "192.0.2.1:4000");
        assert_eq!(service("--protocol 41 --service 2001:db8::1"), "[2001:db8::1]:51700");
        let link =
            "--protocol 41 --link udp:127.0.0.1:1>127.0.0.1:2 --mac 02:00:00:00:00:01 --gateway-mac 02:00:00:00:00:02";
        assert!(parse(link).is_err(), "frames need an address to come from");
        assert!(parse(&format!("{link} --client 203.0.113.9")).is_ok());
        assert!(parse("--protocol 41 --from-gateway 127.0.0.1:1").is_ok());
        assert!(parse("--protocol 41 --from-gateway 127.0.0.1:1 --via 127.0.0.1:1").is_err());
        for bad in
            ["", "--protocol 41 --count 0", "--protocol 41 --count 10001", "--protocol 41 --mac 02:00:00:00:00:01"]
        {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}

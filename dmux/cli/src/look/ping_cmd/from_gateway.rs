//! `dmux ping --from-gateway`: a gateway's controller sends the requests through its switch, with the gateway as the
//! client.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use dmux_api::v1::ProbeRequest;
use dmux_host_base::ping::{Pings, ipv6_of};

use super::{PingArgs, PingReply, TunnelSender, begin, end, explain, line};
use crate::api_client::{ApiArgs, Format, status_error};
use crate::output::print_line;

/// Sends the requests one after another.
pub(super) async fn run(args: &PingArgs, api: &ApiArgs) -> anyhow::Result<()> {
    let mut controller = api.connect().await?;
    let path = explain(args, api, None).await?;
    let address: Ipv4Addr =
        path.client.parse().with_context(|| format!("the controller names {:?} as its gateway", path.client))?;
    // The controller chooses a port for each request.
    let client = SocketAddr::from((address, 0));
    begin(args, client)?;
    let mut pings = Pings::new(ipv6_of(address), rand::random());
    let (mut replies, mut undelivered) = (Vec::new(), Vec::new());
    let mut interval = tokio::time::interval(Duration::from_millis(args.interval_ms.into()));
    // The controller measures round trips. This clock only orders the requests.
    let mut now = Duration::ZERO;
    for _ in 0..args.count {
        interval.tick().await;
        let request = ProbeRequest {
            protocol: args.protocol.0.into(),
            provider: args.provider.0,
            service: args.service.ip().to_string(),
            packet: pings.request(now).context("a request cannot be built")?,
            timeout_ms: args.timeout_ms,
        };
        let answer = controller.probe(request).await.map_err(status_error)?.into_inner();
        now += Duration::from_micros(answer.rtt_us.into());
        let why = if !answer.dropped.is_empty() {
            Some(format!("the switch drops it: {}", answer.dropped))
        } else if answer.answered {
            match pings.reply(now, &answer.packet) {
                Some(reply) => {
                    let by = Some(TunnelSender { router: answer.router, ttl: answer.ttl });
                    let heard = PingReply { reply, by };
                    if args.output == Format::Table {
                        print_line(line(&heard))?;
                    }
                    replies.push(heard);
                    None
                }
                None => Some(format!("router {} answers with a packet that is not an echo reply", answer.router)),
            }
        } else {
            None
        };
        if let Some(why) = why {
            if args.output == Format::Table {
                print_line(format_args!("a request did not get through: {why}"))?;
            }
            undelivered.push(why);
        }
    }
    end(args, client, &replies, &pings.summary(), &undelivered, Some(path))
}

//! `dmux watch`: prints a controller's events.

use anyhow::Context;
use clap::Args;
use dmux_api::GatewayNames;
use dmux_api::states::{GatewayChange, MemberState, MetalinkChange, NodeChange};
use dmux_api::v1::event::What;
use dmux_api::v1::{ChoiceEvent, Event, GatewayEvent, MemberEvent, NodeEvent, RegistrationEvent, WatchRequest};
use dmux_wire::text::escaped;
use dmux_wire::units::counted;

use crate::api_client::{ApiArgs, Format, status_error};
use crate::names;
use crate::output::print_line;
use crate::signals;

/// Print events as they happen, one a line: routers, members, gateways, switches, drains, peers, leaders and quorum.
#[derive(Debug, Args)]
pub struct WatchArgs {
    #[command(flatten)]
    api: ApiArgs,
    /// Output format: text, or one JSON object a line.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
    /// Stop after N events, including the first, which marks the snapshot. Without it, stop on Ctrl-C.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

/// Runs `dmux watch` until SIGTERM or SIGINT. Fails if the controller ends the stream.
pub(crate) async fn run(args: WatchArgs) -> anyhow::Result<()> {
    let mut client = args.api.connect().await?;
    let mut gateways = names::gateways(&args.api).await?;
    let mut events = client.watch(WatchRequest {}).await.map_err(status_error)?.into_inner();
    let stop = signals::terminated().context("signals cannot be waited for")?;
    tokio::pin!(stop);
    let mut left = args.count;
    while left != Some(0) {
        let event = tokio::select! {
            event = events.message() => event,
            () = &mut stop => return Ok(()),
        };
        let event = event
            .map_err(|status| {
                status_error(status).context(format!("the controller at {} broke off", args.api.address()))
            })?
            .with_context(|| format!("the controller at {} ended the stream", args.api.address()))?;
        follow_names(&args.api, &event, &mut gateways).await;
        print_line(match args.output {
            Format::Json => serde_json::to_string(&event).context("encoding the event as JSON")?,
            Format::Table => text(&event, &gateways),
        })?;
        left = left.map(|left| left - 1);
    }
    Ok(())
}

/// Reads the names again after an event that adds or changes one.
pub(crate) async fn follow_names(api: &ApiArgs, event: &Event, gateways: &mut GatewayNames) {
    let is_unknown = |id: u32| gateways.ids().all(|known| known != id);
    let has_new_name = match &event.what {
        Some(What::GatewayEvent(gateway)) => matches!(gateway.kind(), GatewayChange::Added | GatewayChange::Changed),
        // The gateway of a peer is listed once it has a router.
        Some(What::Registration(event)) => event.router.as_ref().is_some_and(|router| is_unknown(router.gateway)),
        Some(What::Choice(choice)) => choice.now.is_some_and(is_unknown),
        _ => false,
    };
    if has_new_name && let Ok(names) = names::gateways(api).await {
        *gateways = names;
    }
}

fn text(event: &Event, gateways: &GatewayNames) -> String {
    format!("{}  gateway {}  {}", clock(event.at_ms), gateways.name(event.gateway), description(event, gateways))
}

/// An event as one line of text, without its time and gateway.
pub fn description(event: &Event, gateways: &GatewayNames) -> String {
    let Some(known) = &event.what else { return "an event that this release of dmux does not support".into() };
    escaped(&what(known, gateways), &[]).into_owned()
}

/// Time of day in UTC.
fn clock(at_ms: u64) -> String {
    let (ms, s) = (at_ms % 1000, at_ms / 1000 % 86_400);
    format!("{:02}:{:02}:{:02}.{ms:03}", s / 3600, s / 60 % 60, s % 60)
}

fn what(what: &What, gateways: &GatewayNames) -> String {
    match what {
        What::Snapshot(s) => {
            format!(
                "watching from log index {}: {}, {}",
                s.applied,
                counted(s.registrations, "registration"),
                counted(s.gateways, "gateway")
            )
        }
        What::Missed(n) => format!("MISSED {n} events, because this client reads too slowly"),
        What::Registration(r) => registration(r, gateways),
        What::GatewayEvent(g) => gateway(g, gateways),
        What::Node(n) => node(n, gateways),
        What::Choice(c) => choice(c, gateways),
        What::Switch(s) if s.detail.is_empty() => format!("switch {} (was {})", s.now, s.before),
        What::Switch(s) => format!("switch {} (was {}): {}", s.now, s.before, s.detail),
        What::Announcement(a) if a.detail.is_empty() => format!("anycast prefixes {} (before: {})", a.now, a.before),
        What::Announcement(a) => format!("anycast prefixes {} (before: {}): {}", a.now, a.before, a.detail),
        What::Member(m) => member(m),
        What::Peer(p) if p.before.is_empty() => format!("peer {} added", p.name),
        What::Peer(p) if p.now.is_empty() => format!("peer {} removed", p.name),
        What::Peer(p) if p.detail.is_empty() => format!("peer {} {} (was {})", p.name, p.now, p.before),
        What::Peer(p) => format!("peer {} {} (was {}): {}", p.name, p.now, p.before, p.detail),
        What::Liveness(l) => {
            let state = if l.heard { "heard again" } else { "silent" };
            format!("router {} of protocol {} {state}", l.address, l.protocol)
        }
        What::Dampening(d) => {
            let state = if d.held_out { "dampened, because it has flapped" } else { "no longer dampened" };
            format!("router {} of protocol {} {state}", d.address, d.protocol)
        }
        What::Config(c) => format!("configuration replaced by version {}", c.version),
        What::Metalink(m) => {
            let which = if m.mli == 0 { "control MLI".into() } else { format!("metalink {}", m.mli) };
            let kind = match m.kind() {
                MetalinkChange::Violation => "has exceeded its rate",
                MetalinkChange::RolledBack => "is rolled back:",
                _ => &m.kind,
            };
            format!("{which} of {} at port {} {kind} {}", m.mac, m.port, m.detail)
        }
    }
}

fn registration(event: &RegistrationEvent, gateways: &GatewayNames) -> String {
    let router = event.router.clone().unwrap_or_default();
    let detail = match event.previous_gateway {
        0 if event.detail.is_empty() => String::new(),
        0 => format!(": {}", event.detail),
        previous => format!(": previously at gateway {}", gateways.name(previous)),
    };
    format!(
        "router {} {} at gateway {} {}, protocol {}, provider {}, weight {}{detail}",
        router.name,
        router.address,
        gateways.name(router.gateway),
        event.kind,
        event.protocol,
        router.provider,
        router.weight
    )
}

fn gateway(event: &GatewayEvent, gateways: &GatewayNames) -> String {
    format!("gateway {} is {}", gateways.name(event.id), event.kind)
}

fn node(event: &NodeEvent, gateways: &GatewayNames) -> String {
    let controller = match event.gateway {
        0 => format!("node {}", event.node),
        gateway => format!("the controller of gateway {}", gateways.name(gateway)),
    };
    let change = match event.kind() {
        NodeChange::Silent => "does not answer",
        NodeChange::Answers => "answers again",
        NodeChange::Leads => "is the leader",
        NodeChange::QuorumLost => "has lost the quorum: gateways go on serving, and changes fail",
        NodeChange::QuorumRegained => "has a quorum again",
        _ => &event.kind,
    };
    format!("{controller} {change}")
}

fn member(event @ MemberEvent { group, member, before, now }: &MemberEvent) -> String {
    let change = match (before.is_empty(), now.is_empty()) {
        (true, _) if event.now() == MemberState::Serving => "joined".into(),
        (true, _) => format!("joined: {now}"),
        (_, true) if event.before() == MemberState::Silent => "removed, because it was silent".into(),
        (_, true) => "left".into(),
        _ => format!("{now} (before: {before})"),
    };
    format!("member {member} of group {group} {change}")
}

fn choice(event: &ChoiceEvent, gateways: &GatewayNames) -> String {
    let provider = if event.provider == 1 { "any provider".into() } else { format!("provider {}", event.provider) };
    let before = event.before.filter(|_| event.before != event.now);
    let before = before.map(|id| format!(" (before: at gateway {})", gateways.name(id))).unwrap_or_default();
    let now = match event.now.map(|id| gateways.name(id)) {
        None => "no router is left".to_owned(),
        Some(at) if event.suspect => format!("the only routers are at gateway {at}, which does not answer"),
        Some(at) => format!("clients go to the routers at gateway {at}"),
    };
    format!("protocol {} of {provider}: {now}{before}", event.protocol)
}

#[cfg(test)]
mod tests {
    use dmux_api::v1::AnnouncementEvent;

    use super::*;

    fn text(event: &Event) -> String {
        super::text(event, &GatewayNames::new([(2, "paris".into())]))
    }

    #[test]
    fn an_event_is_one_line_with_the_time_of_day() {
        let what = Some(What::Missed(7));
        let event = Event { sequence: 0, at_ms: 86_400_000 + 3_723_004, gateway: 2, what };
        assert_eq!(text(&event), "01:02:03.004  gateway paris  MISSED 7 events, because this client reads too slowly");
        let (before, now, detail) = ("announced".into(), "withdrawn".into(), "no WAN port has a link".into());
        let what = Some(What::Announcement(AnnouncementEvent { before, now, detail }));
        let withdrawn = text(&Event { what, ..event.clone() });
        assert!(withdrawn.ends_with("anycast prefixes withdrawn (before: announced): no WAN port has a link"));
        let [group, member] = ["198.51.100.20:80/tcp", "203.0.113.7:8080"].map(String::from);
        let drained = MemberEvent { group, member, before: "serving".into(), now: "drained".into() };
        let drained = text(&Event { what: Some(What::Member(drained)), ..event.clone() });
        assert!(drained.ends_with("member 203.0.113.7:8080 of group 198.51.100.20:80/tcp drained (before: serving)"));
        let adopted = RegistrationEvent { previous_gateway: 2, ..RegistrationEvent::default() };
        let adopted = text(&Event { what: Some(What::Registration(adopted)), ..event.clone() });
        assert!(adopted.ends_with(": previously at gateway paris"), "{adopted}");
        let choice = ChoiceEvent { protocol: 41, provider: 1, before: Some(2), now: None, suspect: false };
        let event = Event { what: Some(What::Choice(choice)), ..event };
        assert!(text(&event).ends_with("protocol 41 of any provider: no router is left (before: at gateway paris)"));
    }
}

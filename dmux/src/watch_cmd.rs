//! `dmux watch`: prints a controller's events.

use anyhow::Context;
use clap::Args;
use dmux_api::v1::event::What;
use dmux_api::v1::{ChoiceEvent, Event, GatewayEvent, MemberEvent, RegistrationEvent, WatchRequest};

use crate::api_client::{ApiArgs, Format, status_error};
use crate::output::print_line;
use crate::signals;

/// Print events as they happen, one a line: registrations, router selection, members of groups, switch state.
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
pub async fn run(args: WatchArgs) -> anyhow::Result<()> {
    let mut client = args.api.connect().await?;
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
        print_line(match args.output {
            Format::Json => serde_json::to_string(&event).context("encoding the event as JSON")?,
            Format::Table => text(&event),
        })?;
        left = left.map(|left| left - 1);
    }
    Ok(())
}

fn text(event: &Event) -> String {
    format!("{}  gateway {}  {}", clock(event.at_ms), event.gateway, description(event))
}

/// An event as text, without its time and gateway.
pub fn description(event: &Event) -> String {
    event.what.as_ref().map_or_else(|| "an event that this release of dmux does not support".into(), what)
}

/// Time of day in UTC.
fn clock(at_ms: u64) -> String {
    let (ms, s) = (at_ms % 1000, at_ms / 1000 % 86_400);
    format!("{:02}:{:02}:{:02}.{ms:03}", s / 3600, s / 60 % 60, s % 60)
}

fn what(what: &What) -> String {
    match what {
        What::Snapshot(s) => {
            format!("watching from log index {}: {} registrations, {} gateways", s.applied, s.registrations, s.gateways)
        }
        What::Missed(n) => format!("MISSED {n} events, because this client reads too slowly"),
        What::Registration(r) => registration(r),
        What::GatewayEvent(g) => gateway(g),
        What::Choice(c) => choice(c),
        What::Switch(s) if s.detail.is_empty() => format!("switch {} (was {})", s.now, s.before),
        What::Switch(s) => format!("switch {} (was {}): {}", s.now, s.before, s.detail),
        What::Announcement(a) if a.detail.is_empty() => format!("anycast prefixes {} (before: {})", a.now, a.before),
        What::Announcement(a) => format!("anycast prefixes {} (before: {}): {}", a.now, a.before, a.detail),
        What::Member(m) => member(m),
        What::Liveness(l) => {
            let state = if l.heard { "heard again" } else { "silent" };
            format!("router {} of protocol {} {state}", l.address, l.protocol)
        }
        What::Dampening(d) => {
            let state = if d.held_out { "suppressed (flap dampening)" } else { "no longer suppressed" };
            format!("router {} of protocol {} {state}", d.address, d.protocol)
        }
        What::Config(c) => format!("configuration replaced by version {}", c.version),
        What::Metalink(m) => {
            let which = if m.mli == 0 { "control MLI".into() } else { format!("metalink {}", m.mli) };
            format!("{which} of {} at port {} {}: {}", m.mac, m.port, m.kind, m.detail)
        }
    }
}

fn registration(event: &RegistrationEvent) -> String {
    let router = event.router.clone().unwrap_or_default();
    let detail = if event.detail.is_empty() { String::new() } else { format!(": {}", event.detail) };
    format!(
        "router {} {} at gateway {} {}, protocol {}, provider {}, weight {}{detail}",
        router.name, router.address, router.gateway, event.kind, event.protocol, router.provider, router.weight
    )
}

fn gateway(event: &GatewayEvent) -> String {
    let name = if event.name.is_empty() { String::new() } else { format!(" ({})", event.name) };
    format!("other gateway {}{name} {}", event.id, event.kind)
}

fn member(MemberEvent { group, member, before, now }: &MemberEvent) -> String {
    let change = match (before.as_str(), now.as_str()) {
        ("", "serving") => "joined".into(),
        ("", now) => format!("joined: {now}"),
        ("silent", "") => "removed, because it was silent".into(),
        (_, "") => "left".into(),
        (before, now) => format!("{now} (before: {before})"),
    };
    format!("member {member} of group {group} {change}")
}

fn choice(event: &ChoiceEvent) -> String {
    let provider = if event.provider == 1 { "any provider".into() } else { format!("provider {}", event.provider) };
    let at = |gateway: Option<u32>| gateway.map_or_else(|| "no gateway".into(), |id| format!("gateway {id}"));
    let suspect = if event.suspect { ", which does not answer" } else { "" };
    format!(
        "protocol {} of {provider}: routers at {}{suspect} selected, before at {}",
        event.protocol,
        at(event.now),
        at(event.before)
    )
}

#[cfg(test)]
mod tests {
    use dmux_api::v1::AnnouncementEvent;

    use super::*;

    #[test]
    fn an_event_is_one_line_with_the_time_of_day() {
        let what = Some(What::Missed(7));
        let event = Event { sequence: 0, at_ms: 86_400_000 + 3_723_004, gateway: 2, what };
        assert_eq!(text(&event), "01:02:03.004  gateway 2  MISSED 7 events, because this client reads too slowly");
        let (before, now, detail) = ("announced".into(), "withdrawn".into(), "no WAN port has a link".into());
        let what = Some(What::Announcement(AnnouncementEvent { before, now, detail }));
        let withdrawn = text(&Event { what, ..event.clone() });
        assert!(withdrawn.ends_with("anycast prefixes withdrawn (before: announced): no WAN port has a link"));
        let [group, member] = ["198.51.100.20:80/tcp", "203.0.113.7:8080"].map(String::from);
        let drained = MemberEvent { group, member, before: "serving".into(), now: "drained".into() };
        let drained = text(&Event { what: Some(What::Member(drained)), ..event.clone() });
        assert!(drained.ends_with("member 203.0.113.7:8080 of group 198.51.100.20:80/tcp drained (before: serving)"));
        let choice = ChoiceEvent { protocol: 41, provider: 1, before: Some(2), now: None, suspect: false };
        let event = Event { what: Some(What::Choice(choice)), ..event };
        assert!(
            text(&event).ends_with("protocol 41 of any provider: routers at no gateway selected, before at gateway 2")
        );
    }
}

//! `dmux explain`: which router or server a client's packets reach, and why, with the switch's entries.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddrV4};

use clap::Args;
use dmux_api::GatewayNames;
use dmux_api::states::ClientPresence;
use dmux_api::v1::{
    Considered, DirectionUse, Draining, ExplainRequest, ExplainedFlow, ExplainedMetalink, Explanation, FlowEnd,
    FlowName, Proof,
};
use dmux_wire::{ProtocolId, ProviderId, Rate};

use crate::api_client::{ApiArgs, Format, micros, status_error, to_json};
use crate::input::{in_time, network_address};
use crate::metanet::shown;
use crate::names::{self, GatewayRef, GroupRef};
use crate::output::{print_line, table};

/// Explain which router or server a client's packets reach, and why, with the entries read back from the switch.
#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// IP address of the client.
    #[arg(long, value_name = "ADDRESS", required_unless_present = "metalink")]
    client: Option<IpAddr>,
    /// Number of the protocol that the client uses.
    #[arg(long, value_name = "ID", required_unless_present_any = ["metalink", "group"])]
    protocol: Option<ProtocolId>,
    /// Number of the provider that the client requests [default: any].
    #[arg(long, value_name = "ID")]
    provider: Option<ProviderId>,
    /// Explain packets to an anycast group, instead of a protocol.
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["protocol", "provider", "service", "gateway"])]
    group: Option<GroupRef>,
    /// Explain packets of a metalink instead of a client, in both directions: its MLI, as shown by `dmux get
    /// metalinks`.
    #[arg(long, value_name = "MLI", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(conflicts_with_all = ["client", "protocol", "provider", "service", "client_port", "group"])]
    metalink: Option<u32>,
    /// Name or id of the gateway that the packets reach [default: the gateway of the queried controller].
    #[arg(long, value_name = "GATEWAY")]
    gateway: Option<GatewayRef>,
    /// Service address to which the client sends [default: the first of the cluster].
    #[arg(long, value_name = "ADDRESS", value_parser = network_address)]
    service: Option<SocketAddrV4>,
    /// UDP or TCP port of the client. For a protocol it matters only if a route has several next hops.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    client_port: Option<u16>,
    #[command(flatten)]
    api: ApiArgs,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

/// The first lines about a client that a filter with this prefix denies.
fn denial(prefix: &str) -> String {
    if prefix.is_empty() {
        String::new()
    } else {
        format!("The filter of {prefix} denies this client, so its packets are dropped. Without it:\n\n")
    }
}

/// Runs `dmux explain`.
pub(crate) async fn run(args: ExplainArgs) -> anyhow::Result<()> {
    if let (Some(group), Some(client)) = (&args.group, args.client) {
        let group = group.address(&args.api).await?;
        let client_port = args.client_port.unwrap_or(0).into();
        let name = FlowName { client: client.to_string(), client_port, group: group.to_string() };
        let answer = args.api.groups().await?.explain_flow(name.clone()).await.map_err(status_error)?.into_inner();
        print_line(if args.output == Format::Json {
            to_json(&answer)?
        } else {
            denial(&answer.denied_by) + &flow(&name, &answer, &names::gateways(&args.api).await?)
        })?;
        return Ok(());
    }
    let request = ExplainRequest {
        client: args.client.map_or_else(String::new, |client| client.to_string()),
        client_port: args.client_port.unwrap_or(0).into(),
        protocol: args.protocol.map_or(0, |protocol| protocol.0.into()),
        provider: args.provider.map_or(0, |provider| provider.0),
        service: args.service.map_or_else(String::new, |service| service.ip().to_string()),
        gateway: GatewayRef::id_or_zero(args.gateway.as_ref(), &args.api).await?,
        local: false,
        mli: args.metalink.unwrap_or(0),
    };
    let answer = args.api.connect().await?.explain(request).await.map_err(status_error)?.into_inner();
    print_line(if args.output == Format::Json {
        to_json(&answer)?
    } else {
        denial(&answer.denied_by) + &text(&answer, &names::gateways(&args.api).await?)
    })?;
    Ok(())
}

/// Text for a flow to an anycast group.
fn flow(name: &FlowName, answer: &ExplainedFlow, gateways: &GatewayNames) -> String {
    let FlowName { client, client_port, group } = name;
    let end = |end: &Option<FlowEnd>| match end {
        Some(FlowEnd { member, proxy: 0 }) => format!("member {member}"),
        Some(FlowEnd { proxy, .. }) => format!("gateway {}, to one of the members there", gateways.name(*proxy)),
        None => "no member".into(),
    };
    let mut out = format!("client {client} of group {group}, at gateway {}\n", gateways.name(answer.gateway));
    if !answer.no_proof.is_empty() {
        let _ = write!(out, "no entries from the switch: {}", answer.no_proof);
        return out;
    }
    match &answer.flow {
        Some(flow) => {
            let closing = if flow.closing { "; it is being closed" } else { "" };
            let ends =
                flow.ends_in_ms.map_or_else(String::new, |ms| format!(", ends after {} s without packets", ms / 1000));
            let _ = writeln!(
                out,
                "from port {client_port}: {}, through port {} of the gateway{ends}{closing}",
                end(&flow.end),
                flow.port
            );
        }
        None if !answer.flow_unknown.is_empty() => {
            let _ = writeln!(out, "from port {client_port}: unknown; {}", answer.flow_unknown);
        }
        None if *client_port > 0 => {
            let _ = writeln!(out, "from port {client_port}: the switch has no such flow");
        }
        None => {}
    }
    let _ = write!(out, "new flows: {}\n\n{}", end(&answer.next), entries(&answer.proof));
    if answer.differs {
        let _ = write!(out, "\nTHE SWITCH DIFFERS FROM THE PLAN");
    }
    out
}

/// Text for the path to a router.
pub fn text(answer: &Explanation, gateways: &GatewayNames) -> String {
    // Writing to a String does not fail.
    let mut out = String::new();
    let mut client = "client";
    if let Some(metalink) = &answer.metalink {
        let _ = writeln!(out, "{}", metalink_text(metalink, gateways));
        client = "hashed as client";
    }
    let any = u64::from(answer.provider) == u64::from(ProviderId::ANY.0);
    let provider = if any { "any provider".into() } else { format!("provider {}", answer.provider) };
    let bucket = match answer.bucket {
        Some(bucket) => format!("bucket {bucket}"),
        None if answer.chosen.is_some() => "no buckets, because one router has all clients".into(),
        None => "no buckets, because there are no routers".into(),
    };
    let _ = writeln!(
        out,
        "{client} {}, protocol {} of {provider}, at gateway {} ({}); client hash {:#06x}, {bucket}",
        answer.client, answer.protocol, answer.gateway, answer.gateway_name, answer.client_hash
    );
    match &answer.chosen {
        Some(chosen) => {
            let at = if chosen.gateway == answer.gateway {
                "at this gateway".into()
            } else {
                let distance = answer.distance_us.map_or_else(|| "at an unknown distance".into(), micros);
                format!("at gateway {}, {distance}", gateways.name(chosen.gateway))
            };
            let _ = writeln!(out, "chosen: {}, provider {}, {at}", router(chosen), chosen.provider);
            if !answer.peer.is_empty() {
                let _ = writeln!(
                    out,
                    "imported from peer {}, whose distances count {} ms more",
                    answer.peer, answer.peer_margin_ms
                );
            }
        }
        None => {
            let _ = writeln!(out, "chosen: none");
        }
    }
    if let Some(draining) = &answer.draining {
        let _ = writeln!(out, "        {}", draining_text(draining));
    }
    if answer.suspect {
        let _ = writeln!(out, "        its gateway does not answer, and no other gateway has a router");
    }
    if let Some(next) = answer.next_gateway {
        let _ = writeln!(out, "backup: routers at gateway {}, already programmed", gateways.name(next));
    }
    let _ = write!(out, "\n{}", rejected(answer, gateways));
    let _ = write!(out, "\n{}", proof(answer));
    out.trim_end().to_owned()
}

/// Whether a client stays with a draining router or moves to the router that replaces it, and why.
pub fn draining_text(draining: &Draining) -> String {
    let name = |r: &Option<Considered>| r.as_ref().map_or_else(|| "a removed router".into(), router);
    let [leaves, heir] = [&draining.router, &draining.heir].map(name);
    let seconds = |ms: u64| format!("{:.0} s", ms as f64 / 1000.0);
    let silent = draining.silent_ms.map_or_else(String::new, seconds);
    let idle = seconds(draining.idle_ms);
    let is = match draining.client() {
        ClientPresence::Present => format!(
            "this client stays with the old router, because its last packet was {silent} ago; it moves after {idle} without packets"
        ),
        ClientPresence::Idle => {
            format!("this client has moved, because it was idle for {silent}, longer than {idle}")
        }
        ClientPresence::New => "this client is new, so it gets the new router".into(),
        ClientPresence::Learning => {
            "the switch is still learning the old router's clients, and every client that sends counts as one".into()
        }
        _ => "the switch could not be read, so this client counts as new".into(),
    };
    let cell = if draining.cell_read { format!(" (cell {} of client_seen)", draining.cell) } else { String::new() };
    format!("{leaves} is draining, and {heir} replaces it: {is}{cell}")
}

/// Lease of a metalink, and the rates in the switch's meters.
pub fn metalink_text(explained: &ExplainedMetalink, gateways: &GatewayNames) -> String {
    let metalink = explained.metalink.clone().unwrap_or_default();
    let id = metalink.id.unwrap_or_default();
    let metanet = metalink.metanet.as_ref().map_or_else(String::new, shown);
    let ends = in_time(metalink.until_ms);
    let renewable = if metalink.yields { ", cannot be renewed: it yields to a long-term claim" } else { "" };
    let by_meter = |direction: Option<DirectionUse>| match direction {
        Some(DirectionUse { rate, packets, out_of_profile, .. }) => {
            format!("{} (packets: {packets}, dropped or reported: {out_of_profile})", Rate(rate))
        }
        None => "nothing".into(),
    };
    let missing = if metalink.programmed { String::new() } else { format!("\n          {}", metalink.not_programmed) };
    format!(
        "metalink {} of gateway {}: endpoint {} at port {} of access link {}, to metanet {metanet}\n\
         promised: {}, {}-term lease, ends {ends}{renewable}\n\
         switch:   passes {} from the endpoint, {} to it{missing}",
        id.mli,
        gateways.name(id.gateway),
        metalink.mac,
        metalink.port,
        metalink.link,
        Rate(metalink.rate),
        metalink.lease,
        by_meter(explained.rx),
        by_meter(explained.tx),
    )
}

fn router(router: &Considered) -> String {
    format!("router {} {} ({})", router.index, router.name, router.address)
}

fn rejected(answer: &Explanation, gateways: &GatewayNames) -> String {
    if answer.rejected.is_empty() {
        return "there is no other router of this protocol\n".into();
    }
    let mut table = table(&["REJECTED", "NAME", "PROVIDER", "GATEWAY", "WHY", "THAT IS"]);
    for rejected in &answer.rejected {
        let router = rejected.router.clone().unwrap_or_default();
        table.add_row([
            router.address,
            router.name,
            router.provider.to_string(),
            gateways.name(router.gateway),
            rejected.reason.clone(),
            rejected.detail.clone(),
        ]);
    }
    let more = if answer.left_out > 0 { format!("and {} more\n", answer.left_out) } else { String::new() };
    format!("{table}\n{more}")
}

fn proof(answer: &Explanation) -> String {
    if !answer.no_proof.is_empty() {
        let back =
            answer.metalink.as_ref().map_or_else(String::new, |m| format!("\nreturn path: {}", m.planned_outcome));
        return format!(
            "no entries from the switch: {}\nby the plan: {}{back}",
            answer.no_proof, answer.planned_outcome
        );
    }
    let mut out = path_text(&answer.proof, &answer.outcome, &answer.planned_outcome);
    if let Some(metalink) = &answer.metalink {
        let back = path_text(&metalink.back, &metalink.outcome, &metalink.planned_outcome);
        let _ = write!(out, "\nreturn path:\n{back}");
    }
    if answer.differs {
        let _ = writeln!(out, "THE SWITCH DIFFERS FROM THE PLAN; its state is {:?}", answer.switch_state);
    }
    out
}

fn entries(entries: &[Proof]) -> String {
    let mut table = table(&["", "READ FROM THE SWITCH", "ACTION", "IN THE PLAN"]);
    for entry in entries {
        table.add_row(row(entry));
    }
    table.to_string()
}

fn path_text(proof: &[Proof], outcome: &str, planned: &str) -> String {
    let table = entries(proof);
    let by_plan = if outcome == planned { String::new() } else { format!("by the plan:   {planned}\n") };
    format!("{table}\nby the switch: {outcome}\n{by_plan}")
}

fn row(entry: &Proof) -> [String; 4] {
    let or = |action: &str| if action.is_empty() { "(no entry)".into() } else { action.to_owned() };
    let planned = if entry.differs { or(&entry.in_plan) } else { "the same".into() };
    [if entry.differs { "!" } else { "" }.into(), entry.key.clone(), or(&entry.in_switch), planned]
}

#[cfg(test)]
mod tests {
    use dmux_api::v1::Metalink;

    use super::*;

    fn text(answer: &Explanation) -> String {
        super::text(answer, &GatewayNames::default())
    }

    fn entry(table: &str, in_switch: &str, in_plan: &str) -> Proof {
        Proof {
            table: table.into(),
            key: format!("{table}[x=1]"),
            in_switch: in_switch.into(),
            in_plan: in_plan.into(),
            differs: in_switch != in_plan,
        }
    }

    #[test]
    fn a_difference_is_flagged_on_its_line_and_at_the_end() {
        let answer = Explanation {
            proof: vec![entry("demux", "to_router(router=1)", "to_router(router=1)"), entry("router", "", "tunnel(…)")],
            differs: true,
            switch_state: "writing".into(),
            outcome: "dropped: no_router".into(),
            planned_outcome: "to router 1".into(),
            ..Explanation::default()
        };
        let text = text(&answer);
        let line = |word: &str| text.lines().find(|l| l.contains(word)).unwrap_or_default().to_owned();
        assert!(line("demux[x=1]").contains("the same") && !line("demux[x=1]").starts_with(" !"), "{text}");
        assert!(line("router[x=1]").contains('!') && line("router[x=1]").contains("(no entry)"), "{text}");
        for words in ["chosen: none", "dropped: no_router", "to router 1", "DIFFERS", "writing"] {
            assert!(text.contains(words), "{words}: {text}");
        }
    }

    #[test]
    fn the_router_of_a_client_in_a_draining_bucket_is_shown() {
        let considered = |index, name: &str| Some(Considered { index, name: name.into(), ..Considered::default() });
        let said = |client: &str, silent_ms, cell_read| {
            let (router, heir) = (considered(3, "old"), considered(4, "new"));
            let draining =
                Draining { router, heir, client: client.into(), silent_ms, idle_ms: 600_000, cell: 77, cell_read };
            text(&Explanation { draining: Some(draining), ..Explanation::default() })
        };
        let present = said("present", Some(4_194), true);
        assert!(present.contains("router 3 old") && present.contains("router 4 new"), "{present}");
        assert!(
            present.contains("last packet was 4 s ago") && present.contains("after 600 s without packets"),
            "{present}"
        );
        assert!(present.contains("cell 77 of client_seen"), "{present}");
        assert!(said("new", None, true).contains("this client is new"));
        let unknown = said("unknown", None, false);
        assert!(unknown.contains("could not be read") && !unknown.contains("cell 77"), "{unknown}");
    }

    #[test]
    fn a_metalink_shows_promised_and_programmed_rates_and_the_return_path() {
        let metalink = Metalink {
            rate: 15_000_000,
            lease: "short".into(),
            yields: true,
            not_programmed: "table is full".into(),
            ..Metalink::default()
        };
        let rx = Some(DirectionUse { rate: 14_000_000, packets: 7, ..DirectionUse::default() });
        let explained = ExplainedMetalink {
            metalink: Some(metalink),
            rx,
            back: vec![entry("metalink_tx", "", "send_metalink(…)")],
            outcome: "dropped: unknown_metalink".into(),
            planned_outcome: "to endpoint x".into(),
            ..ExplainedMetalink::default()
        };
        let mut answer = Explanation { metalink: Some(explained), ..Explanation::default() };
        let said = text(&answer);
        for words in [
            "15 Mbit/s, short-term",
            "yields to a long-term claim",
            "14 Mbit/s (packets: 7",
            "nothing to it",
            "table is full",
        ] {
            assert!(said.contains(words), "{words}: {said}");
        }
        let (_, back) = said.split_once("return path:").expect("the return path");
        assert!(back.contains("(no entry)") && back.contains("by the plan:   to endpoint x"), "{said}");
        answer.no_proof = "gone".into();
        assert!(text(&answer).contains("return path: to endpoint x"));
    }

    #[test]
    fn a_missing_read_back_is_explained() {
        let answer = Explanation {
            no_proof: "the switch is not connected: gone".into(),
            planned_outcome: "to router 1".into(),
            ..Explanation::default()
        };
        let text = text(&answer);
        assert!(
            text.contains("no entries from the switch: the switch is not connected: gone")
                && text.contains("by the plan"),
            "{text}"
        );
        assert!(!text.contains("READ FROM"), "{text}");
    }
}

//! `dmux gateway`: ownership, draining and removal of gateways.

use std::io::{BufRead, IsTerminal};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use dmux_api::states::AnnouncementState::{Announced, NotConfigured, Withdrawn};
use dmux_api::v1::{
    Announcement, DrainGatewayReply, DrainGatewayRequest, GetRequest, HandOverRequest, RemoveGatewayRequest,
};
use dmux_wire::units::counted;

use crate::api_client::{ApiArgs, ChangeArgs, status_error};
use crate::names::{GatewayRef, NodeRef};
use crate::output::{print_line, print_warning};

/// Interval of queries until the gateway's controller has followed a command.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time for that. A gateway announces its prefixes for some seconds before it withdraws them.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(15);

/// Drain a gateway, assign it to another controller, or remove it.
///
/// `dmux get gateways` lists them.
#[derive(Debug, Args)]
pub struct GatewayArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Assign a gateway to the controller of another node.
    ///
    /// Each gateway id belongs to one node, and controllers of other nodes that have it in their configuration are
    /// refused. A node that replaces a lost one (`dmux controller --join … --replaces NODE`) takes over its gateway
    /// without this command.
    HandOver(HandOverArgs),
    /// Withdraw the gateway's anycast prefixes, so that clients use other gateways, for example before maintenance.
    ///
    /// The upstream routers prefer other gateways at once, and the prefixes are withdrawn after some seconds. Protocol
    /// routers and endpoints keep their registrations. `dmux gateway undrain` ends the drain; a restart does not.
    /// Without a quorum, give this command to the gateway's own controller.
    Drain(DrainArgs),
    /// Announce the gateway's anycast prefixes again.
    Undrain(DrainArgs),
    /// Remove a gateway for good, with its routers' registrations, access links and metalinks. Remove its node first,
    /// with `dmux node remove`.
    #[command(alias = "delete")]
    Remove(RemoveArgs),
}

/// A gateway as an argument, or by the flag of earlier releases.
#[derive(Debug, Args)]
struct GatewayId {
    /// Name or id of the gateway.
    #[arg(value_name = "GATEWAY", required = true)]
    id: Option<GatewayRef>,
    #[arg(long = "gateway", hide = true, conflicts_with = "id")]
    flag: Option<GatewayRef>,
}

impl GatewayId {
    /// Its id, and the word with which the operator has named it.
    async fn get(&self, api: &ApiArgs) -> anyhow::Result<(u32, String)> {
        let gateway = self.id.as_ref().or(self.flag.as_ref()).context("give a gateway")?;
        Ok((gateway.id(api).await?, gateway.to_string()))
    }
}

#[derive(Debug, Args)]
struct RemoveArgs {
    #[command(flatten)]
    gateway: GatewayId,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    api: ApiArgs,
}

#[derive(Debug, Args)]
struct DrainArgs {
    #[command(flatten)]
    gateway: GatewayId,
    #[command(flatten)]
    api: ChangeArgs,
}

#[derive(Debug, Args)]
struct HandOverArgs {
    #[command(flatten)]
    gateway: GatewayId,
    /// Id of the node that gets the gateway: `node` in its controller's configuration file. It need not run yet.
    #[arg(long, value_name = "NODE")]
    to: NodeRef,
    #[command(flatten)]
    api: ChangeArgs,
}

/// Runs `dmux gateway`.
pub(crate) async fn run(args: GatewayArgs) -> anyhow::Result<()> {
    let HandOverArgs { gateway, to, api } = match args.command {
        Command::HandOver(args) => args,
        Command::Drain(args) => return set_draining(args, true).await,
        Command::Undrain(args) => return set_draining(args, false).await,
        Command::Remove(args) => return remove(args).await,
    };
    let (id, gateway) = gateway.get(&api).await?;
    let to = to.node(&api).await?;
    let request = HandOverRequest { gateway: id, to };
    let from = api.connect().await?.hand_over(request).await.map_err(status_error)?.into_inner().from;
    match from == to {
        true => print_line(format_args!("gateway {gateway} already belongs to node {to}")),
        false => print_line(format_args!("gateway {gateway} belongs to node {to}; before, to node {from}")),
    }
}

/// Starts or ends the draining, and waits until the gateway's controller has followed.
async fn set_draining(DrainArgs { gateway, api }: DrainArgs, draining: bool) -> anyhow::Result<()> {
    let (id, gateway) = gateway.get(&api).await?;
    let mut client = api.connect().await?;
    let began = Instant::now();
    let request = DrainGatewayRequest { gateway: id, draining };
    let DrainGatewayReply { changed, unconfirmed, not_stored } =
        client.drain_gateway(request).await.map_err(status_error)?.into_inner();
    if unconfirmed {
        print_warning(
            "the cluster has not confirmed this: it takes effect at this gateway now, and the cluster records it later",
        );
    }
    if not_stored {
        print_warning(
            "the controller cannot store this change, so a restart ends it until the cluster has recorded it; see `dmux status`",
        );
    }
    let mut is_first_answer = true;
    loop {
        let answer = client.get_announcements(GetRequest::default()).await.map_err(status_error)?.into_inner();
        if std::mem::take(&mut is_first_answer) && draining && is_last_announcing(&answer.announcements, id) {
            print_warning(format_args!(
                "no other gateway is known to announce the prefixes, so clients lose their service; \
                 `dmux gateway undrain {gateway}` ends the drain"
            ));
        }
        let own = answer.announcements.iter().find(|announcement| announcement.gateway == id);
        if let Some(text) = own.and_then(|own| outcome(&gateway, own, draining, changed, began.elapsed())) {
            return print_line(text);
        }
        if began.elapsed() >= FOLLOW_TIMEOUT {
            answer.silent.iter().for_each(print_warning);
            let state = own.map_or("its controller does not answer", |own| &own.state);
            bail!(
                "the change is accepted, but gateway {gateway} has not followed within {} s: {state}; \
                 `dmux get announcements` shows when it does; if it is cut off or its disk hangs, run this on its machine",
                FOLLOW_TIMEOUT.as_secs()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether no other gateway serves one of this gateway's prefixes. One without `[announce]` may have a static route.
fn is_last_announcing(all: &[Announcement], gateway: u32) -> bool {
    let serves = |other: &&Announcement| {
        other.gateway != gateway && !other.drained && matches!(other.state(), Announced | NotConfigured)
    };
    let mut own = all.iter().filter(|own| own.gateway == gateway && !own.via.is_empty()).flat_map(|own| &own.prefixes);
    own.any(|prefix| !all.iter().filter(serves).any(|other| other.prefixes.contains(prefix)))
}

/// The result of a command for a gateway with this announcement; `None` while the gateway has not followed.
fn outcome(gateway: &str, own: &Announcement, draining: bool, changed: bool, after: Duration) -> Option<String> {
    let Announcement { detail, drained, .. } = own;
    let prefixes = own.prefixes.join(", ");
    if *drained != draining {
        return None;
    }
    let text = match (draining, own.state()) {
        (true, _) if own.has_one_address => {
            format!("gateway {gateway} is drained: joined machines move to other gateways, if there are any")
        }
        (false, _) if own.has_one_address => format!("gateway {gateway} is not drained: joined machines may use it"),
        (true, NotConfigured) => format!(
            "gateway {gateway} is drained, but its configuration has no [announce]: withdraw {prefixes} at the \
             upstream router"
        ),
        (false, NotConfigured) => format!(
            "gateway {gateway} is not drained, but its configuration has no [announce]: announce {prefixes} at the \
             upstream router"
        ),
        (true, Withdrawn) if changed => {
            format!("gateway {gateway} has withdrawn {prefixes} after {:.1} s", after.as_secs_f64())
        }
        (true, Withdrawn) => format!("gateway {gateway} was drained already: {prefixes} is withdrawn"),
        (false, Announced) if changed => format!("gateway {gateway} announces {prefixes} again"),
        (false, Announced) => format!("gateway {gateway} was not drained: it announces {prefixes}"),
        (false, Withdrawn) => format!("gateway {gateway} is not drained, but does not announce {prefixes}: {detail}"),
        _ => return None,
    };
    Some(text)
}

async fn remove(RemoveArgs { gateway, yes, api }: RemoveArgs) -> anyhow::Result<()> {
    let (id, gateway) = gateway.get(&api).await?;
    let mut client = api.nodes().await?;
    let mut request = RemoveGatewayRequest { gateway: id, with_all: yes };
    let answer = match client.remove_gateway(request).await {
        // This refusal lists what would be removed with the gateway, so it can be confirmed. Others are final.
        Err(status) if status.message().ends_with("which go with it") && std::io::stdin().is_terminal() => {
            print_warning(format_args!("{}. Remove it? [y/N]", status.message()));
            let mut answer = String::new();
            std::io::stdin().lock().read_line(&mut answer)?;
            if !answer.trim().eq_ignore_ascii_case("y") {
                bail!("gateway {gateway} is not removed");
            }
            request.with_all = true;
            client.remove_gateway(request).await
        }
        Err(status) if status.message().ends_with("which go with it") => {
            bail!("{}: confirm with --yes", status.message());
        }
        answer => answer,
    };
    let gone = answer.map_err(status_error)?.into_inner();
    print_line(format_args!(
        "gateway {gateway} is removed, with {}, {} and {}",
        counted(gone.registrations, "registration"),
        counted(gone.access_links, "access link"),
        counted(gone.metalinks, "metalink")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outcome_is_reported_once_the_gateway_has_followed() {
        let own = |state: &str, drained| Announcement {
            gateway: 1,
            prefixes: vec!["198.51.100.0/24".into()],
            state: state.into(),
            detail: "no WAN port has a link".into(),
            drained,
            ..Announcement::default()
        };
        let after = Duration::from_millis(5_120);
        for (state, drained, draining, changed, expected) in [
            ("announced", false, true, true, None),
            ("draining", true, true, true, None),
            ("withdrawn", true, true, true, Some("has withdrawn 198.51.100.0/24 after 5.1 s")),
            ("withdrawn", true, true, false, Some("was drained already")),
            ("not configured", false, true, true, None),
            ("not configured", true, true, true, Some("withdraw 198.51.100.0/24 at the upstream router")),
            ("withdrawn", true, false, true, None),
            ("announced", false, false, true, Some("announces 198.51.100.0/24 again")),
            ("announced", false, false, false, Some("was not drained")),
            ("withdrawn", false, false, true, Some("does not announce 198.51.100.0/24: no WAN port has a link")),
        ] {
            let text = outcome("berlin", &own(state, drained), draining, changed, after);
            assert_eq!(text.is_some(), expected.is_some(), "{state}: {text:?}");
            assert!(text.unwrap_or_default().contains(expected.unwrap_or_default()), "{state}: {expected:?}");
        }
    }
}

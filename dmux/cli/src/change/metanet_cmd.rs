//! `dmux metanet`: metanets and their policies, through the `Access` service.

use std::str::FromStr;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use dmux_api::collect_stream;
use dmux_api::v1::{Metalink, Metanet, MetanetName};
use dmux_controller::internal::PolicyEffect;
use dmux_controller::model::{self, Admission, Destination};
use dmux_wire::units::{counted, parse_yes_or_no};
use dmux_wire::{MacAddr, ParseMacError, ProtocolId, Rate};

use crate::api_client::{ChangeArgs, LINEARIZABLE_READ, status_error};
use crate::change::admit_cmd::{self, AdmitArgs};
use crate::listing::all_metalinks;
use crate::metanet::{MetanetId, shown};
use crate::names;
use crate::output::print_line;

/// Manage metanets: the networks to which endpoints on access LANs lease metalinks.
///
/// `dmux get metanets` lists them.
#[derive(Debug, Args)]
pub struct MetanetArgs {
    #[command(subcommand)]
    command: MetanetCommand,
}

#[derive(Debug, Subcommand)]
enum MetanetCommand {
    /// Create a metanet, or change it. Omitted options keep their values.
    ///
    /// A new metanet needs --name, and --admit-up-to or --by-owner. A stricter policy lowers or removes metalinks at
    /// their next renewal, and the command lists them. Metalinks that the owner or an operator has granted are exempt.
    #[command(aliases = ["put", "set"])]
    Create(CreateArgs),
    #[command(alias = "serve")]
    Admit(AdmitArgs),
    /// Remove a metanet that has no metalinks.
    #[command(alias = "delete")]
    Remove {
        #[command(flatten)]
        metanet: MetanetId,
        #[command(flatten)]
        api: ChangeArgs,
    },
}

#[derive(Debug, Args)]
struct CreateArgs {
    #[command(flatten)]
    metanet: MetanetId,
    /// Display name, at most 64 bytes.
    #[arg(long)]
    name: Option<String>,
    /// Admit endpoints automatically, each up to this rate.
    #[arg(long, value_name = "RATE")]
    admit_up_to: Option<Rate>,
    /// Admit no endpoint automatically: the metanet's owner decides on each request (`dmux metanet admit`).
    #[arg(long, alias = "by-operator", conflicts_with = "admit_up_to")]
    by_owner: bool,
    /// Admit only this endpoint automatically. Repeat for more. Replaces the previous list; `none` removes it.
    #[arg(long, value_name = "MAC|none", conflicts_with = "by_owner")]
    allow: Vec<ListItem>,
    /// Never admit this endpoint automatically. Repeat for more. Replaces the previous list; `none` removes it.
    #[arg(long, value_name = "MAC|none")]
    deny: Vec<ListItem>,
    /// Let the endpoints of a LAN exchange packets directly, best effort, through a shared MLI on the multipoint VLAN
    /// [default: no].
    #[arg(long, value_name = "YES|NO", num_args = 0..=1, require_equals = true, default_missing_value = "yes", value_parser = parse_yes_or_no)]
    multipoint: Option<bool>,
    #[command(flatten)]
    api: ChangeArgs,
}

/// An endpoint, or `none` for an empty list.
#[derive(Debug, Clone, Copy)]
struct ListItem(Option<MacAddr>);

impl FromStr for ListItem {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "none" => Ok(Self(None)),
            mac => mac.parse().map(|mac| Self(Some(mac))).map_err(|error: ParseMacError| error.to_string()),
        }
    }
}

/// The given list, or else the previous one.
fn list_of(given: &[ListItem], before: Vec<String>) -> Vec<String> {
    if given.is_empty() {
        before
    } else {
        given.iter().filter_map(|ListItem(mac)| Some(mac.as_ref()?.to_string())).collect()
    }
}

impl CreateArgs {
    /// Creates the metanet, or changes the given options. Prints the result, and the metalinks that it concerns.
    async fn run(&self) -> anyhow::Result<()> {
        let id = self.metanet.name(&self.api).await?;
        let mut access = self.api.access().await?;
        let mut older = access.clone();
        let known = collect_stream(access.stream_metanets(LINEARIZABLE_READ), older.get_metanets(LINEARIZABLE_READ))
            .await
            .map_err(status_error)?;
        let before = known.metanets.into_iter().find(|known| known.id == Some(id));
        let has_metalinks = before.as_ref().is_some_and(|before| before.metalinks > 0);
        let wanted = self.changed(id, before)?;

        // Read before the change, because a renewal may remove a metalink right after it.
        let mut metalinks = if has_metalinks { all_metalinks(&self.api, 0).await? } else { Vec::new() };
        metalinks.retain(|metalink| metalink.metanet == Some(id));

        access.put_metanet(wanted.clone()).await.map_err(status_error)?;
        print_line(described_metanet(&wanted))?;
        self.print_consequences(wanted, &metalinks).await
    }

    /// The metanet with the given options, and its previous values for the others.
    fn changed(&self, id: MetanetName, before: Option<Metanet>) -> anyhow::Result<Metanet> {
        let has_admission = self.admit_up_to.is_some() || self.by_owner;
        ensure!(
            before.is_some() || self.name.is_some() && has_admission,
            "metanet {} is new, so it needs --name, and --admit-up-to or --by-owner",
            shown(&id)
        );

        let before = before.unwrap_or_default();
        let admit_up_to = if has_admission { self.admit_up_to.map(|rate| rate.0) } else { before.admit_up_to };
        let allows_some = self.allow.iter().any(|ListItem(mac)| mac.is_some());
        ensure!(
            admit_up_to.is_some() || !allows_some,
            "metanet {} admits no endpoint automatically, so --allow needs --admit-up-to",
            shown(&id)
        );

        Ok(Metanet {
            id: Some(id),
            name: self.name.clone().unwrap_or(before.name),
            admit_up_to,
            allow: list_of(&self.allow, before.allow),
            deny: list_of(&self.deny, before.deny),
            multipoint: self.multipoint.unwrap_or(before.multipoint),
            ..Metanet::default()
        })
    }

    /// Lists the metalinks that the policy will change, and those outside the policy that it will not change.
    async fn print_consequences(&self, metanet: Metanet, metalinks: &[Metalink]) -> anyhow::Result<()> {
        if metalinks.is_empty() {
            return Ok(());
        }
        let is_by_owner = metanet.admit_up_to.is_none();
        let policy = policy_of(&metanet)?;
        // The change is made, so the command must not fail for lack of names.
        let gateways = names::gateways(&self.api).await.unwrap_or_default();

        let mut hit = Vec::new();
        let mut exempt = Vec::new();
        for metalink in metalinks {
            let mac = metalink.mac.parse().context("the controller has listed an invalid endpoint")?;
            let id = metalink.id.unwrap_or_default();
            let which = format!("  metalink {} of gateway {}, {mac}", id.mli, gateways.name(id.gateway));
            let rate = Rate(metalink.rate);
            match PolicyEffect::of(&policy, mac, metalink.rate) {
                PolicyEffect::Keeps => {}
                // Where the owner decides, a grant is the rule and no exception.
                _ if !metalink.automatic && is_by_owner && !policy.deny.contains(&mac) => {}
                _ if !metalink.automatic => exempt.push(format!("{which}: {rate}")),
                PolicyEffect::LowersTo(lower) => hit.push(format!("{which}: {rate} → {}", Rate(lower))),
                PolicyEffect::Ends => hit.push(format!("{which}: {rate} → removed")),
            }
        }

        if !hit.is_empty() {
            let count = counted(hit.len(), "metalink");
            print_line(format_args!("this changes {count} at the next renewal:\n{}", hit.join("\n")))?;
        }
        if !exempt.is_empty() {
            let count = counted(exempt.len(), "metalink");
            print_line(format_args!(
                "this does not change {count} that an owner, an operator or an earlier release has granted; use \
                 `dmux metalink adjust` or `remove`:\n{}",
                exempt.join("\n")
            ))?;
        }
        Ok(())
    }
}

/// The policy of a metanet, in the form in which controllers apply it. Its id and name do not matter for that.
fn policy_of(metanet: &Metanet) -> Result<model::Metanet, ParseMacError> {
    let admission = metanet.admit_up_to.map_or(Admission::ByOperator, |up_to| Admission::Automatic { up_to });
    let mut policy = model::Metanet::new(Destination::any(ProtocolId(0)), "", admission);
    policy.allow = metanet.allow.iter().map(|mac| mac.parse()).collect::<Result<_, _>>()?;
    policy.deny = metanet.deny.iter().map(|mac| mac.parse()).collect::<Result<_, _>>()?;
    Ok(policy)
}

/// A metanet with its whole policy, including values that were set before.
fn described_metanet(metanet: &Metanet) -> String {
    let id = metanet.id.as_ref().map_or_else(String::new, shown);
    let mut text = format!("metanet {id} ({})", metanet.name);
    if let Some(rate) = metanet.admit_up_to {
        text += &format!(" admits up to {} an endpoint", Rate(rate));
        for (which, list) in [("only", &metanet.allow), ("never", &metanet.deny)] {
            if !list.is_empty() {
                text += &format!(", {which} {}", list.join(" "));
            }
        }
    } else {
        text += " admits endpoints by its owner's decision";
    }
    text + if metanet.multipoint { ", and connects the endpoints of a LAN directly" } else { "" }
}

/// Runs `dmux metanet`.
pub(crate) async fn metanet(args: MetanetArgs) -> anyhow::Result<()> {
    match args.command {
        MetanetCommand::Create(args) => args.run().await?,
        MetanetCommand::Admit(args) => admit_cmd::run(args).await?,
        MetanetCommand::Remove { metanet, api } => {
            let metanet = metanet.name(&api).await?;
            api.access().await?.delete_metanet(metanet).await.map_err(status_error)?;
            print_line(format_args!("metanet {} is removed", shown(&metanet)))?;
        }
    }
    Ok(())
}

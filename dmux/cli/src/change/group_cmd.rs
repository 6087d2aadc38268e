//! `dmux group`: anycast groups and their policies.

use std::net::SocketAddrV4;

use anyhow::ensure;
use clap::{Args, Subcommand};
use dmux_api::v1::groups_client::GroupsClient;
use dmux_api::v1::{DiscoverRequest, Group, GroupName, GroupPolicy, GroupScope};
use dmux_controller::model::{GroupAddress, GroupPolicy as Defaults, Policy};
use dmux_wire::internal::AnyPrefix;
use dmux_wire::units::{parse_millis, parse_yes_or_no};

use crate::api_client::{ApiArgs, ChangeArgs, Connection, LINEARIZABLE_READ, status_error};
use crate::names::GroupRef;
use crate::names::GroupWithPorts;
use crate::output::print_line;
use crate::output::revealed;
use crate::unserved::ensure_served;

/// Manage anycast groups: addresses that are load-balanced over many servers.
///
/// `dmux get groups` lists them.
#[derive(Debug, Args)]
pub struct GroupArgs {
    #[command(subcommand)]
    command: GroupCommand,
}

#[derive(Debug, Subcommand)]
enum GroupCommand {
    /// Create a group, or change it: omitted options keep their values, and existing flows their members.
    #[command(alias = "put")]
    Create(SetArgs),
    /// Change a group as `create` does, but refuse to create one.
    #[command(hide = true)]
    Set(SetArgs),
    /// Send the new flows of some clients to the members of another group, while it has any.
    Scope {
        /// Name or address of the group that the clients use.
        #[arg(value_name = "GROUP")]
        group: GroupRef,
        /// Prefix of the clients. The longest matching prefix applies.
        #[arg(long, value_name = "PREFIX")]
        clients: AnyPrefix,
        /// Name or address of the group whose members get the flows.
        #[arg(long, value_name = "GROUP", required_unless_present = "remove")]
        to: Option<GroupRef>,
        /// Remove the scope of this prefix.
        #[arg(long, alias = "delete", conflicts_with = "to")]
        remove: bool,
        #[command(flatten)]
        api: ChangeArgs,
    },
    /// Print randomly selected members of a group, so that its servers can find each other.
    Discover {
        /// Name or address of the group.
        #[arg(value_name = "GROUP")]
        group: GroupRef,
        /// Maximum number of members.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
        count: u32,
        /// Members to leave out, separated by commas.
        #[arg(long, value_name = "ADDRESS:PORT", value_delimiter = ',')]
        exclude: Vec<SocketAddrV4>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Remove a group. Connections through it end.
    #[command(alias = "delete")]
    Remove {
        /// Name or address of the group.
        #[arg(value_name = "GROUP")]
        group: GroupRef,
        #[command(flatten)]
        api: ChangeArgs,
    },
}

#[derive(Debug, Args)]
struct SetArgs {
    /// Address of the group to which clients send: an address in the anycast prefix, a port, and tcp or udp, such as
    /// 198.51.100.20:80/tcp. For an existing group, also its name. The port may be a range, as in :5000-5099/udp.
    /// Without an address, as in 80/tcp, gateways of `dmux up` offer the group at their machine's address. A group at
    /// '[2001:db8::20]:80/tcp' has only IPv6 clients.
    #[arg(value_name = "GROUP")]
    group: GroupWithPorts,
    /// Display name, at most 64 bytes. Required for a new group.
    #[arg(long)]
    name: Option<String>,
    /// Address in the IPv6 prefix for all groups at this IPv4 address, or `none`.
    #[arg(long, value_name = "ADDRESS", value_parser = ipv6_or_none)]
    ipv6: Option<String>,
    #[command(flatten)]
    policy: PolicyArgs,
    #[command(flatten)]
    api: ChangeArgs,
}

#[derive(Debug, Args)]
struct PolicyArgs {
    /// Selection of members for new flows: closest (the members at the closest gateway that has any), or weighted (by
    /// weight, the members at all gateways within --margin) [default: closest].
    #[arg(long, value_name = "POLICY")]
    policy: Option<Policy>,
    /// With `weighted`: additional distance to the closest gateway, up to which a gateway's members are used
    /// [default: 10ms].
    #[arg(long = "margin", alias = "margin-ms", value_name = "TIME", value_parser = parse_millis)]
    margin_ms: Option<u32>,
    /// Maximum distance of the members' gateway, such as 50ms; 0 for the client's own gateway only [default: any].
    #[arg(long = "within", alias = "within-ms", value_name = "TIME|any", value_parser = within)]
    within_ms: Option<Within>,
    /// Client affinity: send all flows of a client to the same member while the membership is unchanged [default: yes].
    #[arg(long, value_name = "YES|NO", value_parser = parse_yes_or_no)]
    affinity: Option<bool>,
    /// Number of members, all at one gateway, that get a copy of each packet. Only for udp [default: 1].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4))]
    copies: Option<u32>,
}

/// Maximum distance of members, ms; `None` is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Within(Option<u32>);

fn ipv6_or_none(text: &str) -> Result<String, std::net::AddrParseError> {
    if text == "none" {
        Ok(String::new())
    } else {
        text.trim_matches(['[', ']']).parse().map(|address: std::net::Ipv6Addr| address.to_string())
    }
}

fn within(text: &str) -> Result<Within, String> {
    match text {
        "any" => Ok(Within(None)),
        ms => parse_millis(ms).map(|ms| Within(Some(ms))).map_err(|_| "give a time, such as 50ms, or any".into()),
    }
}

impl PolicyArgs {
    fn change(&self, before: GroupPolicy) -> GroupPolicy {
        GroupPolicy {
            by: self.policy.map_or(before.by, |policy| policy.to_string()),
            margin_ms: self.margin_ms.unwrap_or(before.margin_ms),
            within_ms: self.within_ms.map_or(before.within_ms, |Within(within)| within),
            affinity: self.affinity.unwrap_or(before.affinity),
            copies: self.copies.unwrap_or(before.copies),
        }
    }

    fn is_empty(&self) -> bool {
        let numbers = [self.margin_ms, self.copies].iter().all(Option::is_none);
        numbers && self.policy.is_none() && self.within_ms.is_none() && self.affinity.is_none()
    }
}

fn defaults() -> GroupPolicy {
    let Defaults { by, margin_ms, within_ms, affinity, copies } = Defaults::default();
    GroupPolicy { by: by.to_string(), margin_ms, within_ms, affinity, copies: copies.into() }
}

/// Runs `dmux group`.
pub(crate) async fn group(args: GroupArgs) -> anyhow::Result<()> {
    match args.command {
        GroupCommand::Create(args) => set(args, true).await,
        GroupCommand::Set(args) => set(args, false).await,
        GroupCommand::Scope { group, clients, to, api, .. } => {
            let group = group.address(&api).await?;
            let scope = |to: String| GroupScope { group: group.to_string(), clients: clients.to_string(), to };
            let mut client = api.groups().await?;
            match to {
                Some(to) => {
                    client.put_scope(scope(to.address(&api).await?.to_string())).await.map_err(status_error)?;
                    ensure_served(&api, &revealed(group)).await?;
                    print_line(format_args!(
                        "new flows of clients in {clients} go to the members of {to}, while it has any"
                    ))
                }
                None => {
                    client.delete_scope(scope(String::new())).await.map_err(status_error)?;
                    print_line(format_args!("new flows of clients in {clients} go to the members of {group}"))
                }
            }
        }
        GroupCommand::Discover { group, count, exclude, api } => {
            let exclude = exclude.iter().map(SocketAddrV4::to_string).collect();
            let wanted = DiscoverRequest { group: group.address(&api).await?.to_string(), count, exclude };
            let members = api.groups().await?.discover(wanted).await.map_err(status_error)?.into_inner().members;
            members.iter().try_for_each(print_line)
        }
        GroupCommand::Remove { group, api } => {
            let name = GroupName { address: group.address(&api).await?.to_string() };
            api.groups().await?.delete_group(name).await.map_err(status_error)?;
            print_line(format_args!("group {group} is removed"))
        }
    }
}

/// Changes the given options of a group, or creates it if `creates` allows that.
async fn set(SetArgs { group, name, ipv6, policy, api }: SetArgs, creates: bool) -> anyhow::Result<()> {
    let GroupWithPorts { group, last_port } = group;
    let has_options = name.is_some() || ipv6.is_some() || last_port.is_some() || !policy.is_empty();
    ensure!(has_options || !creates, "a new group needs a name: give --name");
    ensure!(has_options, "nothing to change: give --name, --policy, --margin, --within, --affinity or --copies");
    let group = group.address(&api).await?;
    let mut client = api.groups().await?;
    let before = known(&mut client, group).await?;
    let is_new = before.is_none();
    ensure!(
        !is_new || creates && name.is_some(),
        "there is no group {group}; `dmux group create {group} --name …` creates it"
    );
    let before = before.unwrap_or_default();
    let wanted = Group {
        address: revealed(group),
        ipv6_address: ipv6,
        name: name.unwrap_or(before.name),
        // Without a policy, the controller keeps the group's own or uses the default.
        policy: (!policy.is_empty()).then(|| policy.change(before.policy.unwrap_or_else(defaults))),
        last_port: last_port.map(u32::from),
        ..Group::default()
    };
    client.put_group(wanted).await.map_err(status_error)?;

    if last_port.is_some() || policy.copies.is_some_and(|copies| copies > 1) {
        ensure_served(&api, &revealed(group)).await?;
    }
    if is_new {
        let range = last_port.map(|last| format!(" with the ports up to {last}")).unwrap_or_default();
        print_line(format_args!(
            "group {group} is created{range}; `dmux member --group {group} --server …` adds a member"
        ))
    } else {
        print_line(format_args!("group {group} is changed; `dmux get groups -o wide` shows it"))
    }
}

/// A group of the cluster by its address.
async fn known(client: &mut GroupsClient<Connection>, group: GroupAddress) -> anyhow::Result<Option<Group>> {
    let address = revealed(group);
    let mut groups = client.stream_groups(LINEARIZABLE_READ).await.map_err(status_error)?.into_inner();
    while let Some(part) = groups.message().await.map_err(status_error)? {
        if let Some(known) = part.groups.into_iter().find(|known| known.address == address) {
            return Ok(Some(known));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_options_keep_their_values() {
        let none = PolicyArgs { policy: None, margin_ms: None, within_ms: None, affinity: None, copies: None };
        let before =
            GroupPolicy { by: "weighted".into(), margin_ms: 3, within_ms: Some(50), affinity: false, copies: 1 };
        assert_eq!(none.change(before.clone()), before);
        let wider = PolicyArgs { within_ms: Some(within("any").unwrap()), margin_ms: Some(7), ..none };
        assert_eq!(wider.change(before.clone()), GroupPolicy { within_ms: None, margin_ms: 7, ..before });
        assert!(within("far").unwrap_err().contains("any"));
    }
}

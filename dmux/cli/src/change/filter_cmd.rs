//! `dmux filter`: the allowed and denied clients of groups and protocols.

use clap::{Args, ValueEnum};
use dmux_api::v1::Filter;
use dmux_wire::ProtocolId;
use dmux_wire::internal::AnyPrefix;

use crate::api_client::{ChangeArgs, status_error};
use crate::names::GroupRef;
use crate::output::{print_line, revealed};
use crate::unserved::ensure_served;

/// Allow or deny some clients of a group or a protocol, in all switches.
///
/// The longest matching prefix decides, and a client without a matching filter is allowed. So a list of allowed clients
/// ends with `dmux filter deny 0.0.0.0/0`. `dmux get filters` lists the filters with their counters.
#[derive(Debug, Args)]
pub struct FilterArgs {
    /// The change.
    action: Action,
    /// Prefix of the clients, or the address of one client.
    #[arg(value_name = "PREFIX", value_parser = |text: &str| text.parse().map(|address| AnyPrefix::containing(address, u8::MAX)).or_else(|_| text.parse()))]
    clients: AnyPrefix,
    /// Name or address of the group.
    #[arg(long, required_unless_present = "protocol", conflicts_with = "protocol")]
    group: Option<GroupRef>,
    /// Number of the protocol.
    #[arg(long, value_name = "ID")]
    protocol: Option<ProtocolId>,
    #[command(flatten)]
    api: ChangeArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Action {
    Allow,
    Deny,
    Remove,
}

/// Runs `dmux filter`.
pub(crate) async fn run(FilterArgs { action, clients, group, protocol, api }: FilterArgs) -> anyhow::Result<()> {
    let service = match group {
        Some(group) => revealed(group.address(&api).await?),
        None => protocol.map(|protocol| protocol.to_string()).unwrap_or_default(),
    };
    let (allowed, result) = match action {
        Action::Allow => (Some(true), "are allowed"),
        Action::Deny => (Some(false), "are denied"),
        Action::Remove => (None, "have no filter of their own"),
    };
    let filter = Filter { service: service.clone(), clients: clients.to_string(), allowed, packets: 0 };
    api.filters().await?.set_filter(filter).await.map_err(status_error)?;
    if allowed == Some(false) {
        ensure_served(&api, &service).await?;
    }
    print_line(format_args!("the clients of {service} in {clients} {result}"))
}

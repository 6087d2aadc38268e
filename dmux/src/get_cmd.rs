//! `dmux get`: lists of objects and their state, as a table or as JSON.

use std::net::SocketAddrV4;

use anyhow::ensure;
use clap::{Args, ValueEnum};
use dmux_api::v1::{GetRequest, ListFlowsRequest};
use dmux_controller::model::GroupAddress;

use crate::api_client::ApiArgs;
use crate::listing::{Listing, Resource};
use crate::output::{print_line, print_warning};

/// Output formats of `dmux get`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// A table.
    Table,
    /// A table with more columns.
    Wide,
    /// All fields as JSON, for programs.
    Json,
}

/// List objects and their state: gateways, routers, switches, groups, metalinks and more.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// Kind of objects.
    resource: Resource,
    #[command(flatten)]
    api: ApiArgs,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Output,
    /// Query only the controller that is connected to. Switches, endpoints and metalink counters are then those of its
    /// own gateway.
    #[arg(long)]
    local: bool,
    /// Show only latencies, endpoints, metalinks, leases or access links of this gateway.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u16).range(1..))]
    gateway: Option<u16>,
    /// Show only flows of this group.
    #[arg(long, value_name = "ADDRESS:PORT/PROTOCOL")]
    group: Option<GroupAddress>,
    /// Show only flows to this server.
    #[arg(long, value_name = "ADDRESS:PORT")]
    member: Option<SocketAddrV4>,
}

/// Runs `dmux get`.
pub async fn run(args: GetArgs) -> anyhow::Result<()> {
    let request = GetRequest { local: args.local, gateway: args.gateway.unwrap_or(0).into(), ..GetRequest::default() };
    let listing = if args.resource == Resource::Flows {
        let group = args.group.map(|group| group.to_string()).unwrap_or_default();
        let member = args.member.map(|member| member.to_string()).unwrap_or_default();
        Listing::flows(&args.api, ListFlowsRequest { group, member, local: args.local, limit: 0 }).await?
    } else {
        ensure!(args.group.is_none() && args.member.is_none(), "--group and --member select flows only; omit them");
        Listing::read(&args.api, args.resource, request, None).await?
    };
    listing.warnings.iter().for_each(print_warning);
    print_line(match args.output {
        Output::Json => listing.json()?,
        format => listing.text(format == Output::Wide),
    })
}

//! `dmux prefix`: anycast prefixes that only some gateways announce.

use std::net::SocketAddrV4;

use clap::{Args, Subcommand};
use dmux_api::v1::AnycastPrefix;
use dmux_wire::internal::{AnyPrefix, twin};

use crate::api_client::{ChangeArgs, status_error};
use crate::input::network_address;
use crate::names::GatewayRef;
use crate::output::print_line;

/// Manage the IPv6 prefix, and anycast prefixes that only some gateways announce.
///
/// `dmux get prefixes` lists them.
#[derive(Debug, Args)]
pub struct PrefixArgs {
    #[command(subcommand)]
    command: PrefixCommand,
}

#[derive(Debug, Subcommand)]
enum PrefixCommand {
    /// Create or change a prefix: which gateways announce it.
    #[command(aliases = ["put", "set"])]
    Create {
        /// Prefix, outside of the network's anycast prefix or a part of it. An IPv6 prefix needs no options.
        #[arg(value_name = "PREFIX")]
        prefix: AnyPrefix,
        /// Names or ids of the gateways that announce the prefix, separated by commas.
        #[arg(long, value_name = "GATEWAY", value_delimiter = ',', requires = "registration")]
        gateways: Vec<GatewayRef>,
        /// Address in the prefix at which servers join its groups: the `--registration` of `dmux member`.
        #[arg(long, value_name = "ADDRESS", value_parser = network_address, requires = "gateways")]
        registration: Option<SocketAddrV4>,
        /// Let the other gateways serve the prefix's groups, too, while routes and members move.
        #[arg(long)]
        shared: bool,
        #[command(flatten)]
        api: ChangeArgs,
    },
    /// Remove a prefix. A part of the network's anycast prefix is served by all gateways again.
    #[command(alias = "delete")]
    Remove {
        /// The prefix.
        #[arg(value_name = "PREFIX")]
        prefix: AnyPrefix,
        #[command(flatten)]
        api: ChangeArgs,
    },
}

/// Runs `dmux prefix`.
pub(crate) async fn run(args: PrefixArgs) -> anyhow::Result<()> {
    match args.command {
        PrefixCommand::Create { prefix: AnyPrefix::V6(prefix), registration: None, api, .. } => {
            api.groups()
                .await?
                .put_prefix(AnycastPrefix { prefix: prefix.into(), ..AnycastPrefix::default() })
                .await
                .map_err(status_error)?;
            print_line(format_args!(
                "{prefix} is served by all gateways with IPv6; its service address is {}",
                prefix.nth(twin::SERVICE)
            ))
        }
        PrefixCommand::Create { prefix, gateways, registration, shared, api } => {
            let registration = *registration
                .ok_or_else(|| anyhow::anyhow!("an IPv4 prefix needs --gateways and --registration"))?
                .ip();
            let mut ids = Vec::new();
            for gateway in &gateways {
                ids.push(gateway.id(&api).await?);
            }
            let wanted = AnycastPrefix {
                prefix: prefix.to_string(),
                gateways: ids,
                registration: registration.to_string(),
                shared,
            };
            api.groups().await?.put_prefix(wanted).await.map_err(status_error)?;
            print_line(format_args!(
                "{prefix} is served by {}; servers join its groups with `dmux member --registration {registration}`",
                if shared { "all gateways" } else { "its own gateways only" }
            ))
        }
        PrefixCommand::Remove { prefix, api } => {
            let name = AnycastPrefix { prefix: prefix.to_string(), ..AnycastPrefix::default() };
            api.groups().await?.delete_prefix(name).await.map_err(status_error)?;
            print_line(format_args!("prefix {prefix} is removed"))
        }
    }
}

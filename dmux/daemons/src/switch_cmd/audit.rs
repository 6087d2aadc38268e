//! `dmux switch validate` and `dmux switch sync`: the difference between a gateway's switch and its controller's plan.

use anyhow::bail;
use clap::{Args, Subcommand};
use dmux_api::v1::{Differences, SwitchName};

use dmux_cli::api_client::{ApiArgs, status_error};
use dmux_cli::names::GatewayRef;
use dmux_cli::output::{print_line, print_warning};

#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// Read the entries of a gateway's switch, and list those that differ from its controller's plan. Exits with status
    /// 1 if there are any.
    Validate(AuditArgs),
    /// Correct the entries of a gateway's switch at once. Its controller also does so at every periodic audit.
    Sync(AuditArgs),
}

#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Name or id of the gateway [default: the gateway of the queried controller].
    #[arg(long, value_name = "GATEWAY")]
    gateway: Option<GatewayRef>,
    #[command(flatten)]
    api: ApiArgs,
}

pub(crate) async fn run(command: AuditCommand) -> anyhow::Result<()> {
    let (AuditArgs { gateway, api }, syncs) = match command {
        AuditCommand::Validate(which) => (which, false),
        AuditCommand::Sync(which) => (which, true),
    };
    let name = SwitchName { gateway: GatewayRef::id_or_zero(gateway.as_ref(), &api).await? };
    let mut client = api.connect_for_switch_reads().await?;
    let answer = if syncs { client.sync_switch(name).await } else { client.get_differences(name).await };
    let Differences { differences, left_out, planned } = answer.map_err(status_error)?.into_inner();
    if differences.is_empty() {
        return print_line(format_args!("the switch matches the plan: {planned} entries"));
    }
    differences
        .iter()
        .try_for_each(|difference| print_line(format_args!("{:<10} {}", difference.how, difference.what)))?;
    if left_out > 0 {
        print_warning(format_args!("and {left_out} more"));
    }
    bail!("the switch differs from the plan")
}

//! `dmux multicast-router`: a multicast router.

use std::net::Ipv4Addr;

use anyhow::{bail, ensure};
use clap::{Args, Subcommand};
use dmux_frm::router::{Config, MAX_NEIGHBOURS, Router, Status};
use dmux_overlay::daemon::Router as _;
use dmux_wire::Rate;

use crate::router_cmd::{BuiltInRouter, RegistrationArgs, neighbour_rows};
use crate::status_rows::{self, Rows, counts};
use dmux_cli::api_client::Format;

/// The name of this command's status sockets.
const KIND: &str = "frm";

/// Run a multicast router, for hosts with `dmux client --multicast` (docs/guide/multicast.md).
///
/// It registers for protocol 256 (multicast), as `dmux router` does, and exchanges routes and packets with other
/// multicast routers at UDP port 51702.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct FrmArgs {
    #[command(subcommand)]
    command: Option<FrmCommand>,
    /// `None` with a subcommand.
    #[command(flatten)]
    router: Option<RegistrationArgs>,
    /// Address of a neighbouring router; no others are accepted. Repeat for more. Without it, the router selects its
    /// neighbours among the registered ones.
    #[arg(long = "neighbour", alias = "neighbor", value_name = "ADDRESS")]
    neighbours: Vec<Ipv4Addr>,
    /// Maximum rate at which a host may send.
    #[arg(long, value_name = "RATE", default_value = "50M")]
    host_rate: Rate,
}

#[derive(Debug, Subcommand)]
enum FrmCommand {
    /// Show the hosts, neighbours and drops of running multicast routers. `dmux router status` shows their registrations.
    Status {
        /// Output format.
        #[arg(short, long, value_enum, default_value = "table")]
        output: Format,
    },
}

/// Runs `dmux multicast-router` until SIGTERM or SIGINT, or its subcommand.
pub(crate) async fn run(args: FrmArgs) -> anyhow::Result<()> {
    let FrmArgs { command, router, neighbours, host_rate } = args;
    let router = match (command, router) {
        (Some(FrmCommand::Status { output }), _) => return status_rows::show_all(KIND, output, rows).await,
        (None, Some(router)) => router,
        (None, None) => bail!("see `dmux multicast-router --help`"),
    };
    let address = router.address;
    ensure!(!neighbours.contains(&address), "--neighbour {address}: this is the router's own address");
    ensure!(neighbours.len() <= MAX_NEIGHBOURS, "--neighbour: give at most {MAX_NEIGHBOURS}");
    ensure!(host_rate.0 > 0, "--host-rate: must be more than 0 bit/s");
    let router = BuiltInRouter::new::<Router>(router)?;
    let config = Config { address, key: router.key(), neighbours, host_rate: host_rate.0 };
    router.run(KIND, Router::new(config, rand::random())).await
}

fn rows(status: &Status) -> Rows {
    let mut rows = vec![
        ("router", status.address.to_string()),
        ("hosts", status.hosts.to_string()),
        ("groups", format!("{} with members here", status.groups)),
        ("domains", format!("{} with a route", status.domains)),
    ];
    rows.extend(neighbour_rows("neighbour", &status.neighbours, Router::PORT));
    rows.push(("packets", format!("{} from hosts, {} to hosts", status.from_hosts, status.to_hosts)));
    rows.extend(counts("dropped", &status.dropped));
    rows
}

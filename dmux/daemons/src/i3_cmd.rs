//! `dmux i3`: servers of i3, and connections to hosts by their names.

mod connections;
mod host;
mod names;

use anyhow::{bail, ensure};
use clap::{Args, Subcommand};
use dmux_i3::server::{Server, Status};
use dmux_overlay::daemon::Router;
use dmux_wire::Rate;

use crate::router_cmd::{BuiltInRouter, RegistrationArgs, neighbour_rows};
use crate::status_rows::{self, Rows, counts};
use connections::{ConnectArgs, ListenArgs};
use dmux_cli::api_client::Format;
use dmux_cli::output::print_line;
use names::Folder;

/// The name of the servers' status sockets.
const KIND: &str = "i3";

/// Reach a machine by its name, behind any NAT and wherever it moves (docs/guide/i3.md). Needs no root.
#[derive(Debug, Args)]
pub struct I3Args {
    #[command(subcommand)]
    command: I3Command,
}

#[derive(Debug, Subcommand)]
enum I3Command {
    Listen(ListenArgs),
    Connect(ConnectArgs),
    /// Print this host's name. Its key is created if it is missing.
    Name {
        #[command(flatten)]
        network: host::ServiceArg,
        #[command(flatten)]
        folder: Folder,
    },
    /// Save another host's name under a nickname, or list the nicknames.
    Save {
        /// The nickname.
        #[arg(requires = "name")]
        nickname: Option<String>,
        #[command(flatten)]
        network: host::ServiceArg,
        /// The other host's name, or a ticket with it.
        name: Option<String>,
        #[command(flatten)]
        folder: Folder,
    },
    /// Run a server: it registers for protocol 257 (i3), and shares the triggers with the other servers at UDP port
    /// 51703.
    Server {
        #[command(flatten)]
        router: RegistrationArgs,
        /// Maximum rate at which a host may send.
        #[arg(long, value_name = "RATE", default_value = "1G")]
        host_rate: Rate,
    },
    /// Show the servers, listeners and connections on this machine. `dmux router status` shows the servers' registrations.
    Status {
        /// Output format.
        #[arg(short, long, value_enum, default_value = "table")]
        output: Format,
    },
}

impl I3Args {
    pub fn is_daemon(&self) -> bool {
        matches!(self.command, I3Command::Server { .. })
    }
}

pub(crate) async fn run(args: I3Args) -> anyhow::Result<()> {
    match args.command {
        I3Command::Listen(args) => connections::listen(args).await,
        I3Command::Connect(args) => connections::connect(args).await,
        I3Command::Name { network, folder } => {
            print_line(names::Contact::of(names::of(&folder.key()?), network.service))
        }
        I3Command::Save { nickname: Some(nickname), name: Some(name), network, folder } => {
            folder.save(&nickname, &name, network.service)
        }
        I3Command::Save { folder, .. } => match &folder.nicknames()?[..] {
            [] => bail!("no nickname is saved: `dmux i3 save NICKNAME NAME` saves one"),
            all => all.iter().try_for_each(|(nickname, name)| print_line(format_args!("{name}  {nickname}"))),
        },
        I3Command::Server { router, host_rate } => {
            ensure!(host_rate.0 > 0, "--host-rate: must be more than 0 bit/s");
            let address = router.address;
            let router = BuiltInRouter::new::<Server>(router)?;
            let server = Server::new(address, router.key(), host_rate.0, rand::random());
            router.run(KIND, server).await
        }
        I3Command::Status { output } => status_rows::show_kinds(&[KIND, host::KIND], output, rows).await,
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
#[serde(untagged)]
enum Daemon {
    Server(Status),
    Host(Box<host::Status>),
}

fn rows(daemon: &Daemon) -> Rows {
    let status = match daemon {
        Daemon::Server(status) => status,
        Daemon::Host(host) => return host.rows(),
    };
    let mut rows = vec![
        ("server", status.address.to_string()),
        ("hosts", status.hosts.to_string()),
        ("triggers", format!("{}, with the copies for other servers", status.triggers)),
    ];
    rows.extend(neighbour_rows("other", &status.servers, Server::PORT));
    rows.push(("packets", format!("{} from hosts, {} to hosts", status.from_hosts, status.to_hosts)));
    rows.extend(counts("dropped", &status.dropped));
    rows
}

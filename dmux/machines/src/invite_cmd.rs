//! `dmux invite`: tokens with which machines join.

use anyhow::{anyhow, ensure};
use clap::{Args, Subcommand};
use dmux_api::v1::{Group, InvitationId, InviteMachineRequest};
use dmux_controller::certificates::Role;
use dmux_controller::machines::{Grant, TOKEN_PREFIX};
use dmux_controller::peering::Token;
use dmux_wire::units::{counted, date};
use dmux_wire::{GatewayId, MacAddr, ProtocolId, ProviderId};

use dmux_cli::api_client::{ApiArgs, ChangeArgs, status_error};
use dmux_cli::change::peer_cmd::millis;
use dmux_cli::names::{self, GroupWithPorts};
use dmux_cli::output::revealed;
use dmux_cli::output::{print_line, print_warning};
use dmux_cli::pasted_token;

/// The provider of routers unless another is given.
pub(crate) const PROVIDER: ProviderId = ProviderId(2);

/// Print a token with which a machine joins, by `dmux join`. It is a secret until it is used.
///
/// `dmux get invitations` lists the open invitations, and `dmux get machines` the machines.
#[derive(Debug, Args)]
pub struct InviteArgs {
    #[command(subcommand)]
    command: InviteCommand,
    /// Time after which the token expires, at most 30 days.
    #[arg(long, global = true, value_name = "TIME", default_value = "24h", value_parser = millis)]
    valid_for: u32,
    /// Number of machines that can use the token.
    #[arg(long, global = true, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    #[command(flatten)]
    api: ChangeArgs,
}

#[derive(Debug, Subcommand)]
enum InviteCommand {
    /// Another gateway, with a controller. Its owner can change everything.
    #[command(alias = "site")]
    Gateway,
    /// A protocol router.
    Router {
        /// Number of its protocol. Repeat for more.
        #[arg(long = "protocol", value_name = "ID", default_value = "41")]
        protocols: Vec<ProtocolId>,
        /// Number of its provider.
        #[arg(long, value_name = "ID", default_value_t = PROVIDER)]
        provider: ProviderId,
    },
    /// A server of anycast groups.
    Member {
        /// Name or address of a group, or only its port, as in 80/tcp. A missing group is created. Repeat for more.
        #[arg(long = "group", value_name = "GROUP", required = true)]
        groups: Vec<GroupWithPorts>,
    },
    /// A client, which gets IPv6 and may use all other protocols.
    Client,
    /// An endpoint of an access LAN that requires certificates.
    Endpoint {
        /// MAC address of the endpoint.
        #[arg(long)]
        mac: MacAddr,
    },
    /// An operator, who uses the API from another machine.
    Operator {
        /// Permissions: read, operate or admin.
        #[arg(long, default_value = "read")]
        role: Role,
    },
    /// Withdraw an invitation. Machines that have used it stay.
    Withdraw {
        /// Its id in `dmux get invitations`.
        id: String,
    },
}

pub(crate) fn parse_token(text: &str) -> anyhow::Result<Token> {
    let text = pasted_token::extract(TOKEN_PREFIX, text)?;
    Token::parse_after(TOKEN_PREFIX, "dmux invite", &text).map_err(|refusal| anyhow!(refusal.text))
}

async fn member(api: &ApiArgs, GroupWithPorts { group, last_port }: GroupWithPorts) -> anyhow::Result<Grant> {
    let group = group.address(api).await?;
    let address = revealed(group);
    let groups = names::groups(api).await?;
    if let Some(known) = groups.iter().find(|known| known.address == address) {
        let present = known.last_port.unwrap_or(0).max(group.address.port().into());
        ensure!(
            last_port.is_none_or(|wanted| u32::from(wanted) == present),
            "--group: the group {group} exists, and its last port is {present}; omit the range, or change it with \
             `dmux group set`"
        );
    } else {
        let name = format!("{:?}-{}", group.transport, group.address.port()).to_lowercase();
        let new = Group { address, name: name.clone(), last_port: last_port.map(u32::from), ..Group::default() };
        api.groups().await?.put_group(new).await.map_err(status_error)?;
        print_warning(format_args!("group {name} ({group}) is created"));
    }
    Ok(Grant::Member { group })
}

/// Runs `dmux invite`.
pub(crate) async fn run(InviteArgs { command, valid_for, uses, api }: InviteArgs) -> anyhow::Result<()> {
    let grants = match command {
        InviteCommand::Gateway => vec![Grant::Site { gateway: GatewayId(0) }],
        InviteCommand::Router { protocols, provider } => {
            protocols.into_iter().map(|protocol| Grant::Router { protocol, provider }).collect()
        }
        InviteCommand::Member { groups } => {
            // One after the other, because each group leaves fewer ports for the next.
            let mut grants = Vec::new();
            for group in groups {
                grants.push(member(&api, group).await?);
            }
            grants
        }
        InviteCommand::Client => vec![Grant::Client],
        InviteCommand::Endpoint { mac } => vec![Grant::Endpoint { mac }],
        InviteCommand::Operator { role } => vec![Grant::Operator { role: role.to_string() }],
        InviteCommand::Withdraw { id } => {
            api.machines().await?.withdraw_invitation(InvitationId { id: id.clone() }).await.map_err(status_error)?;
            return print_line(format_args!("invitation {id} is withdrawn"));
        }
    };

    let request = InviteMachineRequest {
        grants: grants.iter().map(Grant::to_string).collect(),
        valid_for_ms: valid_for.max(1),
        uses,
    };
    let invitation = api.machines().await?.invite_machine(request).await.map_err(status_error)?.into_inner();
    print_line(invitation.token)?;
    print_warning(format_args!(
        "invitation {}: run `dmux join` with this token on {}, until {}",
        invitation.id,
        counted(uses, "machine"),
        date(invitation.expires_at_ms)
    ));
    Ok(())
}

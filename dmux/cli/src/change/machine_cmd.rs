//! `dmux machine`: the removal of machines that have joined, and of their groups.

use clap::{Args, Subcommand};
use dmux_api::v1::{Machine, MachineList, RemoveMachineRequest, WithdrawGroupRequest};
use dmux_controller::certificates::Role;
use dmux_controller::machines::Grant;
use dmux_wire::units::counted;

use crate::api_client::{ChangeArgs, status_error};
use crate::machine_names::{self, Found};
use crate::names::{GroupWithPorts, shown_grants};
use crate::output::{print_line, print_warning};

const EXAMPLES: &str = "\
Examples:
  dmux machine remove laptop                   a lost laptop
  dmux machine withdraw server --group 80/tcp  take one port away from a server";

const WITHDRAW_EXAMPLES: &str = "\
Examples:
  dmux machine withdraw server --group 80/tcp            take port 80 away from a server
  dmux machine withdraw server --group tcp-80 --dry-run  check that, with the group's name";

const REMOVE_EXAMPLES: &str = "\
Examples:
  dmux machine remove laptop          a lost laptop
  dmux machine remove laptop+3        one of several machines that have joined as laptop
  dmux machine remove oslo --dry-run  check that a gateway can be removed";

/// Remove a machine that has joined the network, or take a group away from it.
///
/// `dmux get machines` lists the machines.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct MachineArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Remove a machine for good: its key, tunnels and grants, and the tokens that it has made or joined with.
    ///
    /// A gateway also loses its CAs, its Raft node and its access links, and all open tokens of the network become
    /// invalid, because a gateway may know any of them. Give the command to a gateway that stays. If the command is
    /// interrupted, repeat it.
    ///
    /// A removal cannot be undone. To shut a machine out for a while, use `dmux revoke --machine`.
    #[command(alias = "delete", after_help = REMOVE_EXAMPLES)]
    Remove {
        /// Name of the machine in `dmux get machines`, or the fingerprint of its key.
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        api: ChangeArgs,
    },
    /// Take one anycast group away from a server. Its other groups and grants stay.
    ///
    /// The gateways end the server's membership and its connections in that group at once. The tokens by which the server
    /// could get the group back become invalid. To give the group back, join with a new token of `dmux invite member`.
    ///
    /// A machine's last grant cannot be withdrawn; use `dmux machine remove`.
    #[command(after_help = WITHDRAW_EXAMPLES)]
    Withdraw {
        /// Name of the machine in `dmux get machines`, or the fingerprint of its key.
        #[arg(value_name = "NAME")]
        name: String,
        /// Name or address of the group, or only its port, as in 80/tcp.
        #[arg(long, value_name = "GROUP")]
        group: GroupWithPorts,
        #[command(flatten)]
        api: ChangeArgs,
    },
}

/// Runs `dmux machine`.
pub(crate) async fn run(args: MachineArgs) -> anyhow::Result<()> {
    match args.command {
        Command::Remove { name, api } => remove(&name, &api).await,
        Command::Withdraw { name, group, api } => withdraw(&name, &group, &api).await,
    }
}

async fn withdraw(name: &str, group: &GroupWithPorts, api: &ChangeArgs) -> anyhow::Result<()> {
    let list = machine_names::current_list(api).await?;
    // The cluster refuses a removed machine, and names the cause.
    let (Found::Listed(machine) | Found::Removed(machine)) = machine_names::find(&list, name)?;
    // A grant names a range of ports by its first port.
    let group = group.group.address(api).await?;

    let request = WithdrawGroupRequest { fingerprint: machine.fingerprint.clone(), group: group.to_string() };
    let reply = api.machines_patiently().await?.withdraw_group(request).await.map_err(status_error)?.into_inner();

    let lost = Grant::Member { group };
    let kept = machine.grants.iter().filter(|text| text.parse::<Grant>().as_ref() != Ok(&lost));
    let kept = shown_grants(&kept.cloned().collect::<Vec<_>>().join(", "));
    if reply.withdrawn {
        print_line(format_args!("group {group} is withdrawn from machine {}, which stays {kept}", machine.name))?;
    } else {
        print_line(format_args!("machine {} has no grant for group {group}, and stays {kept}", machine.name))?;
    }
    print_withdrawn(&reply.invitations)?;
    if reply.withdrawn && can_invite(machine) {
        print_warning(format_args!("{} can make tokens, so its owner can give it the group again", machine.name));
    }
    reply.silent.iter().for_each(print_warning);
    Ok(())
}

async fn remove(name: &str, api: &ChangeArgs) -> anyhow::Result<()> {
    let list = machine_names::current_list(api).await?;
    let machine = match machine_names::find(&list, name)? {
        Found::Listed(machine) => machine,
        Found::Removed(_) => return print_line(format_args!("machine {name} is removed already")),
    };

    let request = RemoveMachineRequest { fingerprint: machine.fingerprint.clone() };
    let reply = api.machines_patiently().await?.remove_machine(request).await.map_err(status_error)?.into_inner();

    print_line(format_args!(
        "machine {} ({}) is removed, with {} and {}",
        machine.name,
        shown_grants(&machine.grants.join(", ")),
        counted(reply.registrations, "registration"),
        counted(reply.metalinks, "metalink")
    ))?;
    if reply.gateway != 0 {
        print_line(format_args!("gateway {} and its CAs are removed", reply.gateway))?;
    }
    if reply.node != 0 {
        print_line(format_args!("node {} is removed from the cluster", reply.node))?;
    }
    print_withdrawn(&reply.invitations)?;
    warn_of_ways_back(&list, machine, &reply.invitations);
    reply.silent.iter().for_each(print_warning);
    Ok(())
}

/// Names the invitations that have ended with a key.
pub(super) fn print_withdrawn(invitations: &[String]) -> anyhow::Result<()> {
    if invitations.is_empty() {
        return Ok(());
    }
    print_line(format_args!("invitations withdrawn, because it may have their tokens: {}", invitations.join(", ")))
}

/// Names what the holder of a machine may still use, and what only an operator can judge. `before` is the list from
/// before the machine was shut out.
pub(super) fn warn_of_ways_back(before: &MachineList, machine: &Machine, withdrawn: &[String]) {
    // A cluster with a controller of 0.1.1 records no makers, and ends no invitations.
    let mut untraced = Vec::new();
    for invitation in &before.invitations {
        if invitation.made_by.is_empty() && !withdrawn.contains(&invitation.id) {
            untraced.push(format!("{} ({})", invitation.id, shown_grants(&invitation.grants.join(", "))));
        }
    }
    if !untraced.is_empty() {
        print_warning(format_args!(
            "these invitations stay open, and their makers are unknown: {}. If {} may have a token, withdraw it with \
             `dmux invite withdraw ID`",
            untraced.join(", "),
            machine.name
        ));
    }

    if can_invite(machine) {
        print_warning(format_args!(
            "machines that {} has invited stay. If it was stolen, look for strangers in `dmux get machines` and \
             `dmux get nodes`",
            machine.name
        ));
    }
}

fn can_invite(machine: &Machine) -> bool {
    let admin = Grant::Operator { role: Role::Admin.to_string() };
    let mut grants = machine.grants.iter().filter_map(|text| text.parse::<Grant>().ok());
    grants.any(|grant| grant.gateway().is_some() || grant == admin)
}

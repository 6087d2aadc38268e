//! `dmux machine`: the removal of machines that have joined.

use clap::{Args, Subcommand};
use dmux_api::v1::{Machine, MachineList, RemoveMachineRequest};
use dmux_controller::certificates::Role;
use dmux_controller::machines::Grant;
use dmux_wire::units::counted;

use crate::api_client::{ChangeArgs, status_error};
use crate::machine_names::{self, Found};
use crate::output::{print_line, print_warning};

const EXAMPLES: &str = "\
Examples:
  dmux machine remove laptop          a lost laptop
  dmux machine remove laptop+3        one of several machines that have joined as laptop
  dmux machine remove oslo --dry-run  check that a gateway can be removed";

/// Remove a machine that has joined the network.
///
/// `dmux get machines` lists them.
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
    /// A gateway also loses its CAs, its Raft node and its access links, and all open tokens of the network end, because
    /// a gateway may know any of them. Give the command to a gateway that stays. If the command is interrupted, repeat it.
    ///
    /// A removal cannot be undone. To shut a machine out for a while, use `dmux revoke --machine`.
    #[command(alias = "delete", after_help = EXAMPLES)]
    Remove {
        /// Name of the machine in `dmux get machines`, or the fingerprint of its key.
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        api: ChangeArgs,
    },
}

/// Runs `dmux machine`.
pub(crate) async fn run(args: MachineArgs) -> anyhow::Result<()> {
    let Command::Remove { name, api } = args.command;
    let list = machine_names::current_list(&api).await?;
    let machine = match machine_names::find(&list, &name)? {
        Found::Listed(machine) => machine,
        Found::Removed(_) => return print_line(format_args!("machine {name} is removed already")),
    };

    let request = RemoveMachineRequest { fingerprint: machine.fingerprint.clone() };
    let reply = api.machines_patiently().await?.remove_machine(request).await.map_err(status_error)?.into_inner();

    print_line(format_args!(
        "machine {} ({}) is removed, with {} and {}",
        machine.name,
        machine.grants.join(", "),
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
            untraced.push(format!("{} ({})", invitation.id, invitation.grants.join(", ")));
        }
    }
    if !untraced.is_empty() {
        print_warning(format_args!(
            "these invitations stay open, and their makers are unknown: {}. If {} may have a token, end it with \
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

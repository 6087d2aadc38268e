//! The commands that make a cluster match the files of `dmux apply`, in the order in which they can be applied. Pure.
//!
//! The commands form steps. Each step is computed by `differences.rs` from a copy of the state, and is then applied to
//! that copy. So the next step sees its effects, and a file with any fault is refused before the cluster has changed.
//!
//! The order matters because switches follow each command at once. To prune is to remove what the files omit. A group
//! is a load-balanced address in an anycast prefix; its parts are filters of clients, scopes (which send some clients
//! to another group), and the settings of its servers. A drained gateway or router gets no new clients.

use dmux_wire::internal::AnyPrefix;

use super::differences::Differences;
use super::error::{Fault, SettingsError};
use super::place::Placed;
use super::wanted::Wanted;
use crate::api::audit::describe;
use crate::internal::Ipv6View;
use crate::internal::model::{Command, Ipv4Prefix, Level, MAX_PREFIXES, Model, RegistrationKey};

/// Maximum number of changes that an answer describes.
const MAX_DESCRIBED: usize = 10_000;
/// Maximum number of warnings about routers.
const MAX_WARNINGS: usize = 100;
const ALL_DRAINED: &str =
    "this drains all gateways, so clients lose their service; `dmux gateway undrain` ends a drain";

/// What one call of `dmux apply` does.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The commands of a step are independent, and may need those of earlier steps.
    pub steps: Vec<Vec<Command>>,
    pub descriptions: Vec<String>,
    pub warnings: Vec<String>,
    /// The caller has to check that no router or member is in these prefixes.
    pub new_prefixes: Vec<NewPrefix>,
    /// The files have entries of users' tables, or some are removed.
    pub concerns_entries: bool,
}

/// An anycast prefix that the cluster does not have yet.
#[derive(Debug)]
pub(super) struct NewPrefix {
    pub prefix: Ipv4Prefix,
    /// The file and line that ask for it.
    pub line: String,
}

impl Changes {
    /// The changes that lead from `model` to `wanted`. `prune` removes what the files omit. `at` is the time of the
    /// commands.
    pub fn between(model: Model, wanted: &Wanted<'_>, prune: bool, at: u64) -> Result<Self, SettingsError> {
        let new_prefixes = new_prefixes(&model, wanted);
        let warnings = unregistered_routers(&model, wanted);
        let mut trial = Trial { model, changes: Self { new_prefixes, warnings, ..Self::default() } };
        let differences = Differences { wanted, prune, at };

        // Removals come first, because they make room. Groups need their prefixes, and scopes their groups.
        if prune {
            trial.try_step(differences.removed_objects(&trial.model))?;
        }
        trial.change_prefixes_and_protocols(&differences)?;
        trial.change_objects(&differences)?;
        trial.change_parts_of_groups(&differences)?;
        trial.try_step(differences.peers(&trial.model))?;
        trial.change_entries(&differences)?;
        trial.change_drains(&differences)?;

        // A group with only an IPv6 address is stored under a hidden IPv4 address, which users must not see. For a new
        // group, the IPv6 address to show instead is known only now.
        for description in &mut trial.changes.descriptions {
            *description = Ipv6View(&trial.model).revealed(&description);
        }
        Ok(trial.changes)
    }

    /// The number of commands.
    pub fn total(&self) -> usize {
        self.steps.iter().map(Vec::len).sum()
    }
}

/// The copy of the state after the changes so far.
struct Trial {
    model: Model,
    changes: Changes,
}

impl Trial {
    fn change_prefixes_and_protocols(&mut self, differences: &Differences<'_, '_>) -> Result<(), SettingsError> {
        // An IPv6 address has to lie in the IPv6 prefix, so old addresses go before that prefix changes.
        self.try_step(differences.removed_ipv6_addresses(&self.model))?;
        self.try_step(differences.ipv6_prefix(&self.model))?;
        self.try_step(differences.protocols(&self.model)?)?;
        self.try_step(differences.prefixes(&self.model))?;
        if differences.prune {
            self.try_step(differences.removed_prefixes(&self.model))?;
        }
        Ok(())
    }

    /// Groups with their port ranges, the gateways' LANs (access links), and the networks that hosts on those attach to
    /// (metanets).
    fn change_objects(&mut self, differences: &Differences<'_, '_>) -> Result<(), SettingsError> {
        for (group, (place, _)) in &differences.wanted.groups {
            self.model.check_new_group(*group).map_err(|why| place.error(Fault::other(why)))?;
        }

        // Ranges shrink before new groups take their ports.
        self.try_step(differences.shrinking_port_ranges(&self.model))?;
        self.try_step(differences.objects(&self.model))?;
        self.try_step(differences.port_ranges(&self.model))
    }

    fn change_parts_of_groups(&mut self, differences: &Differences<'_, '_>) -> Result<(), SettingsError> {
        // Filters that allow come first and removals last, so that no client that the files allow is denied meanwhile.
        for is_allowed in [true, false] {
            self.try_step(differences.filters(&self.model, is_allowed))?;
        }
        self.try_step(differences.removed_filters(&self.model))?;

        self.try_step(differences.ipv6_addresses(&self.model))?;
        let mut commands = differences.scopes(&self.model);
        commands.extend(differences.members(&self.model));
        self.try_step(commands)
    }

    /// The entries of the tables that users have added to the P4 program.
    fn change_entries(&mut self, differences: &Differences<'_, '_>) -> Result<(), SettingsError> {
        let entries = &differences.wanted.entries;
        let steps = entries.steps(&self.model, differences.prune);
        self.changes.concerns_entries = !entries.is_empty() || steps.iter().any(|step| !step.is_empty());
        for step in steps {
            self.try_step(step)?;
        }
        Ok(())
    }

    fn change_drains(&mut self, differences: &Differences<'_, '_>) -> Result<(), SettingsError> {
        let were_all_drained = are_all_gateways_drained(&self.model);

        // Gateways that return come before those that are drained, so that clients always have one.
        for draining in [false, true] {
            self.try_step(differences.drains(&self.model, draining))?;
        }

        if !were_all_drained && are_all_gateways_drained(&self.model) {
            self.changes.warnings.push(ALL_DRAINED.to_owned());
        }
        Ok(())
    }

    /// Applies the commands to the copy, and records them as one step.
    fn try_step(&mut self, commands: Vec<Placed<'_>>) -> Result<(), SettingsError> {
        for (place, command) in &commands {
            if self.changes.descriptions.len() < MAX_DESCRIBED {
                self.changes.descriptions.push(describe(&self.model, command));
            }
            if let Err(fault) = self.apply(command) {
                return Err(match place {
                    Some(place) => place.error(fault),
                    // No line of the files asks for a removal.
                    None => SettingsError::Removal { description: describe(&self.model, command), fault },
                });
            }
        }

        self.changes.steps.push(commands.into_iter().map(|(_, command)| command).collect());
        Ok(())
    }

    fn apply(&mut self, command: &Command) -> Result<(), Fault> {
        if self.model.level() < needed_format(command) {
            return Err(Fault::FormatTooOld);
        }
        // The command takes the next index of the log, as it would in the cluster.
        match self.model.apply_command(self.model.applied() + 1, command).refusal() {
            Some(refusal) => Err(Fault::other(refusal)),
            None => Ok(()),
        }
    }
}

/// The format version from which all controllers of a cluster know a command.
fn needed_format(command: &Command) -> Level {
    match command {
        Command::DrainGateway { .. } | Command::DrainMember { .. } | Command::SetMemberWeight { .. } => Level::V20,
        Command::SetIpv6Prefix { .. }
        | Command::SetIpv6Scope { .. }
        | Command::SetFilter { clients: AnyPrefix::V6(_), .. } => Level::V24,
        Command::SetFilter { .. } | Command::SetLastPort { .. } => Level::V23,
        Command::PutUserEntry { .. } => Level::V29,
        _ => Level::FIRST,
    }
}

fn new_prefixes(model: &Model, wanted: &Wanted<'_>) -> Vec<NewPrefix> {
    let mut new = Vec::new();
    // The cluster refuses prefixes beyond its maximum anyway, so those need no check.
    for (&prefix, (place, _)) in wanted.prefixes.iter().take(MAX_PREFIXES) {
        if model.anycast_prefixes().all(|known| known.prefix != prefix) {
            new.push(NewPrefix { prefix, line: place.line() });
        }
    }
    new
}

/// A warning for each router that the files drain, but that is not registered.
fn unregistered_routers(model: &Model, wanted: &Wanted<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (key, (place, is_drained)) in &wanted.routers {
        if warnings.len() == MAX_WARNINGS {
            break;
        }
        if *is_drained && model.registration(key).is_none() {
            let RegistrationKey { protocol, router } = key;
            let line = place.line();
            warnings.push(format!(
                "{line}: router {router} of protocol {protocol} is not registered, so it is not drained"
            ));
        }
    }
    warnings
}

fn are_all_gateways_drained(model: &Model) -> bool {
    model.gateways().all(|gateway| model.is_gateway_drained(gateway.id))
}

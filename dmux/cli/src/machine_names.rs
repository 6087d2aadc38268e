//! The lookup of a joined machine, for `dmux machine remove` and `dmux revoke --machine`.
//!
//! A machine that asks for a name in use is listed as `NAME+NUMBER`, and its owner may never notice. So `laptop` can mean
//! `laptop` or `laptop+3`, and is refused while the second exists. The first is then `laptop+2`, by its own number.

use std::net::Ipv4Addr;

use dmux_api::v1::{GetRequest, Machine, MachineList};
use dmux_wire::internal::INNER_PREFIX;
use thiserror::Error;

use crate::api_client::{ApiArgs, status_error};
use crate::names::shown_grants;

/// The reason why a name selects no machine.
#[derive(Debug, PartialEq, Eq, Error)]
pub(crate) enum NameError {
    #[error("there is no such machine; `dmux get machines` lists all")]
    Unknown,
    #[error("several machines have joined as {given:?}, so nothing is changed; give one of these names:\n{}", .choices.join("\n"))]
    Ambiguous { given: String, choices: Vec<String> },
}

/// The list in which to look up a name. It is up to date, because a name passes to a new machine after a removal.
pub(crate) async fn current_list(api: &ApiArgs) -> anyhow::Result<MachineList> {
    let mut client = api.machines().await?;
    let request = GetRequest { local: true, up_to_date: true, ..GetRequest::default() };
    Ok(client.get_machines(request).await.map_err(status_error)?.into_inner())
}

/// The machine that a name selects.
#[derive(Debug, PartialEq)]
pub(crate) enum Found<'a> {
    Listed(&'a Machine),
    Removed(&'a Machine),
}

/// Finds a machine by its name, by `NAME+NUMBER`, or by the fingerprint of its key.
pub(crate) fn find<'a>(list: &'a MachineList, given: &str) -> Result<Found<'a>, NameError> {
    let meant: Vec<_> = list.machines.iter().filter(|machine| may_mean(given, machine)).collect();
    match meant[..] {
        [] => {
            let removed = list.removed.iter().find(|machine| may_mean(given, machine));
            removed.map(Found::Removed).ok_or(NameError::Unknown)
        }
        [machine] if is_exact(given, machine) => Ok(Found::Listed(machine)),
        // A single `laptop+3` is refused too, because the command may repeat the removal of `laptop`.
        _ => Err(NameError::Ambiguous { given: given.to_owned(), choices: meant.into_iter().map(choice).collect() }),
    }
}

fn is_exact(given: &str, machine: &Machine) -> bool {
    given == machine.name || given == numbered_name(machine) || given == machine.fingerprint
}

fn may_mean(given: &str, machine: &Machine) -> bool {
    is_exact(given, machine) || given == requested_name(machine)
}

/// The name that the machine asked for.
fn requested_name(machine: &Machine) -> &str {
    machine.name.split_once('+').map_or(&machine.name, |(name, _)| name)
}

/// A name that no other machine has. Its number is the host part of the machine's inner address.
fn numbered_name(machine: &Machine) -> String {
    let Ok(address) = machine.address.parse::<Ipv4Addr>() else { return machine.fingerprint.clone() };
    let number = address.to_bits() ^ INNER_PREFIX.address().to_bits();
    format!("{}+{number}", requested_name(machine))
}

/// A line about one of several namesakes. It omits the tunnel, because a dead machine looks connected for a while.
fn choice(machine: &Machine) -> String {
    let revoked = if machine.revoked { ", revoked" } else { "" };
    let grants = shown_grants(&machine.grants.join(", "));
    format!("  {}  {}, {grants}{revoked}", numbered_name(machine), machine.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(name: &str, address: &str) -> Machine {
        let fingerprint = format!("key of {address}");
        Machine { name: name.into(), address: address.into(), fingerprint, ..Machine::default() }
    }

    fn reinstalled() -> MachineList {
        let machines = vec![machine("laptop", "198.19.0.2"), machine("laptop+259", "198.19.1.3")];
        MachineList { machines, ..MachineList::default() }
    }

    #[test]
    fn a_name_of_two_machines_is_refused_with_a_name_for_each() {
        let list = reinstalled();
        let text = find(&list, "laptop").unwrap_err().to_string();
        for (name, machine) in ["laptop+2", "laptop+259"].into_iter().zip(&list.machines) {
            assert!(text.contains(&format!("{name}  {}", machine.address)), "{text}");
            assert_eq!(find(&list, name), Ok(Found::Listed(machine)));
            assert_eq!(find(&list, &machine.fingerprint), Ok(Found::Listed(machine)));
        }
    }

    #[test]
    fn the_name_of_a_removed_machine_neither_selects_nor_hides_its_namesake() {
        let mut list = reinstalled();
        list.removed.push(list.machines.remove(0));
        assert!(matches!(find(&list, "laptop"), Err(NameError::Ambiguous { .. })));
        assert_eq!(find(&list, "laptop+2"), Ok(Found::Removed(&list.removed[0])));
    }

    #[test]
    fn a_part_of_a_name_selects_nothing() {
        for given in ["", "lap", "laptop+", "laptop+25", "+2"] {
            assert_eq!(find(&reinstalled(), given), Err(NameError::Unknown), "{given}");
        }
    }
}

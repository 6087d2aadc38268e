//! For `dmux status`: the versions of the running controllers, switches and agents, and the note about those that an
//! upgrade has not reached. The API calls each of these processes a `Program`. Pure.

use std::collections::BTreeMap;

use dmux_api::v1::Program;

/// Maximum number of programs that the note names.
const MAX_NAMED: usize = 5;

/// `version` is empty for a release that reports none.
pub(super) fn program(machine: &str, name: &str, version: &str) -> Program {
    Program { machine: machine.to_owned(), name: name.to_owned(), version: version.to_owned() }
}

/// The numbers of a version, by which versions are ordered. Empty, and so lowest, for a release that
/// reports no version.
fn numbers(version: &str) -> Vec<u64> {
    version.split(['.', '-']).map_while(|part| part.parse().ok()).collect()
}

/// Lists each program once. Two gateways may report different versions of one machine's agent. The higher one is taken
/// to be the later one.
pub(super) fn merged(programs: Vec<Program>) -> Vec<Program> {
    let mut latest = BTreeMap::<_, Program>::new();
    for program in programs {
        let key = (program.machine.clone(), program.name.clone());
        if latest.get(&key).is_none_or(|known| numbers(&known.version) < numbers(&program.version)) {
            latest.insert(key, program);
        }
    }
    latest.into_values().collect()
}

/// A note that names the programs below the newest version. It is only a note, and no fault: each step of an upgrade
/// waits until `dmux status` finds no fault, and would otherwise wait for ever.
pub(super) fn note(programs: &[Program]) -> Option<String> {
    let newest = &programs.iter().max_by_key(|program| numbers(&program.version))?.version;
    let older: Vec<_> = programs.iter().filter(|program| numbers(&program.version) < numbers(newest)).collect();
    if older.is_empty() {
        return None;
    }

    let mut named = Vec::new();
    for Program { machine, name, version } in older.iter().take(MAX_NAMED) {
        let version = if version.is_empty() { "an earlier release" } else { version };
        named.push(format!("the {name} of {machine} ({version})"));
    }
    if older.len() > MAX_NAMED {
        named.push("more".to_owned());
    }
    Some(format!("not upgraded to {newest}, or not restarted since: {}", named.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_below_the_newest_version_are_named() {
        let current = program("berlin", "controller", "0.1.10");
        assert_eq!(note(&[current.clone(), program("berlin", "switch", "0.1.10")]), None);

        let text = note(&[program("berlin", "switch", "0.1.9"), current, program("laptop", "agent", "")]).unwrap();
        assert!(text.ends_with(": the switch of berlin (0.1.9), the agent of laptop (an earlier release)"), "{text}");
    }

    #[test]
    fn a_machine_that_two_gateways_know_has_its_newer_version() {
        let upgraded = program("laptop", "agent", "0.1.4");
        assert_eq!(merged(vec![upgraded.clone(), program("laptop", "agent", "0.1.3")]), [upgraded]);
    }
}

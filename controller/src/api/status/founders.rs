//! The finding of `dmux status` that the files of a cluster's first nodes, its founders, disagree about its addresses.
//!
//! Each founder proposes the table `[dmux]` of its file, with the anycast prefix and the addresses in it. The first
//! proposal becomes the cluster's configuration, so a slip in one file may give all gateways addresses that no client
//! uses. No gateway can tell which file is right.

use dmux_api::states::FindingKind as Kind;

use super::own::OwnChecks;
use crate::internal::model::Config;

/// The version of the configuration that a founder has proposed. Later ones are an operator's choice.
const FIRST_VERSION: u64 = 1;
const REMEDY: &str = "if the cluster's value is right, correct the file, and restart the controller; otherwise set the right \
                      one by the API call `PutConfig`, or found the cluster again, which deletes its groups and other objects";

impl OwnChecks<'_> {
    /// Compares this controller's file with the cluster's configuration.
    pub fn check_founders(&mut self, cluster: &Config) {
        let file = &self.controller.config;
        // The file was checked at the start.
        let Ok(own) = file.dmux.to_cluster() else { return };
        for cause in disagreements(&own, file.cluster.members.len(), cluster) {
            self.warn(Kind::Founders, &cause, REMEDY);
        }
    }
}

/// A cause for each address that differs. `first_nodes` is the number of members that the file lists. The file of a
/// node that has joined later lists only that node, and its addresses were never proposed.
fn disagreements(file: &Config, first_nodes: usize, cluster: &Config) -> Vec<String> {
    if first_nodes < 2 || cluster.version != FIRST_VERSION {
        return Vec::new();
    }

    let mut causes = Vec::new();
    for ((key, own), (_, theirs)) in addresses(file).into_iter().zip(addresses(cluster)) {
        if own != theirs {
            causes.push(format!("[dmux] in its file has {key} {own}, but the cluster was founded with {theirs}"));
        }
    }
    causes
}

/// Each key with its value.
fn addresses(config: &Config) -> [(&'static str, String); 3] {
    let services: Vec<_> = config.services.iter().map(|(index, address)| format!("{} = {address}", index.0)).collect();
    [
        ("the prefix", config.dmux_prefix.to_string()),
        ("the registration address", config.registration.to_string()),
        ("the services", format!("{{ {} }}", services.join(", "))),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOUNDERS: usize = 3;

    fn cluster() -> Config {
        Config { version: FIRST_VERSION, registration: [198, 51, 100, 2].into(), ..Config::default() }
    }

    fn mistyped() -> Config {
        Config { registration: [198, 51, 100, 5].into(), ..cluster() }
    }

    #[test]
    fn a_founder_with_another_address_names_both() {
        let [cause] = disagreements(&mistyped(), FOUNDERS, &cluster()).try_into().unwrap();
        assert!(cause.ends_with("address 198.51.100.5, but the cluster was founded with 198.51.100.2"), "{cause}");
    }

    #[test]
    fn other_timers_are_no_disagreement() {
        let mut file = cluster();
        file.timers.keepalive_ms += 1;
        assert!(disagreements(&file, FOUNDERS, &cluster()).is_empty());
    }

    #[test]
    fn a_node_that_has_joined_needs_no_right_addresses() {
        assert!(disagreements(&mistyped(), 1, &cluster()).is_empty());
    }

    #[test]
    fn addresses_that_an_operator_has_set_overrule_the_files() {
        let changed = Config { version: FIRST_VERSION + 1, ..cluster() };
        assert!(disagreements(&mistyped(), FOUNDERS, &changed).is_empty());
    }
}

//! Routes and rules that send the packets from one address, or to one prefix, to a device.
//!
//! The rules stand before those of other programs. A VPN has a rule for all packets, and wg-quick puts it before all that
//! exist, so dmux's rules move ahead when they are overtaken. They select only dmux's own addresses.

use std::io;
use std::net::IpAddr;

use dmux_kernel::netlink::{IfExists, Netlink};
use dmux_kernel::prefix::{Family, Prefix};
use dmux_kernel::route::{LOCAL_TABLE, Protocol, Route};
use dmux_kernel::rule::{Action, Rule};
use dmux_wire::internal::AGENT_PORT;

/// The priority of the rules unless another program's rule comes earlier.
const PRIORITY: u32 = 5170;
/// The tables of dmux: the agent's, and those of members, each of which has the index of its device after this number.
pub const AGENT_TABLE: u32 = AGENT_PORT as u32;
pub const MEMBER_TABLES: u32 = 51_700 << 16;
/// The firewall mark of a container's answers to visitors, which the agent's firewall rules set. It has none of the bits that
/// Kubernetes, Podman, Calico, Cilium and Tailscale use.
pub const ANSWER_MARK: u32 = 0x1051;

/// The route in a table that sends the packets to a prefix into the device with this index.
pub fn route(to: Prefix, device: u32, table: u32) -> Route {
    Route { table, ..Route::on_link(to, device, Protocol::BOOT) }
}

/// The rule that selects a table for the packets from one address.
pub fn rule(source: IpAddr, table: u32) -> Rule {
    Rule { source: Some(Prefix::host(source)), ..Rule::new(Family::of(source), Action::Lookup(table)) }
}

/// The rule that selects a table for the packets to a prefix.
pub fn destination_rule(to: Prefix, table: u32) -> Rule {
    Rule { destination: Some(to), ..Rule::new(to.family(), Action::Lookup(table)) }
}

/// The rule for a container's answers, which get the group's address only after the choice of their route.
pub fn marked_rule(family: Family, table: u32) -> Rule {
    Rule { mark: Some(ANSWER_MARK), ..Rule::new(family, Action::Lookup(table)) }
}

/// Adds the routes that are missing.
pub fn add_routes(socket: &Netlink, routes: impl IntoIterator<Item = Route>) -> io::Result<()> {
    for route in routes {
        unless_it_exists(route.add(socket, IfExists::Fail))?;
    }
    Ok(())
}

fn unless_it_exists(added: io::Result<()>) -> io::Result<()> {
    match added {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// The rules of one address family that a daemon keeps. Dropping it removes them.
#[derive(Debug)]
pub struct Rules {
    socket: Netlink,
    family: Family,
    /// With their priorities.
    present: Vec<Rule>,
}

impl Rules {
    /// There are no rules before [`set`](Self::set).
    pub fn open(family: Family) -> io::Result<Self> {
        Ok(Self { socket: Netlink::for_routing()?, family, present: Vec::new() })
    }

    /// Adds the missing rules before those of other programs, and removes the others of an earlier call.
    pub fn set(&mut self, mut wanted: Vec<Rule>) -> io::Result<()> {
        let priority = first_priority(&Rule::list(self.family)?);
        for rule in &mut wanted {
            rule.priority = Some(priority);
        }

        // The new rules come first, so that no packet finds none.
        let result = wanted.iter().try_for_each(|rule| unless_it_exists(rule.add(&self.socket, IfExists::Fail)));
        self.replace(wanted);
        result
    }

    fn replace(&mut self, new: Vec<Rule>) {
        let former = std::mem::replace(&mut self.present, new);
        for rule in former.into_iter().filter(|rule| !self.present.contains(rule)) {
            // A rule that stays has no effect, because its table ends with the device.
            let _ = rule.remove(&self.socket);
        }
    }
}

impl Drop for Rules {
    fn drop(&mut self) {
        self.replace(Vec::new());
    }
}

fn is_of_dmux(rule: &Rule) -> bool {
    let Action::Lookup(table) = rule.action else { return false };
    rule.protocol == Protocol::KERNEL && (table == AGENT_TABLE || table >= MEMBER_TABLES)
}

/// The priority before the rules of other programs, but after the one that finds this machine's own addresses.
fn first_priority(rules: &[Rule]) -> u32 {
    let of_local = rules.iter().filter(|rule| rule.action == Action::Lookup(LOCAL_TABLE));
    let local = of_local.map(|rule| rule.priority.unwrap_or(0)).min().unwrap_or(0);
    let earliest_possible = local + 1;

    let mut first = PRIORITY.max(earliest_possible);
    for other in rules.iter().filter(|rule| !is_of_dmux(rule)) {
        let priority = other.priority.unwrap_or(0);
        if priority > earliest_possible {
            first = first.min(priority - 1);
        }
    }
    first
}

#[cfg(test)]
mod tests {
    use dmux_lab::testing::{inside, ip};

    use super::*;

    #[test]
    fn the_rules_stay_before_those_of_a_vpn_that_starts_later() {
        inside(|| {
            let wanted = vec![rule([198, 51, 100, 3].into(), AGENT_TABLE)];
            let mut rules = Rules::open(Family::Ipv4).unwrap();
            let second_rule = || ip("rule").lines().nth(1).unwrap().to_owned();
            rules.set(wanted.clone()).unwrap();

            ip("rule add not fwmark 51820 table 51820");
            assert!(second_rule().contains("51820"), "the kernel puts a rule without a priority first");
            rules.set(wanted.clone()).unwrap();
            assert!(second_rule().contains("198.51.100.3"));
            assert_eq!(ip("rule").matches("198.51.100.3").count(), 1);

            ip("rule delete table 51820");
            rules.set(wanted).unwrap();
            assert!(second_rule().starts_with("5170:"), "the priority does not sink with each start of the VPN");

            drop(rules);
            assert!(!ip("rule").contains("198.51.100.3"));
        });
    }
}

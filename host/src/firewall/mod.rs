//! Lets the packets of dmux's own devices pass a host's firewall: ufw, firewalld, Docker's rules, or plain nftables or
//! iptables. The agent calls [`Firewall::follow`] every second, so its rules return after a reload of the firewall.
//!
//! In nftables, a packet must pass every base chain, so a table of dmux's own could accept nothing. The rules go into the
//! firewall's own chains, just before the place where a chain denies by default (`default_deny`):
//!
//! ```text
//!   the owner's rules, such as bans of visitors ──▶ dmux's rules (`openings`) ──▶ drop the rest
//! ```
//!
//! The rules name only devices of dmux. The ports at the machine's public address stay the owner's business.

mod containers;
mod default_deny;
mod openings;

use std::collections::BTreeSet;
use std::ffi::c_int;
use std::io;

use self::containers::ContainerAnswers;
pub(crate) use self::containers::may_have_containers;
use self::default_deny::{DefaultDeny, default_deny};
pub use self::openings::{GROUP_DEVICES, Needs};
use self::openings::{Opening, is_comment_of_dmux};
use crate::nftables::foreign::{self, Chain, Effect, ForeignRule};

/// The program that denies new connections to this machine by default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Guard {
    Ufw,
    Firewalld,
    Iptables,
    /// With its chain as `nft` names it, such as `inet filter input`.
    Nftables(String),
}

impl Guard {
    fn of(chain: &Chain, rules: &[ForeignRule]) -> Self {
        let enters_ufw = |rule: &ForeignRule| matches!(&rule.effect, Effect::Enter(name) if name.starts_with("ufw"));
        if rules.iter().any(enters_ufw) {
            return Self::Ufw;
        }
        match (chain.table.as_str(), chain.name.as_str()) {
            ("firewalld", _) => Self::Firewalld,
            ("filter", "INPUT") if chain.family == libc::NFPROTO_IPV4 => Self::Iptables,
            (table, name) => {
                let family = if chain.family == libc::NFPROTO_INET { "inet" } else { "ip" };
                Self::Nftables(format!("{family} {table} {name}"))
            }
        }
    }

    /// The command that opens ports of a protocol, `tcp` or `udp`.
    pub fn command_to_open(&self, protocol: &str, ports: &[u16]) -> String {
        let list = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
        match self {
            Self::Ufw => format!("ufw allow {list}/{protocol}"),
            Self::Firewalld => {
                let options: Vec<_> = ports.iter().map(|port| format!("--add-port={port}/{protocol}")).collect();
                format!("firewall-cmd --permanent {} && firewall-cmd --reload", options.join(" "))
            }
            Self::Iptables => format!("iptables -I INPUT -p {protocol} -m multiport --dports {list} -j ACCEPT"),
            Self::Nftables(chain) => format!("nft insert rule {chain} {protocol} dport '{{ {list} }}' accept"),
        }
    }
}

/// The first firewall that denies new IPv4 connections by default. `None` also if the ruleset cannot be read.
pub fn guard() -> Option<Guard> {
    for chain in foreign_chains().ok()? {
        if chain.hook != libc::NF_INET_LOCAL_IN || chain.family == libc::NFPROTO_IPV6 {
            continue;
        }
        let rules = chain.rules_of(&chain.name).ok()?;
        if find_default_deny(&chain, &rules).ok()?.is_some() {
            return Some(Guard::of(&chain, &rules));
        }
    }
    None
}

/// Why dmux's packets may not pass.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum FirewallFault {
    /// A process owns this table, as firewalld does from version 2.2 on, and its rules do not name this device. The name
    /// ends with `+` if it stands for several.
    Locked { table: String, device: String },
    /// The kernel has refused a request.
    Failed(String),
}

/// dmux's rules in the host's firewall. Dropping it removes them.
#[derive(Debug, Default)]
pub struct Firewall {
    /// The needs and the ruleset's generation for which the rules are known to be right.
    settled: Option<(Needs, c_int)>,
    faults: BTreeSet<FirewallFault>,
    containers: ContainerAnswers,
}

impl Firewall {
    /// Brings the rules up to date. While nothing has changed, this takes one request to the kernel.
    pub fn follow(&mut self, needs: &Needs) -> Vec<FirewallFault> {
        // A kernel without nftables has no chains to change.
        let Ok(generation) = foreign::generation() else { return Vec::new() };

        let state = Some((needs.clone(), generation));
        if self.settled != state {
            self.faults.clear();
            // A change of dmux's own raises the generation, so the next call checks its result.
            match reconcile(&needs.openings(), &mut self.faults) {
                Ok(()) => self.settled = state,
                // The firewall has deleted a rule or a chain meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => _ = self.faults.insert(FirewallFault::Failed(error.to_string())),
            }
        }

        let mut faults: Vec<_> = self.faults.iter().cloned().collect();
        if let Err(error) = self.containers.follow(needs.is_member) {
            faults.push(FirewallFault::Failed(error.to_string()));
        }
        faults
    }
}

impl Drop for Firewall {
    fn drop(&mut self) {
        if let Err(error) = remove_rules() {
            tracing::warn!(%error, "dmux's rules stay in the firewall; `dmux down` tries again");
        }
    }
}

/// Removes dmux's rules from all chains, also those that a crashed agent has left.
pub fn remove_rules() -> io::Result<()> {
    if foreign::generation().is_err() {
        return Ok(());
    }
    reconcile(&[], &mut BTreeSet::new())
}

fn foreign_chains() -> io::Result<Vec<Chain>> {
    let mut chains = foreign::chains()?;
    chains.retain(|chain| !chain.table.starts_with("dmux"));
    Ok(chains)
}

fn find_default_deny(chain: &Chain, rules: &[ForeignRule]) -> io::Result<Option<DefaultDeny>> {
    default_deny(rules, chain.drops_by_policy, &mut |name| chain.rules_of(name))
}

fn reconcile(openings: &[Opening], faults: &mut BTreeSet<FirewallFault>) -> io::Result<()> {
    for chain in foreign_chains()? {
        let wanted: Vec<_> = openings.iter().filter(|opening| opening.applies_to(&chain)).collect();
        match reconcile_chain(&chain, &wanted) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                for opening in wanted {
                    if !chain.table_mentions(opening.device_prefix())? {
                        faults.insert(FirewallFault::Locked {
                            table: chain.table.clone(),
                            device: opening.device.clone(),
                        });
                    }
                }
            }
            result => result?,
        }
    }
    Ok(())
}

fn reconcile_chain(chain: &Chain, openings: &[&Opening]) -> io::Result<()> {
    let rules = chain.rules_of(&chain.name)?;
    let deny = if openings.is_empty() { None } else { find_default_deny(chain, &rules)? };

    // A chain that denies nothing by default needs no rules.
    let mut wanted = Vec::new();
    if deny.is_some() {
        wanted.extend(openings.iter().map(|opening| (opening.rule(), opening.comment())));
    }
    let position = match deny {
        Some(DefaultDeny::AtRule(position)) => position,
        Some(DefaultDeny::ByPolicy) | None => rules.len(),
    };

    // The rules are right if they stand directly before that place, because the owner may have added a ban since.
    let is_own = |rule: &&ForeignRule| rule.comment.as_deref().is_some_and(is_comment_of_dmux);
    let own: Vec<_> = rules.iter().filter(is_own).map(|rule| rule.handle).collect();
    let in_place = rules[position.saturating_sub(wanted.len())..position].iter().map(|rule| rule.comment.as_ref());
    if own.len() == wanted.len() && in_place.eq(wanted.iter().map(|(_, comment)| Some(comment))) {
        return Ok(());
    }

    chain.replace(&own, &wanted, rules.get(position).map(|rule| rule.handle))?;
    tracing::info!(
        table = chain.table,
        chain = chain.name,
        rules = wanted.len(),
        "dmux's rules in the firewall are updated"
    );
    Ok(())
}

//! Lets the packets of dmux's own devices pass a host's firewall: ufw, firewalld, Docker's rules, or plain nftables or
//! iptables. The agent calls [`Firewall::follow`] every second, so its rules return after a reload of the firewall.
//!
//! In nftables, a packet must pass every base chain, so a table of dmux's own could accept nothing. The rules go into
//! the firewall's own chains, just before the place where a chain denies by default (`default_deny`):
//!
//! ```text
//!   the administrator's rules, such as bans ──▶ dmux's rules (`openings`) ──▶ drop the rest
//! ```
//!
//! An *opening* is one rule that accepts. The machine's roles, its *needs*, decide which openings it gets. A rule's
//! comment shows that it is dmux's. *Foreign* chains are those of other programs.
//!
//! The rules name only devices of dmux. The ports at the machine's public address stay the business of its
//! administrator.

mod allow_lists;
mod containers;
mod default_deny;
mod openings;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::c_int;
use std::io;

use dmux_nftables::foreign::{self, Chain, Effect, ForeignRule};

use self::containers::ContainerAnswers;
use self::default_deny::{Chains, Place, default_deny};
pub use self::openings::Needs;
use self::openings::{Opening, is_comment_of_dmux};

/// The kind of firewall that guards this machine: it denies new connections by default. `dmux` uses this to tell the
/// administrator how to open a port.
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
        let mut chains = Chains::new();
        read_chains(&chain, &mut chains).ok()?;
        if find_default_deny(&chain, &chains).is_some() {
            return Some(Guard::of(&chain, chains.get(&chain.name)?));
        }
    }
    None
}

/// Whether a firewall that denies by default opens a port only for some sources. dmux's rules let the others pass, too.
pub fn has_allow_list(protocol: u8, port: u16) -> io::Result<bool> {
    for chain in foreign_chains()?.into_iter().filter(|chain| chain.hook == libc::NF_INET_LOCAL_IN) {
        let mut chains = Chains::new();
        read_chains(&chain, &mut chains)?;
        if find_default_deny(&chain, &chains).is_some()
            && allow_lists::has_allow_list(&chain.rules_of_table()?, protocol, port)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Why dmux's packets may not pass.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum FirewallFault {
    /// A process has locked this table, as firewalld does from version 2.2 on, and its rules do not name this device.
    /// The name ends with `+` if it stands for several.
    Locked { table: String, device: String },
    /// The kernel has refused a request.
    Failed(String),
}

/// dmux's rules in the host's firewall. Dropping it removes them.
#[derive(Debug, Default)]
pub struct Firewall {
    /// The needs and the ruleset's generation for which the rules are known to be right. The kernel raises the
    /// generation with each change of any rule.
    settled: Option<(Needs, c_int)>,
    faults: BTreeSet<FirewallFault>,
    /// At a server of an anycast group: dmux's own tables, which lead the answers of containers into the tunnels.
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
        if let Err(error) = self.containers.update(needs.is_member) {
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

/// The base chains of other programs that filter input, forwarding or output.
fn foreign_chains() -> io::Result<Vec<Chain>> {
    let mut chains = foreign::chains()?;
    let hooks = [libc::NF_INET_LOCAL_IN, libc::NF_INET_FORWARD, libc::NF_INET_LOCAL_OUT];
    chains.retain(|chain| hooks.contains(&chain.hook) && !chain.table.starts_with("dmux"));
    Ok(chains)
}

/// Adds the chains that every packet of a base chain passes, and that are not read yet.
fn read_chains(base: &Chain, chains: &mut Chains) -> io::Result<()> {
    let mut unread = vec![base.name.clone()];
    while let Some(name) = unread.pop() {
        if chains.contains_key(&name) {
            continue;
        }
        let rules = base.rules_of(&name)?;
        // A specific rule matches only certain addresses, ports, interfaces or states of connections.
        for rule in rules.iter().filter(|rule| !rule.is_specific) {
            if let Effect::Enter(next) = &rule.effect {
                unread.push(next.clone());
            }
        }
        chains.insert(name, rules);
    }
    Ok(())
}

fn is_own(rule: &ForeignRule) -> bool {
    rule.comment.as_deref().is_some_and(is_comment_of_dmux)
}

/// Where a base chain begins to deny by default, if dmux's own rules are left aside.
fn find_default_deny(base: &Chain, chains: &Chains) -> Option<Place> {
    let mut without_own_rules = chains.clone();
    for rules in without_own_rules.values_mut() {
        rules.retain(|rule| !is_own(rule));
    }
    default_deny(&without_own_rules, &base.name, base.drops_by_policy)
}

/// Makes dmux's rules in all tables those of `openings`.
fn reconcile(openings: &[Opening], faults: &mut BTreeSet<FirewallFault>) -> io::Result<()> {
    let mut all = foreign_chains()?;
    all.sort_by(|a, b| (a.family, &a.table).cmp(&(b.family, &b.table)));
    for bases in all.chunk_by(|a, b| a.family == b.family && a.table == b.table) {
        reconcile_table(bases, openings, faults)?;
    }
    Ok(())
}

/// The rules that one chain should have.
#[derive(Default)]
struct Wanted<'a> {
    /// The handle of the rule that follows them. `None`: the chain's end.
    before: Option<u64>,
    openings: Vec<&'a Opening>,
}

/// `bases` are all base chains of a table, because they may share the chain that denies.
fn reconcile_table(bases: &[Chain], openings: &[Opening], faults: &mut BTreeSet<FirewallFault>) -> io::Result<()> {
    let mut chains = Chains::new();
    let mut wanted: BTreeMap<String, Wanted<'_>> = BTreeMap::new();
    for base in bases {
        read_chains(base, &mut chains)?;
        let Some(place) = find_default_deny(base, &chains) else { continue };
        let in_chain = wanted.entry(place.chain).or_default();
        // Base chains that share the denying chain find the same place in it.
        in_chain.before = place.before;
        in_chain.openings.extend(openings.iter().filter(|opening| opening.applies_to(base)));
    }

    // Any chain gives access to its table.
    let table = &bases[0];
    for (name, rules) in &chains {
        let wanted = wanted.remove(name).unwrap_or_default();
        match reconcile_chain(table, name, rules, &wanted) {
            // A process has locked the table. If its rules name a device, the administrator has presumably opened it.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                // Firewalls usually pass ICMPv6 anyway, so those openings are no fault.
                for opening in wanted.openings.iter().filter(|opening| !opening.is_usually_open()) {
                    if !table.table_mentions(opening.device_prefix())? {
                        faults.insert(FirewallFault::Locked {
                            table: table.table.clone(),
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

/// Replaces dmux's rules in one chain, unless they are as wanted.
fn reconcile_chain(table: &Chain, name: &str, rules: &[ForeignRule], wanted: &Wanted<'_>) -> io::Result<()> {
    let new: Vec<_> = wanted.openings.iter().map(|opening| (opening.rule(), opening.comment())).collect();
    let old: Vec<_> = rules.iter().filter(|rule| is_own(rule)).map(|rule| rule.handle).collect();

    // The rules are right only directly before their place, because the administrator may have added a ban since.
    let end = rules.iter().position(|rule| Some(rule.handle) == wanted.before).unwrap_or(rules.len());
    let present_comments = rules[end.saturating_sub(new.len())..end].iter().map(|rule| rule.comment.as_ref());
    let wanted_comments = new.iter().map(|(_, comment)| Some(comment));
    if old.len() == new.len() && present_comments.eq(wanted_comments) {
        return Ok(());
    }

    table.replace(name, &old, &new, wanted.before)?;
    tracing::info!(table = table.table, chain = name, rules = new.len(), "dmux's rules in the firewall are updated");
    Ok(())
}

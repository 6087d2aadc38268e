//! Finds the place where a firewall's chain stops asking who sends to whom, and denies all that is left. Pure.

use std::io;

use crate::nftables::foreign::{Effect, ForeignRule};

/// Maximum depth of jumps, as in the kernel (`NFT_JUMP_STACK_SIZE`).
const MAX_DEPTH: usize = 16;

/// Reads the rules of another chain in the same table.
type ReadChain<'a> = &'a mut dyn FnMut(&str) -> io::Result<Vec<ForeignRule>>;

/// Where a base chain denies by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DefaultDeny {
    /// From the rule at this position on. That rule may only log what the next ones deny.
    AtRule(usize),
    ByPolicy,
}

/// What a rule does with a packet for which the owner has made no rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Treatment {
    None,
    Logs,
    Denies,
}

/// `None` for a chain that accepts by default.
pub(super) fn default_deny(
    rules: &[ForeignRule],
    drops_by_policy: bool,
    read: ReadChain<'_>,
) -> io::Result<Option<DefaultDeny>> {
    let mut last_log = None;
    for (position, rule) in rules.iter().enumerate() {
        match treatment(rule, 0, read)? {
            Treatment::Denies => return Ok(Some(DefaultDeny::AtRule(last_log.unwrap_or(position)))),
            Treatment::Logs => last_log = Some(position),
            // A log that the owner's own rules follow is no part of the default.
            Treatment::None if decides_for_some(rule, read)? => last_log = None,
            Treatment::None => {}
        }
    }

    if !drops_by_policy {
        return Ok(None);
    }
    Ok(Some(last_log.map_or(DefaultDeny::ByPolicy, DefaultDeny::AtRule)))
}

fn decides_for_some(rule: &ForeignRule, read: ReadChain<'_>) -> io::Result<bool> {
    match &rule.effect {
        // ufw ends with jumps to chains that are empty by default.
        Effect::Enter(chain) if !rule.is_specific => Ok(!read(chain)?.is_empty()),
        _ => Ok(rule.is_specific),
    }
}

fn treatment(rule: &ForeignRule, depth: usize, read: ReadChain<'_>) -> io::Result<Treatment> {
    if rule.is_specific || depth > MAX_DEPTH {
        return Ok(Treatment::None);
    }
    let chain = match &rule.effect {
        Effect::Deny => return Ok(Treatment::Denies),
        Effect::Log => return Ok(Treatment::Logs),
        Effect::Return | Effect::Other => return Ok(Treatment::None),
        Effect::Enter(chain) => chain,
    };

    let mut strictest = Treatment::None;
    for inner in read(chain)? {
        // The rest of such a chain is for the packets that fail a test, as in ufw's `ufw-not-local`.
        if inner.effect == Effect::Return {
            break;
        }
        strictest = strictest.max(treatment(&inner, depth + 1, read)?);
    }
    Ok(strictest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn general(effect: Effect) -> ForeignRule {
        ForeignRule { effect, ..ForeignRule::default() }
    }

    fn specific(effect: Effect) -> ForeignRule {
        ForeignRule { is_specific: true, ..general(effect) }
    }

    fn jump(chain: &str) -> ForeignRule {
        general(Effect::Enter(chain.to_owned()))
    }

    fn found(rules: &[ForeignRule], drops_by_policy: bool) -> Option<DefaultDeny> {
        let mut read = |chain: &str| {
            Ok(match chain {
                "bans" => vec![specific(Effect::Deny)],
                "not-local" => vec![specific(Effect::Return), general(Effect::Deny)],
                "logging" => vec![general(Effect::Log)],
                "zones" => vec![specific(Effect::Other), jump("public")],
                "public" => vec![specific(Effect::Other), general(Effect::Deny)],
                _ => Vec::new(),
            })
        };
        default_deny(rules, drops_by_policy, &mut read).unwrap()
    }

    #[test]
    fn a_chain_of_bans_denies_nothing_by_default() {
        assert_eq!(found(&[jump("bans"), specific(Effect::Deny), jump("logging")], false), None);
    }

    #[test]
    fn bans_come_before_the_policy() {
        assert_eq!(found(&[jump("logging"), jump("not-local"), jump("bans")], true), Some(DefaultDeny::ByPolicy));
    }

    #[test]
    fn the_log_of_blocked_packets_belongs_to_the_default() {
        assert_eq!(found(&[jump("bans"), jump("logging"), jump("empty")], true), Some(DefaultDeny::AtRule(1)));
    }

    #[test]
    fn a_rejection_is_found_behind_jumps() {
        let rules = [specific(Effect::Deny), jump("zones"), general(Effect::Deny)];
        assert_eq!(found(&rules, false), Some(DefaultDeny::AtRule(1)));
    }
}

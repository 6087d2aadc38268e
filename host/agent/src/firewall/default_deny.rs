//! Finds the place where a firewall stops asking who sends to whom, and denies all that is left. Pure.
//!
//! `firewall` puts dmux's rules at that place. The search follows a packet for which the administrator has made no
//! rule, through a base chain and the chains that it jumps to:
//!
//! ```text
//!   accept port 22 │ drop from a banned host │ log │ reject
//!   └─────────────── selects ───────────────┘▲ prepares, denies
//!                                            the place
//! ```

use std::collections::BTreeMap;

use dmux_nftables::foreign::{Effect, ForeignRule};

/// Maximum depth of jumps, as in the kernel (`NFT_JUMP_STACK_SIZE`).
const MAX_DEPTH: usize = 16;

/// The chains of one table that every packet passes, by their names. dmux's own rules are left out.
pub(super) type Chains = BTreeMap<String, Vec<ForeignRule>>;

/// A place in a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    pub chain: String,
    /// The handle of the rule that follows. `None`: the chain's end.
    pub before: Option<u64>,
}

/// What a rule does with a packet for which the administrator has made no rule.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Treatment {
    Nothing,
    /// It decides about certain packets, so it must come before dmux's rules.
    Selects,
    /// It logs, or denies some. Directly before the default, it is a part of that.
    Prepares,
    Denies,
    /// It enters a chain that first selects, and then denies.
    DeniesAt(Place),
}

/// Where a base chain begins to deny by default. `None` if it accepts by default. `drops_by_policy` is the chain's own
/// verdict on the packets that reach its end.
pub(super) fn default_deny(chains: &Chains, base: &str, drops_by_policy: bool) -> Option<Place> {
    let walk = walk(chains, base, 0);
    if walk.denies_at.is_some() || !drops_by_policy {
        return walk.denies_at;
    }
    Some(Place { chain: base.to_owned(), before: walk.prepares_from })
}

/// The findings about one chain.
#[derive(Debug, Default)]
struct Walk {
    /// Whether it has a rule about certain packets.
    selects: bool,
    /// The handle of the first rule that prepares, among those after the last one that selects.
    prepares_from: Option<u64>,
    /// The place, if the chain denies all that is left.
    denies_at: Option<Place>,
}

/// Follows the packet through a chain, which is `depth` jumps away from the base chain.
fn walk(chains: &Chains, name: &str, depth: usize) -> Walk {
    let mut walk = Walk::default();
    for rule in chains.get(name).into_iter().flatten() {
        // The rest of such a chain is for the packets that fail a test, as in ufw's `ufw-not-local`.
        if rule.effect == Effect::Return && depth > 0 {
            return Walk { selects: true, ..Walk::default() };
        }

        match treatment(chains, rule, depth) {
            Treatment::Nothing => {}
            Treatment::Selects => walk = Walk { selects: true, ..Walk::default() },
            Treatment::Prepares => _ = walk.prepares_from.get_or_insert(rule.handle),
            Treatment::Denies => {
                let before = Some(walk.prepares_from.unwrap_or(rule.handle));
                return Walk { denies_at: Some(Place { chain: name.to_owned(), before }), ..walk };
            }
            Treatment::DeniesAt(place) => return Walk { selects: true, prepares_from: None, denies_at: Some(place) },
        }
    }
    walk
}

fn treatment(chains: &Chains, rule: &ForeignRule, depth: usize) -> Treatment {
    // A specific rule matches only certain addresses, ports, interfaces or states of connections.
    if rule.is_specific || depth > MAX_DEPTH {
        return Treatment::Selects;
    }
    let inner = match &rule.effect {
        Effect::Deny => return Treatment::Denies,
        Effect::Log | Effect::DenySome => return Treatment::Prepares,
        Effect::Accept | Effect::Return | Effect::Other => return Treatment::Nothing,
        Effect::Enter(chain) => walk(chains, chain, depth + 1),
    };

    match inner.denies_at {
        Some(place) if inner.selects => Treatment::DeniesAt(place),
        Some(_) => Treatment::Denies,
        None if inner.selects => Treatment::Selects,
        None if inner.prepares_from.is_some() => Treatment::Prepares,
        None => Treatment::Nothing,
    }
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

    /// The place for a base chain with these rules. Each rule has its position as its handle.
    fn found(base: Vec<ForeignRule>, drops_by_policy: bool) -> Option<Place> {
        let mut chains = Chains::new();
        for (name, mut rules) in [
            ("base", base),
            ("bans", vec![specific(Effect::Deny)]),
            ("not-local", vec![specific(Effect::Return), general(Effect::Deny)]),
            ("logging", vec![general(Effect::Log)]),
            ("reject", vec![general(Effect::Deny)]),
            ("zones", vec![specific(Effect::Other), jump("public")]),
            ("public", vec![jump("bans"), general(Effect::Deny)]),
        ] {
            for (position, rule) in rules.iter_mut().enumerate() {
                rule.handle = position as u64;
            }
            chains.insert(name.to_owned(), rules);
        }
        default_deny(&chains, "base", drops_by_policy)
    }

    fn at(chain: &str, before: Option<u64>) -> Option<Place> {
        Some(Place { chain: chain.to_owned(), before })
    }

    #[test]
    fn a_chain_of_bans_denies_nothing_by_default() {
        assert_eq!(found(vec![jump("bans"), general(Effect::DenySome), jump("logging")], false), None);
    }

    #[test]
    fn all_bans_come_before_the_policy() {
        let rules = vec![jump("logging"), general(Effect::DenySome), jump("not-local"), jump("bans")];
        assert_eq!(found(rules, true), at("base", None));
    }

    #[test]
    fn the_last_logs_and_partial_rejections_belong_to_the_default() {
        assert_eq!(found(vec![jump("bans"), jump("logging"), jump("empty")], true), at("base", Some(1)));
        assert_eq!(found(vec![jump("bans"), general(Effect::DenySome)], true), at("base", Some(1)));
        assert_eq!(found(vec![jump("bans"), jump("logging"), jump("reject")], false), at("base", Some(1)));
    }

    #[test]
    fn the_bans_inside_a_zone_come_first_too() {
        let rules = vec![specific(Effect::Deny), jump("zones"), general(Effect::Deny)];
        assert_eq!(found(rules, false), at("public", Some(1)));
    }
}

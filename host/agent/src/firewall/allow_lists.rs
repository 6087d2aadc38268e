//! Finds the administrator's rules that dmux's rules make void. Pure.
//!
//! A firewall that denies by default may open a server's port only for some sources, as `ufw allow from OFFICE to any
//! port 80` does. dmux's rules stand before the default, so the clients that reach the server through dmux pass from
//! any address. The agent reports such an *allow list* to the administrator.

use dmux_nftables::foreign::{Effect, ForeignRule};

/// Whether the rules of one table accept a port only for certain sources or interfaces.
pub(super) fn has_allow_list(rules: &[ForeignRule], protocol: u8, port: u16) -> bool {
    let mut has_list = false;
    for rule in rules.iter().filter(|rule| rule.selector.names_port(protocol, port)) {
        let is_for_certain_senders = rule.selector.names_sender;
        match (&rule.effect, is_for_certain_senders) {
            (Effect::Accept, true) => has_list = true,
            // The administrator's decision about all other sources comes before dmux's rules.
            (Effect::Accept | Effect::Deny | Effect::DenySome | Effect::Enter(_), false) => return false,
            _ => {}
        }
    }
    has_list
}

#[cfg(test)]
mod tests {
    use dmux_nftables::selector::Selector;
    use dmux_wire::ipv4::{TCP, UDP};

    use super::*;

    fn web_rule(effect: Effect, names_sender: bool) -> ForeignRule {
        let selector = Selector { protocol: Some(TCP), ports: vec![80..=80, 443..=443], names_sender, port_set: None };
        ForeignRule { effect, selector, ..ForeignRule::default() }
    }

    #[test]
    fn a_list_counts_only_for_its_ports() {
        let rules = [web_rule(Effect::Accept, true)];
        assert!(has_allow_list(&rules, TCP, 443));
        assert!(!has_allow_list(&rules, TCP, 22));
        assert!(!has_allow_list(&rules, UDP, 443));
    }

    #[test]
    fn a_ban_is_no_list() {
        assert!(!has_allow_list(&[web_rule(Effect::Deny, true)], TCP, 80));
    }

    #[test]
    fn a_rule_for_all_other_visitors_stays_in_force() {
        for effect in [Effect::Accept, Effect::Deny] {
            assert!(!has_allow_list(&[web_rule(Effect::Accept, true), web_rule(effect, false)], TCP, 80));
        }
    }
}

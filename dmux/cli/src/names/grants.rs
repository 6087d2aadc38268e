//! Grants as tables and messages show them. The API, tokens and JSON have the form that [`Grant`] parses.

use dmux_controller::machines::Grant;

use super::with_protocol_name;

const SEPARATOR: &str = ", ";

/// A list of grants for people: `site 2, router 41:7` becomes `gateway 2, router 41:7 (ipv6)`.
pub fn shown_grants(list: &str) -> String {
    list.split(SEPARATOR).map(shown_grant).collect::<Vec<_>>().join(SEPARATOR)
}

fn shown_grant(text: &str) -> String {
    match text.parse() {
        Ok(Grant::Router { protocol, provider }) => {
            format!("router {}", with_protocol_name(&format!("{protocol}:{provider}")))
        }
        Ok(grant) => grant.label(),
        // A later release may have further kinds of grants.
        Err(_) => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_is_shown_as_a_gateway_and_a_protocol_with_its_name() {
        assert_eq!(shown_grants("site"), "gateway");
        assert_eq!(shown_grants("site 2, router 41:7, client"), "gateway 2, router 41:7 (ipv6), client");
    }

    #[test]
    fn an_unknown_grant_is_shown_as_it_is() {
        assert_eq!(shown_grants("relay 7"), "relay 7");
    }
}

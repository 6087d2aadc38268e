//! The guard of IPv6 sources.

use std::net::Ipv6Addr;

use dmux_tables::internal::{Ipv6GuardAction, Ipv6GuardKey};
use dmux_wire::internal::Ipv6Prefix;

use super::super::ipv6::lpm;
use super::super::{Entry, Planner};
use super::{Log, OWN, site};
use crate::selection::{LocalState, Selection};

/// Whether the entry of the longest prefix that contains `source` allows it.
fn allows(planner: &Planner, source: &str) -> bool {
    let source: Ipv6Addr = source.parse().unwrap();
    for length in (0..=128).rev() {
        let key = Ipv6GuardKey { src: lpm(Ipv6Prefix::containing(source, length)) };
        if let Some(entry) = planner.plan().table_entries().get(&key.into()) {
            return *entry == Entry::from((key, Ipv6GuardAction::AllowIpv6));
        }
    }
    false
}

#[test]
fn sources_that_no_host_has_are_denied() {
    let log = Log::new([OWN.0]);
    let mut planner = Planner::new(site(), &log.model, LocalState::new(OWN), &Selection::default());
    planner.set_ipv6(&log.model, Vec::new(), Vec::new());

    for source in ["::", "::1", "::ffff:192.0.2.1", "100::1", "100::ffff:0:0:7", "ff02::1"] {
        assert!(!allows(&planner, source), "{source}");
    }
    for source in ["2001:db8::1", "fd00::1", "64:ff9b::192.0.2.1"] {
        assert!(allows(&planner, source), "{source}");
    }
}

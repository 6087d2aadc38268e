//! One of the duties (promises) that `dmux status` checks: that the port of an anycast group is open to visitors. It
//! applies to a gateway, such as a cloud VM, that serves groups at the address of its own machine. Pure.
//!
//! The gateway cannot test its provider's firewall from inside. So the evidence is a test connection that a joined
//! server makes from outside.
//!
//! | the servers' recent tests | verdict |
//! | --- | --- |
//! | one was answered | working |
//! | there are none | unchecked |
//! | one was missed | not seen yet |
//! | several in a row were missed | failing |

use std::time::Duration;

use dmux_api::states::{FindingKind, Severity};

use super::{Failure, Verdict};
use crate::api::status::clients::{Offer, Supply};
use crate::internal::model::{GroupAddress, Transport};
use crate::machines::internal::PortReport;
use crate::problem::Problem;

/// A server tests every five minutes, and one report may be lost.
const ANSWER_FRESH_FOR: Duration = Duration::from_mins(11);
/// A server repeats a failed test every few seconds, as long as it can test at all.
const MISS_FRESH_FOR: Duration = Duration::from_secs(20);
/// Consecutive tests without an answer from which it is no chance loss.
const FAILS_AFTER: u32 = 2;

/// The first port of a group, such as `80/tcp`.
pub(super) fn name(group: GroupAddress) -> String {
    format!("{}/{}", group.address.port(), if group.transport == Transport::Tcp { "tcp" } else { "udp" })
}

/// The verdict about one group. `reports` are the servers' last tests of all ports.
pub(super) fn judge(offer: Offer<GroupAddress>, reports: &[PortReport]) -> Verdict {
    // A visit also needs a member, whose lack has a finding.
    if matches!(offer.supply, Supply::Failing) {
        return Verdict::Failing(None);
    }
    let group = offer.service;
    let own =
        reports.iter().filter(|test| test.protocol == group.transport.number() && test.port == group.address.port());

    // One answered test is enough. If another server's test fails, the fault is at that server.
    let answered = own.clone().filter(|test| test.misses == 0 && test.age <= ANSWER_FRESH_FOR);
    if let Some(age) = answered.map(|test| test.age).min() {
        return Verdict::Working { evidence: "a server's test from outside has been answered", age: Some(age) };
    }

    let missed = own.filter(|test| test.misses > 0 && test.age <= MISS_FRESH_FOR);
    let Some(PortReport { server, misses, .. }) = missed.max_by_key(|test| test.misses) else {
        return Verdict::Unchecked("the public ports that no joined server tests from outside");
    };
    if *misses < FAILS_AFTER {
        return Verdict::NotSeen(None);
    }

    let problem = Problem::new(
        format!("visitors may not reach its public port {}: the tests from {server} get no answer", name(group)),
        format!(
            "open it in the provider's firewall and in the gateway's own; if other hosts reach it, see `dmux status` on {server}"
        ),
    );
    // Only a warning, because a firewall or VPN at the server stops its tests, too.
    Verdict::Failing(Some(Failure {
        severity: Severity::Warning,
        kind: FindingKind::Port,
        other_gateway: None,
        problem,
    }))
}

#[cfg(test)]
mod tests {
    use dmux_api::states::PromiseState;

    use super::*;

    fn report(misses: u32, age: Duration) -> PortReport {
        PortReport { server: "home".into(), protocol: Transport::Tcp.number(), port: 80, misses, age }
    }

    fn state(reports: &[PortReport]) -> PromiseState {
        let web = "198.51.100.3:80/tcp".parse().unwrap();
        judge(Offer { service: web, supply: Supply::By(web) }, reports).state()
    }

    #[test]
    fn a_port_fails_with_its_second_miss() {
        assert_eq!(state(&[report(0, Duration::ZERO)]), PromiseState::Working);
        assert_eq!(state(&[report(1, Duration::ZERO)]), PromiseState::NotSeen);
        assert_eq!(state(&[report(2, Duration::ZERO)]), PromiseState::Failing);
    }

    #[test]
    fn one_answered_server_outweighs_another() {
        assert_eq!(state(&[report(9, Duration::ZERO), report(0, MISS_FRESH_FOR)]), PromiseState::Working);
    }

    #[test]
    fn old_tests_and_those_of_other_ports_say_nothing() {
        let of_udp = PortReport { protocol: Transport::Udp.number(), ..report(0, Duration::ZERO) };
        let reports = [report(0, 2 * ANSWER_FRESH_FOR), report(2, 2 * MISS_FRESH_FOR), of_udp];
        assert_eq!(state(&reports), PromiseState::Unchecked);
    }
}

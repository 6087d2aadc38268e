//! For `dmux status`: merges the findings of all gateways into one list, so that one fault is reported once. Pure.
//!
//! A finding is a problem with its cause and its remedy. Some findings are only symptoms: a gateway that answers no
//! probes, or an anycast address that does not answer a gateway's own machine (a check of the entrance). Those are
//! dropped if another finding names their cause.

use std::cmp::Reverse;

use dmux_api::states::FindingKind as Kind;
use dmux_api::v1::Finding;

use super::findings::Findings;

/// One list of the cluster's findings and those of all gateways. `all` has the findings about the cluster as a whole.
pub(super) fn merged(mut all: Findings, of_gateways: Vec<Finding>) -> Vec<Finding> {
    let (unreachable, others): (Vec<_>, Vec<_>) =
        of_gateways.into_iter().partition(|finding| finding.kind() == Kind::GatewayUnreachable);
    let (failed_entrance_checks, others): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|finding| matches!(finding.kind(), Kind::Entrance | Kind::GroupEntrance));
    all.extend(others);

    // Every gateway reports one that does not answer its probes. One such finding is enough, and none is needed if that
    // gateway itself reports that its switch is down.
    for finding in unreachable {
        if !all.has(Kind::SwitchDown, finding.gateway) && !all.has(Kind::GatewayUnreachable, finding.gateway) {
            all.extend(vec![finding]);
        }
    }

    // A check of the entrance may arrive at any gateway, and that of an anycast group also needs one of its servers. So
    // a failed check points to the upstream router only if those have no findings.
    let known: Vec<_> = all.listed().chain(&failed_entrance_checks).cloned().collect();
    let is_explained = |failed_check: &Finding| known.iter().any(|other| explains(other, failed_check));
    all.extend(failed_entrance_checks.into_iter().filter(|failed_check| !is_explained(failed_check)).collect());

    // `Kind::Entrance` is about the address at which routers and servers register. Their findings may only be its
    // effects, so it comes first within its severity.
    let mut list = all.into_list();
    list.sort_by_key(|finding| (Reverse(finding.severity()), finding.kind() != Kind::Entrance));
    list
}

/// Whether another finding can be why a check of the entrance gets no answer.
fn explains(other: &Finding, failed_check: &Finding) -> bool {
    let is_of_group = failed_check.kind() == Kind::GroupEntrance;
    match other.kind() {
        Kind::ControllerSilent | Kind::SwitchDown | Kind::SwitchRefuses => true,
        Kind::Founders | Kind::NextHop | Kind::NotAnnounced | Kind::NoGateway => true,
        Kind::Entrance | Kind::GatewayUnreachable | Kind::Tunnel | Kind::TableFull => is_of_group,
        Kind::NoMember | Kind::MemberFailing | Kind::GroupUnserved => {
            is_of_group && other.cause.contains(&failed_check.service)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use dmux_api::states::Severity;

    use super::*;
    use crate::problem::Problem;

    fn kinds_after_merge(kinds: [Kind; 2]) -> Vec<Kind> {
        let mut of_gateways = Findings::default();
        for kind in kinds {
            of_gateways.add(Severity::Warning, kind, None, || Problem::new(kind.to_string(), String::new()));
        }
        merged(Findings::default(), of_gateways.into_list()).iter().map(Finding::kind).collect()
    }

    #[test]
    fn the_entrance_is_blamed_only_if_nothing_else_explains_its_silence() {
        assert_eq!(kinds_after_merge([Kind::Entrance, Kind::NextHop]), [Kind::NextHop]);
        assert_eq!(kinds_after_merge([Kind::GroupEntrance, Kind::MemberFailing]), [Kind::MemberFailing]);
        assert_eq!(kinds_after_merge([Kind::GroupEntrance, Kind::Entrance]), [Kind::Entrance]);
        assert!(kinds_after_merge([Kind::GroupEntrance, Kind::Certificate]).contains(&Kind::GroupEntrance));
    }

    #[test]
    fn the_member_of_one_group_does_not_explain_the_silence_of_another() {
        let cause = "member 10.1.2.2:80 of 198.51.100.20:80/tcp fails its health checks".to_owned();
        let member = Finding { kind: Kind::MemberFailing.into(), cause, ..Finding::default() };
        let failed_check =
            |group: &str| Finding { kind: Kind::GroupEntrance.into(), service: group.into(), ..Finding::default() };
        assert!(explains(&member, &failed_check("198.51.100.20:80/tcp")));
        assert!(!explains(&member, &failed_check("198.51.100.20:443/tcp")));
    }

    #[test]
    fn members_that_miss_the_prefix_too_do_not_hide_that_it_is_not_routed() {
        assert_eq!(kinds_after_merge([Kind::MemberFailing, Kind::Entrance]), [Kind::Entrance, Kind::MemberFailing]);
    }
}

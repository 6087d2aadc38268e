//! Scenarios with one event in a simulated cluster, in ten variations each. The everyday tier runs the first.

use crate::common;
use std::future::Future;
use std::ops::Range;

use dmux_simtest::{
    FailoverTimes, Failure, a_clock_is_set, a_cluster_is_upgraded, a_controller_is_wiped, a_cut_off_controller_returns,
    a_gateway_id_is_copied, a_gateway_is_taken_back, a_group_outlives_its_parts, a_guest_is_revoked_by_its_operator,
    a_leader_cannot_be_called, a_leader_hangs, a_leader_loses_its_majority, a_metalink_outlasts_the_quorum,
    a_peering_breaks, a_replaced_controller_returns, a_site_of_a_peer_dies, a_snapshot_is_interrupted,
    claims_are_exact, connections_survive_disturbances, continents_agree, imports_outlast_the_quorum, keys_are_revoked,
    leadership_is_handed_over, outages_are_not_counted_as_flaps, removed_machines_stay_out,
    restarts_change_no_decision, the_quorum_is_lost, the_slow_are_not_given_up,
};

const SEEDS: u64 = 10;

fn each<F: Future<Output = Result<(), Failure>> + 'static>(story: fn(u64) -> F) {
    each_of(common::seeds(common::first(SEEDS)), story);
}

fn each_of<F: Future<Output = Result<(), Failure>> + 'static>(seeds: Range<u64>, story: fn(u64) -> F) {
    for seed in seeds {
        let told = common::simulated(seed, move || story(seed));
        if let Some(Err(failure)) = told.as_ref().filter(|told| told.is_err()) {
            panic!("{failure}");
        }
        assert!(told.is_some(), "seed {seed} panicked");
    }
}

#[test]
fn a_revocation_takes_effect_at_all_gateways_within_a_second_and_for_good() {
    each(keys_are_revoked);
}

#[test]
fn a_removed_machine_is_never_served_again() {
    each_of(common::seeds(common::first(SEEDS)), removed_machines_stay_out);
}

#[test]
fn a_controller_that_was_wiped_is_replaced_and_nothing_is_lost() {
    each(a_controller_is_wiped);
}

#[test]
fn a_wrong_clock_of_a_gateway_affects_no_registration() {
    each(a_clock_is_set);
}

#[test]
fn a_cluster_is_upgraded_one_controller_after_the_other_and_nothing_is_lost() {
    each(a_cluster_is_upgraded);
}

#[test]
fn a_copied_gateway_id_takes_nothing_and_an_operator_hands_the_gateway_over() {
    each(a_gateway_id_is_copied);
}

#[test]
fn a_gateway_taken_by_the_previous_release_is_reclaimed() {
    each(a_gateway_is_taken_back);
}

#[test]
#[ignore = "long"]
fn outages_of_gateways_are_not_charged_to_their_routers() {
    each(outages_are_not_counted_as_flaps);
}

#[test]
fn slow_paths_losses_and_pauses_end_no_registration_and_no_membership() {
    each(the_slow_are_not_given_up);
}

#[test]
fn concurrent_claims_get_exactly_the_capacity() {
    each(claims_are_exact);
}

#[test]
#[ignore = "long"]
fn controllers_on_three_continents_agree_with_default_timing() {
    each(continents_agree);
}

#[test]
#[ignore = "long"]
fn a_partitioned_controller_catches_up_without_an_election() {
    each(a_cut_off_controller_returns);
}

#[test]
#[ignore = "long"]
fn a_leader_that_hangs_is_replaced_and_follows_when_it_goes_on() {
    each(a_leader_hangs);
}

#[test]
#[ignore = "long"]
fn a_leader_that_cannot_be_called_hands_over() {
    each(a_leader_cannot_be_called);
}

#[test]
fn a_leader_without_a_majority_says_so_and_keeps_no_write_for_later() {
    each(a_leader_loses_its_majority);
}

#[test]
fn leadership_goes_to_the_controller_that_an_operator_names() {
    each(leadership_is_handed_over);
}

#[test]
#[ignore = "long"]
fn an_endpoint_keeps_its_metalink_without_a_quorum() {
    each_of(common::first(3), a_metalink_outlasts_the_quorum);
}

/// The five seeds are the kinds of loss. `DMUX_SIM_MINUTES=1440` makes each last a day.
#[test]
#[ignore = "long"]
fn clients_are_answered_during_a_long_loss_of_the_quorum() {
    each_of(common::seeds(common::first(5)), |seed| {
        let minutes =
            std::env::var("DMUX_SIM_MINUTES").map_or(dmux_tiers::size(2, 5), |text| text.parse().expect("a number"));
        the_quorum_is_lost(seed, std::time::Duration::from_mins(minutes))
    });
}

#[test]
fn a_controller_that_dies_while_it_stores_a_snapshot_comes_back() {
    each(a_snapshot_is_interrupted);
}

#[test]
fn a_replaced_controller_reports_its_replacement() {
    each(a_replaced_controller_returns);
}

/// New flows reach an active member within a second of a gateway's failure, with default timers, and within a lease
/// after a server's failure. The times are simulated, so they are the same on every machine.
#[test]
fn clients_of_a_group_recover_quickly_from_failures() {
    let mut all = Vec::new();
    for seed in common::first(SEEDS) {
        match common::simulated(seed, move || a_group_outlives_its_parts(seed)) {
            Some(Ok(deaths)) => all.push(deaths),
            Some(Err(failure)) => panic!("{failure}"),
            None => panic!("seed {seed} panicked"),
        }
    }
    let ms = std::time::Duration::from_millis;
    type Part = fn(&FailoverTimes) -> std::time::Duration;
    let parts: [(&str, Part, std::time::Duration); 5] = [
        ("member", |d| d.member, ms(3500)),
        ("join proxy", |d| d.join_proxy, ms(1000)),
        ("its members at another gateway", |d| d.rejoined, ms(3500)),
        ("rendezvous proxy", |d| d.rendezvous_proxy, ms(1000)),
        ("ingress proxy", |d| d.ingress_proxy, ms(0)),
    ];
    for (what, part, most) in parts {
        let mut times: Vec<_> = all.iter().map(part).collect();
        times.sort_unstable();
        println!("{what}: {:?} to {:?}, half within {:?}", times[0], times[times.len() - 1], times[times.len() / 2]);
        assert!(times[times.len() - 1] <= most, "{what}: {times:?}");
    }
}

#[test]
#[ignore = "long"]
fn restarts_of_controllers_and_members_change_no_decision_about_flows() {
    each(restarts_change_no_decision);
}

#[test]
#[ignore = "long"]
fn connections_through_a_group_survive_what_direct_ones_survive() {
    each_of(common::seeds(common::first(20)), connections_survive_disturbances);
}

#[test]
fn clients_leave_a_dead_site_of_a_peer_within_half_a_second() {
    each(a_site_of_a_peer_dies);
}

#[test]
#[ignore = "long"]
fn imports_stay_in_use_while_the_peering_is_broken_until_they_expire() {
    each_of(common::first(2), a_peering_breaks);
}

#[test]
#[ignore = "long"]
fn gateways_without_a_quorum_go_on_with_their_imports() {
    each_of(common::first(2), imports_outlast_the_quorum);
}

#[test]
fn a_router_moves_to_another_operator_and_its_revocation_follows_it() {
    each_of(common::first(4), a_guest_is_revoked_by_its_operator);
}

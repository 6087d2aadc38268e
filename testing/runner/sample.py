"""The sample of the Rust tests that `make test` runs. `make check` runs these binaries whole."""

# The binaries, each with the long tests that are left out. Their other tests get fewer seeds by testing/sample.rs.
SAMPLED = {
    "Rust controller/core (lib)": [
        "coordinates::tests::thousand::a_thousand_gateways_switch_over_to_coordinates_and_back_at_a_bounded_cost",
        "plan::tests::groups::members_that_join_or_leave_a_large_group_give_the_plan_from_scratch",
    ],
    "Rust dmux (it)": [
        "client_views::a_firewall_at_one_gateway_is_found_at_all",
        "client_views::a_replaced_majority_stops_announcing_and_taking_changes",
        "client_views::an_acknowledged_change_survives_a_crash_without_a_quorum",
        "client_views::causes_are_named_also_after_restarts",
        "connections::a_cut_off_gateway_finds_live_members_also_at_a_dead_controller",
        "connections::connections_survive_a_drain_an_undrain_and_a_change_of_paths",
        "endpoints::a_controller_that_restarts_finds_its_endpoints_as_they_were",
        "held_labs::the_machines_of_another_lab_outlast_its_steps",
        "i3::beside_tcp::writes_pauses_half_closes_resets_and_kills_have_the_same_results",
        "lab::clients_lose_nothing_in_the_lab_of_a_disaster",
        "lab::every_step_of_the_lab_of_an_anycast_group_holds",
        "lab::every_step_of_the_lab_of_autonomous_systems_holds",
        "lab::every_step_of_the_lab_of_machines_holds",
        "lab::every_step_of_the_lab_of_two_operators_holds",
        "lab::every_step_of_the_multicast_lab_holds",
        "lending::unused_capacity_is_lent_until_it_is_needed",
        "many::a_hundred_thousand_routers_come_through",
        "peering::a_renewal_replaces_the_connections_that_have_presented_the_old_certificate",
        "sites::three_sites_are_upgraded_replaced_and_restored_as_documented",
        "status::faults_of_controllers_and_switches_come_and_go",
    ],
    "Rust raft-store (it)": ["faults::failed_writes::a_failed_write_damages_nothing"],
    "Rust softswitch (it)": [
        "p4runtime_oracle::writes_of_the_gateway_program_with_registers_of_full_size",
        "pipeline_meters::conforming_bytes_over_ten_seconds_are_the_rate_plus_the_burst",
    ],
    "Rust testing/conformance (it)": [],
    "Rust testing/conformance (lib)": ["generate::explore::tests::generated_frames_hit_the_entries_of_the_gateway"],
    "Rust testing/simtest (it)": [],
}

//! Slow is not dead: under each hardship, no service gives anything up. `--nocapture` shows the times of recovery.

use std::time::Duration;

use dmux_lab::SwitchKind;
use dmux_lab::hardship::{self, Hardship, Service};
use dmux_lab::testing::inside;

use crate::support::DMUX;

/// Longer than any patience of dmux, except that of TCP connections.
const LONG: Duration = Duration::from_secs(20);
/// Longer than a lease, a router's expiry and the death of a next hop.
const SHORT: Duration = Duration::from_secs(6);
const WITHOUT_NEEDS: [Service; 4] =
    [Service::Tunnel, Service::Metalink, Service::TranslatedGroup, Service::DirectGroup];

fn holds(switch: SwitchKind, services: &[Service], hardship: Hardship, duration: Duration) {
    inside(|| {
        let mut folder = tempfile::tempdir().unwrap();
        folder.disable_cleanup(true);
        println!("after a failure, the logs stay in {}", folder.path().display());
        let cells = hardship::run(DMUX.as_ref(), folder.path(), switch, services, hardship, duration).unwrap();

        for cell in &cells {
            println!("{} under \"{hardship}\": back after {:.1?}", cell.service, cell.recovery);
        }
        let failed: Vec<_> = cells.iter().filter(|cell| !cell.false_failovers.is_empty()).collect();
        assert!(failed.is_empty(), "{failed:#?}");
        folder.disable_cleanup(false);
    });
}

fn all_hold(hardship: Hardship) {
    holds(SwitchKind::Embedded, &Service::ALL, hardship, LONG);
}

#[test]
#[ignore = "long"]
fn tunnels_metalinks_and_groups_hold_at_a_round_trip_of_two_seconds() {
    holds(SwitchKind::Embedded, &WITHOUT_NEEDS, Hardship::RoundTrip(Duration::from_secs(2)), SHORT);
}

#[test]
fn tunnels_metalinks_and_groups_hold_through_a_pause_of_their_gateway() {
    holds(SwitchKind::Embedded, &WITHOUT_NEEDS, Hardship::Pause, SHORT);
}

#[test]
#[ignore = "long, alone, needs nft and bird and birdc"]
fn all_services_hold_behind_a_full_buffer() {
    all_hold(Hardship::Saturation);
}

#[test]
#[ignore = "long, alone, needs nft and bird and birdc"]
fn all_services_hold_at_a_round_trip_of_700_ms() {
    all_hold(Hardship::RoundTrip(Duration::from_millis(700)));
}

#[test]
#[ignore = "long, alone, needs nft and bird and birdc"]
fn all_services_hold_at_a_round_trip_of_two_seconds() {
    all_hold(Hardship::RoundTrip(Duration::from_secs(2)));
}

#[test]
#[ignore = "long, alone, needs nft and bird and birdc"]
fn all_services_hold_at_a_loss_of_five_percent() {
    all_hold(Hardship::Loss);
}

#[test]
#[ignore = "long, alone, needs nft and bird and birdc"]
fn all_services_hold_under_a_flood() {
    all_hold(Hardship::Flood);
}

#[test]
#[ignore = "long, alone, needs nft and bird and birdc"]
fn all_services_hold_on_busy_cpus() {
    all_hold(Hardship::BusyCpus);
}

#[test]
#[ignore = "long, alone, needs nft and bird and birdc"]
fn all_services_hold_through_a_pause() {
    all_hold(Hardship::Pause);
}

#[test]
#[ignore = "long, alone, needs nft and bird and birdc and ethtool and simple_switch_grpc"]
fn all_services_hold_on_bmv2_behind_a_full_buffer() {
    holds(SwitchKind::Bmv2, &Service::ALL, Hardship::Saturation, LONG);
}

#[test]
#[ignore = "long, alone, needs nft and bird and birdc and ethtool and simple_switch_grpc"]
fn all_services_hold_on_bmv2_under_a_flood() {
    holds(SwitchKind::Bmv2, &Service::ALL, Hardship::Flood, LONG);
}

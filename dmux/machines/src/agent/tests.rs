//! Tests of the agent's core, with the settings and the daemons that it derives.

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_cli::machine_status::{Check, State};
use dmux_controller::machines::{Grant, Issue, Machine, Network, Refused, Site};
use dmux_controller::model::Fingerprint;
use dmux_host_agent::{DropCause, DropCount, DropReason, OwnServer};

use super::core::{MAX_INTERVAL, MIN_INTERVAL, TESTS_AT_MOST_EVERY, WITHOUT_SITE, Whom};
use super::silent_sites::FIRST_QUESTION_AFTER;
use super::*;
use crate::options::Options;
use crate::settings::Settings;

const START: Duration = Duration::ZERO;
const WEB: &str = "member 198.51.100.3:80/tcp";
const MAIL: &str = "member 198.51.100.3:25/tcp";
const VPN: &str = "member 198.51.100.3:51820/udp";

fn machine(name: &str, number: u8, grants: &[&str]) -> Machine {
    let grants = grants.iter().map(|grant| grant.parse().unwrap()).collect();
    Machine { name: name.to_owned(), number: number.into(), public_key: [number; 32], grants }
}

fn berlin() -> Machine {
    machine("berlin", 1, &["site 1"])
}

fn laptop() -> Machine {
    machine("laptop", 2, &["client"])
}

fn answer(own: Machine) -> Answer {
    let issuer = Fingerprint([1; 32]);
    let site = Site {
        machine: berlin(),
        host: "203.0.113.1".to_owned(),
        issuer,
        gateway: Ipv4Addr::new(198, 19, 128, 1),
        has_one_address: true,
        is_drained: false,
    };
    let issue = Issue { issuer, renew_at: 0, grants: own.grants.clone(), host: String::new() };
    let network = Network {
        own,
        prefix: "198.51.100.0/24".parse().unwrap(),
        ipv6_prefix: None,
        service: Ipv4Addr::new(198, 51, 100, 1),
        registration: Ipv4Addr::new(198, 51, 100, 2),
        certificate_lifetime_s: 86_400,
        sites: vec![site],
        last_ports: Vec::new(),
        public_groups: Vec::new(),
        machines: vec![laptop()],
    };
    Answer { network, issue, files: Vec::new(), applied: 10, has_quorum: true }
}

fn loaded(own: Machine, settings: &str) -> Event {
    let settings = toml::from_str(settings).unwrap();
    Event::Loaded(Stored { settings, answer: Some(answer(own)), ..Stored::default() })
}

fn answered(answer: Result<Answer, Refused>) -> Event {
    Event::Answered(Outcome { answer, has_controller: false, router_drops: Vec::new() })
}

fn at_berlin() -> RelayStatus {
    RelayStatus { nearest: Some(berlin().address()), ..RelayStatus::default() }
}

/// A core that has a tunnel, and whose first question is answered.
fn connected(own: Machine) -> Core {
    let mut core = Core::new(false);
    core.on_event(START, loaded(own.clone(), ""));
    core.on_event(START, Event::Relay(at_berlin()));
    core.on_event(START, answered(Ok(answer(own))));
    core
}

fn command_lines(grants: &[&str], settings: &Settings) -> Vec<String> {
    let files = Files { dir: "/etc/dmux".into() };
    let daemons = daemons::of_grants(&answer(machine("server", 3, grants)).network, settings, &[]);
    daemons.iter().map(|daemon| daemon.command_line(&files, &[]).unwrap().join(" ")).collect()
}

fn join(settings: &mut Settings, grant: &str, options: &str) {
    let options = Options::from(options.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
    settings.on_join(&grant.parse::<Grant>().unwrap(), true, None, &options);
    *settings = toml::from_str(&toml::to_string(settings).unwrap()).unwrap();
}

#[test]
fn daemons_start_with_the_first_tunnel_and_outlast_it() {
    let mut core = Core::new(false);
    let actions = core.on_event(START, loaded(laptop(), ""));
    assert!(matches!(actions[..], [Action::SetView(_), Action::Ask(_)]), "{actions:?}");

    let actions = core.on_event(START, Event::Relay(at_berlin()));
    assert!(matches!(&actions[..], [Action::Inform(_), Action::RunHosts(all)] if all.len() == 1), "{actions:?}");

    assert!(core.on_event(START, Event::Relay(RelayStatus::default())).is_empty());
    assert_eq!(core.status(START).site, None);
    assert!(matches!(core.on_event(WITHOUT_SITE, Event::Deadline)[..], [Action::Warn(_)]));
}

#[test]
fn only_changed_settings_restart_a_daemon() {
    let mut core = connected(laptop());
    assert!(matches!(core.on_event(START, loaded(laptop(), ""))[..], [Action::Ask(_)]));

    let actions = core.on_event(START, loaded(laptop(), "arguments.client = ['--mtu', '1300']"));
    assert!(matches!(actions[..], [Action::RunHosts(_), Action::Ask(_)]), "{actions:?}");
}

#[test]
fn a_further_join_counts_although_the_agent_has_a_later_answer() {
    let mut core = connected(laptop());
    core.on_event(START, answered(Ok(Answer { applied: 99, ..answer(laptop()) })));

    let actions = core.on_event(START, loaded(machine("laptop", 2, &["client", WEB]), ""));
    assert!(matches!(&actions[..], [Action::SetView(_), Action::RunHosts(all), _] if all.len() == 2), "{actions:?}");
}

#[test]
fn a_new_key_or_network_starts_the_agent_over() {
    let with_new_key = answer(Machine { public_key: [9; 32], ..laptop() });
    let mut in_new_network = answer(laptop());
    in_new_network.network.sites[0].issuer = Fingerprint([9; 32]);

    for answer in [Some(with_new_key), Some(in_new_network), None] {
        let actions = connected(laptop()).on_event(START, Event::Loaded(Stored { answer, ..Stored::default() }));
        assert!(matches!(actions[..], [Action::StartOver]), "{actions:?}");
    }
}

#[test]
fn a_connected_machine_seldom_asks_and_only_its_site() {
    let mut core = connected(laptop());
    assert_eq!(core.deadline(), Some(MAX_INTERVAL));
    let actions = core.on_event(MAX_INTERVAL, Event::Deadline);
    assert!(matches!(actions[..], [Action::Ask(Question { whom: Whom::Nearest(_), .. })]), "{actions:?}");
}

#[test]
fn a_failed_question_is_repeated_soon_although_the_tunnel_works() {
    let mut core = connected(laptop());
    core.on_event(START, answered(Err(Refused::Unreachable("no route".to_owned()))));
    assert_eq!(core.deadline(), Some(WITHOUT_SITE));
}

#[test]
fn a_disputed_map_is_put_to_all_sites_at_once() {
    let disputed = RelayStatus { is_map_disputed: true, ..at_berlin() };
    let actions = connected(laptop()).on_event(MIN_INTERVAL, Event::Relay(disputed));
    assert!(matches!(actions[..], [Action::Ask(Question { whom: Whom::All, .. })]), "{actions:?}");
}

/// The relay's status of a machine that uses berlin, while the sites with these numbers are silent.
fn with_silent_sites(numbers: &[u8]) -> Event {
    let silent_sites = numbers.iter().map(|number| machine("site", *number, &[]).address()).collect();
    Event::Relay(RelayStatus { silent_sites, ..at_berlin() })
}

#[test]
fn a_machine_asks_for_the_address_of_a_silent_site_ever_more_seldom() {
    let silence_begins = Duration::from_mins(1);
    let mut core = connected(laptop());
    core.on_event(silence_begins, with_silent_sites(&[7]));

    for seconds in [5, 10, 20, 40, 80, 160, 320, 620, 920] {
        let due = silence_begins + Duration::from_secs(seconds);
        assert_eq!(core.deadline(), Some(due));
        let actions = core.on_event(due, with_silent_sites(&[7]));
        assert!(matches!(actions[..], [Action::Ask(Question { whom: Whom::Nearest(_), .. })]), "{actions:?}");
        core.on_event(due, answered(Ok(answer(laptop()))));
    }
}

#[test]
fn a_further_silent_site_is_asked_for_soon_and_only_while_it_is_silent() {
    let mut core = connected(laptop());
    core.on_event(START, with_silent_sites(&[7]));
    core.on_event(MAX_INTERVAL, Event::Deadline);
    core.on_event(MAX_INTERVAL, answered(Ok(answer(laptop()))));

    let later = MAX_INTERVAL + Duration::from_mins(1);
    core.on_event(later, with_silent_sites(&[7, 8]));
    assert_eq!(core.deadline(), Some(later + FIRST_QUESTION_AFTER));

    core.on_event(later + MIN_INTERVAL, with_silent_sites(&[7]));
    assert_eq!(core.deadline(), Some(2 * MAX_INTERVAL));
}

#[test]
fn a_short_silence_of_a_site_costs_no_question() {
    let mut core = connected(laptop());
    assert!(core.on_event(Duration::from_secs(60), with_silent_sites(&[7])).is_empty());
    assert!(core.on_event(Duration::from_secs(62), with_silent_sites(&[])).is_empty());
    assert_eq!(core.deadline(), Some(MAX_INTERVAL));
}

#[test]
fn a_refusal_is_logged_once_and_stays_in_the_status() {
    let mut core = connected(laptop());
    let refused = || answered(Err(Refused::Final("revoked".to_owned())));
    assert!(matches!(core.on_event(START, refused())[..], [Action::Warn(_), Action::SetView(_)]));
    assert!(matches!(core.on_event(START, refused())[..], [Action::SetView(_)]));
    assert!(core.status(START).problems[0].ends_with("revoked"));
}

#[test]
fn a_site_reports_only_violations_that_keep_happening() {
    let count =
        |reason, machine, is_persistent| DropCount { cause: DropCause { reason, machine }, packets: 7, is_persistent };
    let drops = vec![
        count(DropReason::NoAnswer, Some(laptop().address()), true),
        count(DropReason::NotGranted, Some(laptop().address()), false),
        count(DropReason::Unauthenticated, None, true),
    ];
    let mut core = connected(berlin());
    let actions = core.on_event(MIN_INTERVAL, Event::Relay(RelayStatus { drops, ..at_berlin() }));

    let Some(Action::Ask(Question { whom: Whom::OwnController { report, .. }, .. })) = actions.last() else { panic!() };
    assert_eq!(report.problems, ["packets keep being dropped: 7 packets from laptop, because they answer no visitor"]);
    assert_eq!(core.status(MIN_INTERVAL).drops.len(), 3);
}

#[test]
fn each_group_keeps_its_own_options() {
    let mut settings = Settings::default();
    join(&mut settings, WEB, "--check http:/");
    join(&mut settings, MAIL, "");

    let [mail, web] = &command_lines(&[WEB, MAIL], &settings)[..] else { panic!() };
    assert!(web.contains(":80/tcp") && web.ends_with("--check http:/"), "{web}");
    assert!(mail.contains(":25/tcp") && !mail.contains("--check"), "{mail}");
    assert_ne!(device_in(web), device_in(mail), "two daemons need two devices");
}

fn device_in(command_line: &str) -> &str {
    let (_, rest) = command_line.split_once("--tun ").unwrap();
    rest.split(' ').next().unwrap()
}

#[test]
fn a_further_grant_changes_no_running_daemon() {
    let daemons = |grants: &[&str], running: &[Daemon]| {
        daemons::of_grants(&answer(machine("server", 3, grants)).network, &Settings::default(), running)
    };
    let before = daemons(&[WEB, "router 257:2"], &[]);
    let after = daemons(&[MAIL, WEB, "router 41:2", "router 257:2"], &before);

    assert_eq!(after.len(), 4);
    assert!(before.iter().all(|daemon| after.contains(daemon)), "{after:?}");
}

#[test]
fn a_command_gets_no_results_from_before_its_reload() {
    let mut core = connected(laptop());
    let checked = |core: &Core| {
        Event::Checked(Round { plan: core.plan().unwrap(), checks: vec![Check::works("IPv6")], tests: Vec::new() })
    };
    core.on_event(START, checked(&core));
    assert_eq!(core.status(START).checks, Some(vec![Check::works("IPv6")]));

    let late = checked(&core);
    core.on_event(START, loaded(laptop(), ""));
    core.on_event(START, late);
    assert_eq!(core.status(START).checks, None);
}

#[test]
fn a_lost_tunnel_hides_the_earlier_successes() {
    let mut core = connected(laptop());
    core.on_event(
        START,
        Event::Checked(Round { plan: core.plan().unwrap(), checks: vec![Check::works("IPv6")], tests: Vec::new() }),
    );
    core.on_event(START, Event::Relay(RelayStatus::default()));

    let [check] = &core.machine_status().checks[..] else { panic!() };
    assert_eq!(check.state, State::Failing);
    assert!(check.remedy.contains("UDP 51705"), "{check:?}");
}

#[test]
fn options_of_an_earlier_release_stay_with_the_groups_of_that_time() {
    let file =
        "serves_anybody = false\n[ports]\n'198.51.100.3:80/tcp' = 8080\n[arguments]\nmember = ['--check', 'http:/']";
    let mut settings = toml::from_str(file).unwrap();
    join(&mut settings, VPN, "");

    let common = "--at-own-gateways --credentials /etc/dmux/machine";
    assert_eq!(
        command_lines(&[WEB, VPN], &settings),
        [
            format!("member --group 198.51.100.3:80/tcp --server 198.19.0.3:8080 {common} --check http:/"),
            format!("member --group 198.51.100.3:51820/udp --server 198.19.0.3:51820 {common}"),
        ]
    );
}

#[test]
fn an_option_of_the_owner_replaces_that_of_the_agent() {
    let mut settings = Settings::default();
    join(&mut settings, "client", "--mtu=1300 --open 22/tcp --open 80/tcp");
    assert_eq!(
        command_lines(&["client"], &settings),
        [
            "client --service 198.51.100.1 --inbound no --identity /etc/dmux/machine/client-identity --mtu=1300 --open 22/tcp \
          --open 80/tcp"
        ]
    );
}

#[test]
fn an_ipv6_router_is_closed_with_and_without_a_routed_prefix() {
    for options in ["", "--prefix 2001:db8:7::/48"] {
        let mut settings = Settings::default();
        join(&mut settings, "router 41:2", options);

        let line = &command_lines(&["router 41:2"], &settings)[0];
        assert!(line.contains("--only-joined") && line.contains("--internet-only"), "{line}");
        assert_eq!(line.contains("--masquerade"), options.is_empty());
    }
}

#[test]
fn an_owners_neighbours_replace_the_automatic_ones_under_each_name_of_the_option() {
    for name in ["--neighbour", "--neighbor", "--peer"] {
        let mut settings = Settings::default();
        join(&mut settings, "router 41:2", &format!("--prefix 2001:db8:7::/48 {name} 192.0.2.9"));

        let line = &command_lines(&["router 41:2"], &settings)[0];
        assert!(line.contains(&format!("{name} 192.0.2.9")) && !line.contains("auto"), "{line}");
    }
}

fn own_server(settings: &Settings, network: &Network) -> OwnServer {
    daemons::own_ports(&daemons::of_grants(network, settings, &[])).servers[0]
}

#[test]
fn a_group_that_is_widened_later_opens_no_further_port() {
    let mut network = answer(machine("server", 3, &[WEB])).network;
    let group = WEB.parse::<Grant>().unwrap().group().unwrap();
    network.last_ports = vec![(group, 81)];
    let mut settings = Settings::default();
    settings.grant_ports_of_earlier_joins(&network);

    network.last_ports = vec![(group, 5432)];
    settings.grant_ports_of_earlier_joins(&network);
    assert_eq!(own_server(&settings, &network).group.last, 81);

    settings.grant_ports(group, &network);
    assert_eq!(own_server(&settings, &network).group.last, 5432);
}

#[test]
fn only_a_tcp_server_at_another_port_sees_its_visitors_also_after_new_options() {
    for (grant, is_direct) in [(WEB, true), (VPN, false)] {
        let mut settings = Settings::default();
        settings.on_join(&grant.parse().unwrap(), true, Some(8080), &Options::default());
        join(&mut settings, grant, "--weight 2");

        let server = own_server(&settings, &answer(machine("server", 3, &[grant])).network);
        assert_eq!((server.first_port, server.is_direct), (8080, is_direct), "{grant}");
    }
}

#[test]
fn the_switches_reach_a_router_at_the_port_that_its_owner_has_chosen() {
    let mut settings = Settings::default();
    join(&mut settings, "router 41:2", "--port 7000");
    let daemons = daemons::of_grants(&answer(machine("server", 3, &["router 41:2"])).network, &settings, &[]);
    assert_eq!(daemons::own_ports(&daemons).routers, [7000]);
}

#[test]
fn a_flood_of_status_commands_makes_servers_test_only_now_and_then() {
    let mut core = connected(laptop());
    let mut orders_at = |now| {
        let actions = core.on_event(now, Event::TestsWanted);
        actions.iter().filter(|action| matches!(action, Action::SetView(_))).count()
    };
    assert_eq!(orders_at(START), 1);
    assert_eq!(orders_at(START + TESTS_AT_MOST_EVERY / 2), 0);
    assert_eq!(orders_at(START + TESTS_AT_MOST_EVERY), 1);
}

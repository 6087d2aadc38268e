//! A controller and the adapter in front of a stand-in for the driver, which passes no packets.

use std::fs;

use dmux_lab::{Testbed, free_link};
use dmux_tofino_testing::StandIn;
use tempfile::TempDir;

use super::{copy_program, guide_command, guide_configuration};
use crate::support::{Api, Process, free_addresses, get, outcome_at, run_at, succeed, testbed, wait};

/// The guide's gateway, at free addresses.
struct Gateway {
    controller: Process,
    adapter: Process,
    driver: StandIn,
    api: String,
    _dir: TempDir,
}

impl Gateway {
    /// `prepare` may change the files before the daemons start.
    fn start(prepare: impl FnOnce(&Testbed)) -> Self {
        Self::start_with_files(&[], prepare)
    }

    /// Gives the adapter further options, each with the name of a file that `prepare` makes.
    fn start_with_files(options: &[(&str, &str)], prepare: impl FnOnce(&Testbed)) -> Self {
        let (dir, testbed) = testbed();
        let [p4runtime, api, raft] = &free_addresses(3)[..] else { unreachable!() };
        let configuration = guide_configuration()
            .replace("127.0.0.1:9559", &p4runtime.to_string())
            .replace("127.0.0.1:51710", &api.to_string())
            .replace("127.0.0.1:51720", &raft.to_string());
        fs::write(testbed.path("controller.toml"), configuration).unwrap();
        copy_program(dir.path());
        prepare(&testbed);

        let driver = StandIn::start();
        let line = guide_command("dmux switch tofino").replace("bf_pci0", &free_link().unwrap().to_string());
        let line = format!("{line} --driver {} --p4runtime {p4runtime}", driver.address());
        let files: Vec<_> = options.iter().map(|(option, file)| format!("{option}={}", testbed.path(file))).collect();
        let arguments: Vec<_> = line.split(' ').skip(1).chain(files.iter().map(String::as_str)).collect();
        let adapter = testbed.start("adapter", &arguments).unwrap();
        let arguments = ["controller", "--config", &testbed.path("controller.toml"), "--bootstrap"];
        let controller = testbed.start("controller", &arguments).unwrap();
        Self { controller, adapter, driver, api: api.to_string(), _dir: dir }
    }

    /// Waits until the chip has the controller's plan, as a new read of the chip confirms.
    fn wait_until_programmed(&self) {
        Api::new(self.api.parse().unwrap()).synced();
        wait("the switch matches the plan", || self.said("switch validate").contains("matches the plan").then_some(()));
    }

    fn said(&self, line: &str) -> String {
        outcome_at(&self.api, line).text
    }

    /// Waits until `dmux status` has these words, however it wraps its lines.
    fn wait_for_status(&self, words: &str) {
        let status = || self.said("status").split_whitespace().collect::<Vec<_>>().join(" ");
        wait(words, || status().contains(words).then_some(()));
    }
}

#[test]
fn the_chip_is_loaded_once_for_each_start_of_the_driver() {
    let mut gateway = Gateway::start(|_| {});
    gateway.wait_until_programmed();
    // Its entry has arguments that the chip does not store.
    run_at(&gateway.api, "group create 198.51.100.20:80/tcp --name web");
    let links: Vec<_> =
        get(&gateway.api, "ports").as_array().unwrap().iter().map(|port| port["link"].clone()).collect();
    assert_eq!(links, ["up", "up"]);

    gateway.adapter.restart().unwrap();
    gateway.wait_until_programmed();
    gateway.controller.restart().unwrap();
    gateway.wait_until_programmed();
    assert_eq!(gateway.driver.loads(), 1);

    gateway.driver.stop();
    gateway.wait_for_status(&format!("driver at {} does not answer", gateway.driver.address()));
    gateway.driver.restart();
    gateway.wait_until_programmed();
    assert_eq!(gateway.driver.loads(), 1);
}

#[test]
#[ignore = "check"]
fn the_uplink_keeps_its_capacity_through_a_restart_of_the_driver() {
    let mut gateway = Gateway::start(|_| {});
    wait("the uplink has a capacity", || gateway.controller.log().contains("75 Gbit/s").then_some(()));

    // The new driver has no program at first, so the adapter cannot report the ports' speeds.
    gateway.driver.stop();
    gateway.wait_for_status(&format!("driver at {} does not answer", gateway.driver.address()));
    gateway.driver.restart();
    gateway.wait_until_programmed();

    assert!(!gateway.controller.log().contains("unlimited"), "{}", gateway.controller.log());
}

#[test]
fn the_status_names_a_program_that_the_driver_refuses() {
    let gateway =
        Gateway::start(|testbed| fs::write(testbed.path("tofino-configs/gateway.tofino.bin"), "garbage").unwrap());
    gateway.wait_for_status("refused the program");
}

#[test]
fn the_status_names_the_right_cpu_port() {
    let gateway = Gateway::start(|testbed| {
        let file = testbed.path("controller.toml");
        fs::write(&file, fs::read_to_string(&file).unwrap().replace("cpu_port = 320", "cpu_port = 192")).unwrap();
    });
    gateway.wait_for_status("its CPU port is 320, not 192");
    assert_eq!(gateway.driver.loads(), 0);
}

const TLS_OF_ADAPTER: [(&str, &str); 3] =
    [("--tls-cert", "switch/switch.crt"), ("--tls-key", "switch/switch.key"), ("--tls-ca", "switch/ca.crt")];

const TLS_OF_CONTROLLER: &str = r#"
[switch.tls]
cert = "own/controller.crt"
key = "own/controller.key"
ca = "own/ca.crt"
name = "switches.dmux"
"#;

/// The controller's certificate is of the CA `issuer`, and the adapter's is of the CA `machines`.
fn use_tls(testbed: &Testbed, issuer: &str) {
    for authority in ["machines", "strangers"] {
        succeed(&["ca", "init", "--out", &testbed.path(authority)]);
    }
    succeed(&["ca", "switch", "--ca", &testbed.path("machines"), "--name", "s1", "--out", &testbed.path("switch")]);
    succeed(&["ca", "controller", "--ca", &testbed.path(issuer), "--name", "c1", "--out", &testbed.path("own")]);
    fs::copy(testbed.path("switch/ca.crt"), testbed.path("own/ca.crt")).unwrap();

    let file = testbed.path("controller.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + TLS_OF_CONTROLLER).unwrap();
}

#[test]
fn with_tls_the_adapter_serves_its_own_controller() {
    let gateway = Gateway::start_with_files(&TLS_OF_ADAPTER, |testbed| use_tls(testbed, "machines"));
    gateway.wait_until_programmed();
}

#[test]
fn with_tls_a_stranger_loads_nothing() {
    let gateway = Gateway::start_with_files(&TLS_OF_ADAPTER, |testbed| use_tls(testbed, "strangers"));
    wait("the adapter rejects the certificate", || {
        gateway.adapter.log().contains("refused a connection").then_some(())
    });
    assert_eq!(gateway.driver.loads(), 0);
}

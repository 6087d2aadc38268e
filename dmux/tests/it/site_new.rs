//! `dmux site new` writes a configuration that works as it is, or writes nothing and names the remedy.

use std::fs;
use std::path::Path;

use dmux_controller::config::ConfigFile;
use dmux_lab::machine::HERE;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, bridge, cable};
use tempfile::TempDir;

use crate::support::namespace::inside;
use crate::support::{DMUX, Process, wait};

/// Machines on one LAN, with a shared folder. Machine N has the addresses 10.0.0.N and fd00::N, and its controller's
/// credentials in `certN`. The providers' CA is in `providers`.
struct Lan {
    folder: TempDir,
    machines: Vec<NetNamespace>,
}

impl Lan {
    fn new(count: usize) -> Self {
        bridge(HERE, "lan").unwrap();
        let machine = |n| {
            let machine = NetNamespace::new().unwrap();
            let eth0 = End::of(&machine, "eth0").address(format!("10.0.0.{n}"), 24).address(format!("fd00::{n}"), 64);
            cable(End::here(format!("m{n}")).in_bridge("lan"), eth0).unwrap();
            machine
        };
        let lan = Self { folder: tempfile::tempdir().unwrap(), machines: (1..=count).map(machine).collect() };
        for ca in ["controllers", "providers"] {
            lan.run(1, &format!("ca init --out {ca} --name {ca}")).unwrap();
        }
        for n in 1..=count {
            lan.run(1, &format!("ca controller --ca controllers --name g{n} --host fd00::{n} --out cert{n}")).unwrap();
        }
        lan
    }

    fn dir(&self) -> &Path {
        self.folder.path()
    }

    /// The output of a command of dmux, or its error message.
    fn run(&self, machine: usize, arguments: &str) -> Result<String, String> {
        let mut dmux = self.machines[machine - 1].command(DMUX);
        let outcome = dmux_lab::outcome(dmux.args(arguments.split_whitespace()).current_dir(self.dir())).unwrap();
        if outcome.is_success() { Ok(outcome.text) } else { Err(outcome.text) }
    }

    /// Writes the configuration of machine N to `siteN`.
    fn site_new(&self, n: usize, more: &str) -> Result<String, String> {
        let gateway = format!("--id {n} --name g{n} --address 10.0.0.10{n} --interface eth0 --next-hop 10.0.0.254");
        self.run(n, &format!("site new {gateway} --out site{n} {more}"))
    }

    fn config(&self, n: usize) -> ConfigFile {
        let path = self.dir().join(format!("site{n}/controller.toml"));
        ConfigFile::parse(&fs::read_to_string(&path).unwrap(), &path).unwrap()
    }

    /// Writes a configuration, and starts the controller by the printed command.
    fn start(&self, n: usize, more: &str) -> Process {
        let printed = self.site_new(n, &format!("--credentials cert{n} --ca-cert providers/ca.crt {more}")).unwrap();
        let arguments = printed.lines().find_map(|line| line.strip_prefix("  dmux controller")).unwrap();
        let mut shell = self.machines[n - 1].command("sh");
        shell.args(["-c", &format!("exec \"$0\" controller {arguments}"), DMUX]).current_dir(self.dir());
        Process::spawn(self.dir(), &format!("controller{n}"), &shell).unwrap()
    }

    fn wait_for_nodes(&self, machine: usize, count: usize) {
        wait("the nodes form a cluster", || {
            let nodes = self.run(machine, "get nodes -o wide").ok()?;
            (nodes.contains("leader") && nodes.matches(":51720").count() == count).then_some(())
        });
    }
}

#[test]
#[ignore = "check"]
fn controllers_with_ipv6_addresses_form_a_cluster_and_another_joins() {
    inside(|| {
        let lan = Lan::new(3);
        let _first = [1, 2].map(|n| lan.start(n, "--controller 1=[fd00::1]:51720,2=[fd00::2]:51720"));
        lan.wait_for_nodes(1, 2);
        let _third = lan.start(3, "--join [fd00::1]:51720");
        lan.wait_for_nodes(3, 3);
        let read = |file| fs::read(lan.dir().join(file)).ok();
        assert_eq!(read("site3/authority/ca.crt"), read("providers/ca.crt"));
        assert_eq!(read("site3/authority/ca.key"), None);
    });
}

#[test]
fn a_site_that_would_not_work_is_not_written() {
    inside(|| {
        let lan = Lan::new(1);
        for (more, remedy) in [
            ("--ca-cert cert1/ca.crt", "this is the controllers' CA"),
            ("--ca-cert providers/ca.key", "--ca-cert: providers/ca.key"),
            ("--ca-cert absent", "cannot be read"),
            ("--controller 1=fd00::1:51720", "in brackets"),
            ("--access eth0,egress-link=1gbit", "is a port already"),
            ("--access eth9", "eth9"),
            ("--access lo,egress-link=fast", "fast"),
            ("--join 10.0.0.2", "write HOST:PORT"),
            ("--join [fe80::2]:51720", "link-local"),
            ("--join [fd01::2]:51720", "no route"),
            ("--join 10.0.0.1:51720", "this controller's own address"),
            ("--controller 1=10.0.0.1:9559", "give another one"),
        ] {
            let error = lan.site_new(1, &format!("--credentials cert1 {more}")).unwrap_err();
            assert!(error.contains(remedy), "{more}: {error}");
        }
        let error = lan.site_new(1, "--credentials controllers").unwrap_err();
        assert!(error.contains("there is no controller.crt"), "{error}");
        assert!(!lan.dir().join("site1").exists());

        lan.run(1, "ca init --out site1/authority --name other").unwrap();
        let error = lan.site_new(1, "--ca-cert providers/ca.crt").unwrap_err();
        assert!(error.contains("has another certificate"), "{error}");
    });
}

#[test]
#[ignore = "check"]
fn the_authority_of_other_sites_may_be_copied_afterwards() {
    inside(|| {
        let lan = Lan::new(1);
        for others in ["--join 10.0.0.2:51720", "--controller 1=10.0.0.1:51720,2=10.0.0.2:51720"] {
            lan.site_new(1, &format!("--credentials cert1 {others}")).unwrap();
            let check = || lan.run(1, "controller --check site1/controller.toml");
            assert!(check().is_err_and(|error| error.contains("authority/ca.crt")), "{others}: no CA of its own");
            std::fs::copy(lan.dir().join("providers/ca.crt"), lan.dir().join("site1/authority/ca.crt")).unwrap();
            assert!(!check().is_err_and(|error| error.contains("authority/ca.crt")));
            std::fs::remove_dir_all(lan.dir().join("site1")).unwrap();
        }
    });
}

#[test]
fn the_configuration_fits_the_machine() {
    inside(|| {
        let lan = Lan::new(2);
        lan.machines[0].ip("link set eth0 mtu 1460").unwrap();
        cable(End::of(&lan.machines[0], "eth1"), End::of(&lan.machines[0], "eth2")).unwrap();
        let printed = lan.site_new(1, "--credentials cert1 --access eth1,egress-link=1gbit --access eth2").unwrap();
        assert!(printed.contains("--port 1@eth0 --port 2@eth1,egress-link=1gbit --port 3@eth2\n"), "{printed}");
        let config = lan.config(1);
        assert_eq!(config.site.access_links[0].ports, [2, 3]);
        assert_eq!(config.site.next_hops["upstream"].mtu, 1460);
        assert_eq!(config.cluster.members["1"], "10.0.0.1:51720", "reachable without a default route");
        assert!(lan.dir().join("site1/authority/ca.key").exists(), "a site that starts alone creates the CA");

        // This machine has the address of the lost node 7.
        lan.machines[1].ip("link set eth0 mtu 9000").unwrap();
        let first = "--controller 7=10.0.0.2:51720,8=10.0.0.8:51720";
        let printed = lan.site_new(2, &format!("--credentials cert2 --ca-cert providers/ca.crt {first}")).unwrap();
        assert!(printed.contains("--join 10.0.0.8:51720"), "{printed}");
        assert_eq!(lan.config(2).site.next_hops["upstream"].mtu, 1500);
    });
}

#[test]
fn a_user_without_privileges_can_write_the_configuration() {
    inside(|| {
        let lan = Lan::new(1);
        let mut unprivileged = lan.machines[0].command("setpriv");
        unprivileged.args(["--bounding-set=-all", "--inh-caps=-all", DMUX]).current_dir(lan.dir());
        let arguments = "site new --name g1 --address 10.0.0.101 --interface eth0 --next-hop 10.0.0.254 --out site1";

        let outcome = dmux_lab::outcome(unprivileged.args(arguments.split_whitespace())).unwrap();

        assert!(outcome.is_success(), "{}", outcome.text);
        assert!(lan.dir().join("site1/controller.toml").exists());
    });
}

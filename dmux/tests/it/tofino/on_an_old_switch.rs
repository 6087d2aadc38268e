//! The guide's commands on a switch with an old kernel or an old chip, in front of the stand-in for the driver.

use std::fs;
use std::process::Command;

use dmux_lab::{Testbed, run};
use dmux_tofino_testing::{StandIn, imitate_linux_4_14};
use tempfile::TempDir;

use super::{add_cpu_interface, copy_program, guide_command, guide_configuration};
use crate::support::namespace::{Host, inside, ip};
use crate::support::{Api, DMUX, Process, wait};

const API: &str = "127.0.0.1:51710";
const CONNECTED: &str = "connected to the driver";

/// A switch after step 1 of the guide, in the test's namespace.
struct Switch {
    driver: StandIn,
    dir: TempDir,
}

impl Switch {
    fn new() -> Self {
        add_cpu_interface();
        Self { driver: StandIn::start(), dir: tempfile::tempdir().unwrap() }
    }

    /// A line that begins with `dmux`.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(DMUX);
        command.args(line.split(' ').skip(1)).current_dir(&self.dir);
        command
    }

    fn spawn(&self, name: &str, line: &str) -> Process {
        Process::spawn(self.dir.path(), name, &self.command(line)).unwrap()
    }

    fn adapter_line(&self) -> String {
        format!("{} --driver {}", guide_command("dmux switch tofino"), self.driver.address())
    }

    /// Starts an adapter to which sysfs shows this PCI id behind the CPU interface.
    fn spawn_adapter_on(&self, vendor: u16, device: u16, options: &str) -> Process {
        let pci_device = self.dir.path().join("interfaces/bf_pci0/device");
        fs::create_dir_all(&pci_device).unwrap();
        fs::write(pci_device.join("vendor"), format!("{vendor:#06x}\n")).unwrap();
        fs::write(pci_device.join("device"), format!("{device:#06x}\n")).unwrap();

        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", r#"mount --bind interfaces /sys/class/net && exec "$0" "$@""#, DMUX]);
        command.args(self.adapter_line().split(' ').skip(1)).args(options.split_whitespace()).current_dir(&self.dir);
        Process::spawn(self.dir.path(), "adapter", &command).unwrap()
    }
}

fn wait_for_log(process: &Process, words: &str) {
    wait(words, || process.log().contains(words).then_some(()));
}

#[test]
fn adapter_controller_and_commands_work_on_linux_4_14() {
    inside(|| {
        let switch = Switch::new();
        imitate_linux_4_14();
        copy_program(switch.dir.path());
        fs::write(switch.dir.path().join("controller.toml"), guide_configuration()).unwrap();
        run(&mut switch.command(guide_command("dmux ca init"))).unwrap();

        let _adapter = switch.spawn("adapter", &switch.adapter_line());
        let mut controller = switch.spawn("controller", guide_command("dmux controller"));
        Api::new(API.parse().unwrap()).synced();
        run(&mut switch.command("dmux group create 198.51.100.20:80/tcp --name web")).unwrap();
        run(&mut switch.command("dmux backup state.backup")).unwrap();

        controller.restart().unwrap();
        Api::new(API.parse().unwrap()).synced();
        assert!(run(&mut switch.command("dmux get groups")).unwrap().contains("web"));
        wait("the switch matches the plan", || run(&mut switch.command("dmux switch validate")).ok());
    });
}

/// The switch's computer may also run a gateway without the chip, which is set up as in docs/guide/sites.md.
#[test]
fn the_embedded_switch_works_on_linux_4_14() {
    inside(|| {
        let switch = Switch::new();
        let router = Host::unplugged();
        router.plug(1, "eth0");
        router.ip("address add 10.0.1.254/24 dev cable1");
        ip("address add 10.0.1.10/24 dev eth0");
        ip("route add default via 10.0.1.254");

        imitate_linux_4_14();
        let site =
            "dmux site new --name berlin --address 10.0.1.1 --interface eth0 --prefix 198.51.100.0/24 --out dmux";
        run(&mut switch.command(site)).unwrap();
        let mut embedded = dmux_lab::Switch::new().unwrap();
        embedded.p4runtime = "127.0.0.1:9559".parse().unwrap();
        embedded.add_port(1, &"eth0");
        let testbed = Testbed::new(DMUX.as_ref(), switch.dir.path()).unwrap();
        let _embedded = testbed.start_switch("switch", &embedded).unwrap();
        let _controller = switch.spawn("controller", "dmux controller --config dmux/controller.toml --bootstrap");

        wait("the router answers through the switch", || {
            let next_hops = run(&mut switch.command("dmux get next-hops")).ok()?;
            next_hops.split_whitespace().any(|word| word == "reachable").then_some(())
        });
    });
}

#[test]
fn a_chip_of_revision_a0_is_used_only_if_the_operator_allows_it() {
    inside(|| {
        let switch = Switch::new();
        let refusing = switch.spawn_adapter_on(0x1d1c, 0x0001, "");
        wait_for_log(&refusing, "give --allow-a0");
        assert!(!refusing.log().contains(CONNECTED));
        drop(refusing);

        wait_for_log(&switch.spawn_adapter_on(0x1d1c, 0x0001, "--allow-a0"), CONNECTED);
    });
}

#[test]
fn a_chip_of_revision_b0_is_used() {
    inside(|| {
        let switch = Switch::new();
        let adapter = switch.spawn_adapter_on(0x1d1c, 0x0010, "");
        wait_for_log(&adapter, CONNECTED);
        assert!(adapter.log().contains("is of revision B0"));
    });
}

#[test]
fn a_cpu_interface_that_is_an_ordinary_nic_is_named() {
    inside(|| {
        let switch = Switch::new();
        wait_for_log(&switch.spawn_adapter_on(0x8086, 0x1533, ""), "8086:1533, which is no Tofino 1");
    });
}

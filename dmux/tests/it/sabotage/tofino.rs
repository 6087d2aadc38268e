//! The gateway of docs/guide/tofino.md, on the stand-in for the driver.
//!
//! The stand-in passes no packets, so every client would fail, and the status must never say that all is well. Without a
//! fault it says that no frame comes back. With one, it has to name that in other words. Mistakes that only packets
//! reveal, such as a wrong address of the next hop, cannot be told apart here.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use dmux_tofino_testing::StandIn;
use rustix::process::Signal;
use tempfile::TempDir;

use super::mistakes::{files_with_a_wrong_key, files_without_a_key, mistype, spoilt_options};
use super::{Moment, PAUSE, SETTLES_WITHIN, Status, WITHIN, sabotaged_dmux};
use crate::support::namespace::{inside, ip};
use crate::support::{DMUX, PATIENCE, Process};
use crate::tofino::{add_cpu_interface, copy_program, guide_command, guide_configuration};

const NO_FRAME: &str = "no frame that the controller has sent into it has come back";
const NO_ADAPTER: &str = "cannot connect to the switch";
const NO_CONTROLLER: &str = "127.0.0.1:51710";
const NO_DRIVER: &str = "driver at";
const BINARY: &str = "tofino-configs/gateway.tofino.bin";

#[derive(Debug, Clone, Copy)]
enum Daemon {
    Adapter,
    Controller,
}

#[derive(Debug)]
enum Change {
    /// Of the adapter.
    Arguments(Vec<String>),
    /// Of the controller.
    File(String),
    Stopped(Daemon),
    Frozen(Daemon),
    DriverStopped,
    DriverFrozen,
    CpuInterfaceDown,
    NoLink(u32),
    DamagedProgram,
}

struct Fault {
    what: String,
    change: Change,
    /// The words by which a status names it, unless a daemon refuses to start.
    name: String,
}

impl Fault {
    fn new(what: impl Into<String>, change: Change, name: impl Into<String>) -> Self {
        Self { what: what.into(), change, name: name.into() }
    }
}

struct Gateway {
    /// `None` while it is to be started.
    adapter: Option<Process>,
    controller: Option<Process>,
    arguments: Vec<String>,
    driver: StandIn,
    folder: TempDir,
}

impl Gateway {
    /// Only the driver runs yet.
    fn new() -> Self {
        add_cpu_interface();

        let folder = tempfile::tempdir().unwrap();
        copy_program(folder.path());
        fs::write(folder.path().join("controller.toml"), guide_configuration()).unwrap();
        let authority = arguments_of(guide_command("dmux ca init"));
        dmux_lab::run(Command::new(DMUX).args(authority).current_dir(&folder)).unwrap();

        let mut gateway =
            Self { adapter: None, controller: None, arguments: Vec::new(), driver: StandIn::start(), folder };
        gateway.arguments = gateway.right_arguments();
        gateway
    }

    fn right_arguments(&self) -> Vec<String> {
        arguments_of(&format!("{} --driver {}", guide_command("dmux switch tofino"), self.driver.address()))
    }

    fn spawn(&self, name: &str, arguments: &[String]) -> Process {
        let mut command = Command::new(sabotaged_dmux());
        Process::spawn(self.folder.path(), name, command.args(arguments).current_dir(&self.folder)).unwrap()
    }

    /// Starts the daemons that have no process, or whose process has ended.
    fn start(&mut self) {
        if !self.runs(Daemon::Adapter) {
            self.adapter = Some(self.spawn("adapter", &self.arguments));
        }
        if !self.runs(Daemon::Controller) {
            self.controller = Some(self.spawn("controller", &arguments_of(guide_command("dmux controller"))));
        }
    }

    fn process(&mut self, daemon: Daemon) -> &mut Option<Process> {
        match daemon {
            Daemon::Adapter => &mut self.adapter,
            Daemon::Controller => &mut self.controller,
        }
    }

    fn runs(&mut self, daemon: Daemon) -> bool {
        self.process(daemon).as_mut().is_some_and(|process| process.check().is_ok())
    }

    fn wipe(&mut self) {
        self.adapter = None;
        self.controller = None;
        self.driver.restart();
        // It is missing before the first start.
        let _ = fs::remove_dir_all(self.folder.path().join("data"));
    }

    fn set_arguments(&mut self, arguments: Vec<String>) {
        self.arguments = arguments;
        self.adapter = None;
    }

    fn set_file(&mut self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.folder.path().join(name), content).unwrap();
        self.controller = None;
    }

    /// Also starts the daemons, unless the change stops them.
    fn cause(&mut self, change: &Change) {
        match change {
            Change::Arguments(arguments) => self.set_arguments(arguments.clone()),
            Change::File(text) => self.set_file("controller.toml", text),
            Change::DriverStopped => self.driver.stop(),
            Change::DriverFrozen => self.driver.set_frozen(true),
            Change::CpuInterfaceDown => drop(ip("link set bf_pci0 down")),
            Change::NoLink(port) => self.driver.set_link(*port, false),
            Change::DamagedProgram => self.set_file(BINARY, "garbage"),
            Change::Stopped(_) | Change::Frozen(_) => {}
        }

        self.start();
        match change {
            Change::Stopped(daemon) => *self.process(*daemon) = None,
            Change::Frozen(daemon) => self.process(*daemon).as_ref().unwrap().signal(Signal::STOP).unwrap(),
            _ => {}
        }
    }

    fn repair(&mut self, change: &Change) {
        match change {
            Change::Arguments(_) => self.set_arguments(self.right_arguments()),
            Change::File(_) => self.set_file("controller.toml", guide_configuration()),
            Change::Stopped(_) => {}
            Change::Frozen(daemon) => self.process(*daemon).as_ref().unwrap().signal(Signal::CONT).unwrap(),
            Change::DriverStopped => self.driver.restart(),
            Change::DriverFrozen => self.driver.set_frozen(false),
            Change::CpuInterfaceDown => drop(ip("link set bf_pci0 up")),
            Change::NoLink(port) => self.driver.set_link(*port, true),
            Change::DamagedProgram => {
                self.set_file(BINARY, fs::read(format!("{}.tofino.bin", dmux_tofino_testing::PROGRAM)).unwrap());
                self.driver.restart();
            }
        }
        self.start();
    }

    /// A daemon that refuses its options or its file says why, and the status can only miss it.
    fn name_of<'a>(&mut self, fault: &'a Fault) -> &'a str {
        if !self.runs(Daemon::Controller) {
            return NO_CONTROLLER;
        }
        if self.runs(Daemon::Adapter) { &fault.name } else { NO_ADAPTER }
    }

    /// Asks for the status until its findings are right, all is well, or the time is over. Returns the last one.
    fn watch(&self, within: Duration, are_right: impl Fn(&str) -> bool) -> Result<Status, Status> {
        let began = Instant::now();
        loop {
            let status = Status::of(Command::new(DMUX).arg("status"));
            if status.is_well() {
                return Err(status);
            }
            if are_right(&status.findings().split_whitespace().collect::<Vec<_>>().join(" ")) {
                return Ok(status);
            }
            if began.elapsed() >= within {
                return Err(status);
            }
            std::thread::sleep(PAUSE);
        }
    }
}

fn arguments_of(command: &str) -> Vec<String> {
    command.split(' ').skip(1).map(str::to_owned).collect()
}

/// Each option of the guide missing and mistyped, each further default changed, and the ports of the guide's table of errors.
fn wrong_options(gateway: &Gateway) -> Vec<Fault> {
    let right = gateway.right_arguments();
    let mut faults = Vec::new();
    let mut add = |what: String, option: &str, arguments| {
        let name = match option.trim_start_matches('-').split_once(' ').unwrap() {
            ("cpu-interface", _) => "--cpu-interface",
            ("port", "2/0@100g") => "has no port 4",
            ("port", "3/0@10g") => "has no port 8",
            ("port", _) => "orrect --port",
            ("driver", _) => NO_DRIVER,
            ("p4runtime", _) => NO_ADAPTER,
            ("device-id", _) => "`switch.device_id`",
            _ => panic!("the adapter has a new option: {option}"),
        };
        faults.push(Fault::new(format!("the adapter {what}"), Change::Arguments(arguments), name));
    };

    for line in spoilt_options(&right) {
        add(line.what, &line.option, line.arguments);
    }
    for (at, port) in right.iter().enumerate().filter(|(_, argument)| argument.contains('@')) {
        let mut moved = right.clone();
        moved[at] = format!("1{port}");
        add(format!("has --port {}", moved[at]), &format!("--port {port}"), moved);
    }

    let mut further = ["--port 99/0@10g", "--port 4/1@100g", "--port 2/1@10g"].map(str::to_owned).to_vec();
    for (name, default) in defaults_of_the_adapter() {
        if !right.contains(&name) {
            further.push(format!("{name} {}", mistype(&default)));
        }
    }
    for option in further {
        let arguments = right.iter().cloned().chain(option.split(' ').map(str::to_owned)).collect();
        add(format!("also has {option}"), &option, arguments);
    }
    faults
}

/// The options whose help has a default on a line of its own.
fn defaults_of_the_adapter() -> Vec<(String, String)> {
    let help = dmux_lab::run(Command::new(DMUX).args(["switch", "tofino", "--help"])).unwrap();
    let mut defaults = Vec::new();
    let mut option = "";
    for line in help.lines().map(str::trim) {
        if line.starts_with("--") {
            option = line.split(' ').next().unwrap();
        } else if let Some(default) = line.strip_prefix("[default: ") {
            defaults.push((option.to_owned(), default.trim_end_matches(']').to_owned()));
        }
    }
    assert!(!defaults.is_empty(), "{help}");
    defaults
}

/// The keys whose values depend on the switch, wrong and missing.
fn wrong_keys(_: &Gateway) -> Vec<Fault> {
    let right = guide_configuration();
    let mut faults = Vec::new();
    for file in files_with_a_wrong_key(right).into_iter().chain(files_without_a_key(right)) {
        let name = match file.key.as_str() {
            "switch.p4runtime" => NO_ADAPTER,
            "switch.pipeline" => "`switch.pipeline`",
            "site.cpu_port" => "its CPU port is 320",
            "site.ports[0].number" | "site.ports[1].number" => "has no port",
            _ => continue,
        };
        faults.push(Fault::new(file.what, Change::File(file.text), name));
    }

    let uplink = right.replace("number = 4", "number = 2").replace("port = 4", "port = 2");
    faults.push(Fault::new("the uplink has its connector's number", Change::File(uplink), "has no port 2"));
    let lan = right.replace("number = 8", "number = 3").replace("ports = [8]", "ports = [3]");
    faults.push(Fault::new("the LAN's port has its connector's number", Change::File(lan), "has no port 3"));
    faults.push(Fault::new("the program is damaged", Change::DamagedProgram, "refused the program"));
    faults
}

fn links_and_processes(_: &Gateway) -> Vec<Fault> {
    vec![
        Fault::new("the CPU interface is down", Change::CpuInterfaceDown, "bf_pci0"),
        Fault::new("the uplink has no link", Change::NoLink(4), "port 4 of next hop upstream has no link"),
        Fault::new("the LAN has no link", Change::NoLink(8), "no port of access link lan has a link"),
        Fault::new("the driver is stopped", Change::DriverStopped, NO_DRIVER),
        Fault::new("the driver is frozen", Change::DriverFrozen, NO_DRIVER),
        Fault::new("the adapter is stopped", Change::Stopped(Daemon::Adapter), NO_ADAPTER),
        Fault::new("the adapter is frozen", Change::Frozen(Daemon::Adapter), "its switch at"),
        Fault::new("the controller is stopped", Change::Stopped(Daemon::Controller), NO_CONTROLLER),
        Fault::new("the controller is frozen", Change::Frozen(Daemon::Controller), NO_CONTROLLER),
    ]
}

fn sabotage(new: fn() -> Gateway, moment: Moment, faults_of: impl FnOnce(&Gateway) -> Vec<Fault>) {
    inside(|| {
        let mut gateway = new();
        let faults = faults_of(&gateway);
        assert!(!faults.is_empty());
        let mut wrong = Vec::new();
        if moment == Moment::Later {
            gateway.start();
            if let Err(status) = gateway.watch(PATIENCE, |findings| findings.contains(NO_FRAME)) {
                wrong.push(format!("without a fault:\n{}", status.text));
            }
        }

        for fault in &faults {
            if moment == Moment::BeforeTheFirstStart {
                gateway.wipe();
            }
            gateway.cause(&fault.change);
            std::thread::sleep(SETTLES_WITHIN);

            let name = gateway.name_of(fault);
            match gateway.watch(WITHIN - SETTLES_WITHIN, |findings| findings.contains(name)) {
                Ok(status) => println!("right: {}: {}", fault.what, status.brief()),
                Err(status) => {
                    println!("WRONG: {}: {}", fault.what, status.brief());
                    wrong.push(format!("{}:\n{}", fault.what, status.text));
                }
            }

            gateway.repair(&fault.change);
            if let Err(status) =
                gateway.watch(PATIENCE, |findings| findings.contains(NO_FRAME) && !findings.contains(name))
            {
                wrong.push(format!("after the repair of {}:\n{}", fault.what, status.text));
            }
        }
        assert!(wrong.is_empty(), "{} of {} are wrong:\n{}", wrong.len(), faults.len(), wrong.join("\n"));
    });
}

#[test]
#[ignore = "check"]
fn a_port_that_the_adapter_lacks_is_named() {
    sabotage(Gateway::new, Moment::BeforeTheFirstStart, |gateway| {
        let mut faults = wrong_options(gateway);
        faults.retain(|fault| fault.what == "the adapter lacks --port 3/0@10g");
        faults
    });
}

super::at_both_moments! {
    Gateway::new, "long",
    wrong_options: wrong_options,
    wrong_keys: wrong_keys,
    links_and_processes: links_and_processes,
}

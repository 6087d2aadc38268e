//! `dmux lab --hold`, with the commands and programs of the manual unchanged.

mod found;
mod own_table;

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use dmux_lab::wait::until;
use tempfile::TempDir;

use crate::support::shell::path_with_dmux;
use crate::support::{PATIENCE, Process, manual, reserve_processors, wait};

const PROTOCOLS: &str = "guide/protocols.md";
const I3: &str = "guide/i3.md";
const MULTICAST: &str = "guide/multicast.md";
const SOCKETS: &str = "guide/sockets.md";
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// A named block of a page.
fn block<'a>(page: &'a str, name: &str) -> &'a str {
    let mut blocks = page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    blocks.find(|(title, _)| title.split(' ').nth(1) == Some(name)).expect(name).1
}

/// A shell in a folder with the programs of a page, and a held lab.
struct Terminal {
    /// The lab, and the commands in the background.
    jobs: Vec<Process>,
    dir: TempDir,
}

impl Terminal {
    fn with_lab(line: &str, page: &str, programs: &[&str]) -> Self {
        let mut terminal = Self { jobs: Vec::new(), dir: tempfile::tempdir().unwrap() };
        for name in programs {
            fs::write(terminal.dir.path().join(name), block(page, name)).unwrap();
        }
        terminal.hold_lab(line);
        terminal
    }

    fn hold_lab(&mut self, line: &str) {
        self.start(line);
        let lab = &mut self.jobs[0];
        let is_held = || lab.check().map(|()| lab.log().contains("Logs and certificates")).unwrap().then_some(());
        until(5 * PATIENCE, "the lab is held", is_held).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", &line.replace("sudo ", "")]).current_dir(&self.dir);
        shell.env("PATH", path_with_dmux()).env("DMUX_LAB", self.dir.path().join("lab"));
        shell
    }

    fn start(&mut self, line: &str) {
        let name = format!("job{}", self.jobs.len());
        self.jobs
            .push(Process::spawn(self.dir.path(), &name, &self.command(&format!("exec {line}"))).unwrap().graceful());
    }

    /// Runs a line, in the background if it has an ampersand. Returns its output.
    fn run(&mut self, line: &str) -> String {
        if let Some((line, _)) = line.split_once(" &") {
            self.start(line);
            return String::new();
        }
        let mut process = Process::spawn(self.dir.path(), "line", &self.command(line)).unwrap();
        assert!(process.succeeds().unwrap(), "{line}: {}", process.log());
        let output = process.log();
        fs::remove_file(self.dir.path().join("line.log")).unwrap();
        output
    }

    fn failure(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(!output.status.success(), "{line}");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Waits until a job's output has these texts, in this order.
    fn prints(&self, job: usize, texts: &[&str]) {
        wait(&format!("job {job} prints {texts:?}"), || {
            let log = self.jobs[job].log();
            texts.iter().try_fold(&log[..], |rest, text| Some(rest.split_once(text)?.1)).map(drop)
        });
    }
}

#[test]
fn the_first_protocol_runs_without_root_and_survives_failures() {
    let _processors = reserve_processors();
    let lab = "dmux lab protocols";
    assert!(manual(PROTOCOLS).contains(lab));
    let programs = ["router.py", "host.py", "bare_host.py"];
    // Root of a user namespace has no more rights than a user.
    let mut terminal = Terminal::with_lab(&format!("unshare --map-root-user {lab}"), manual(PROTOCOLS), &programs);
    let [r1, alice, bob, r2] = [1, 2, 3, 4];
    block(manual(PROTOCOLS), "first").lines().for_each(|line| drop(terminal.run(line)));
    terminal.prints(alice, &["CONNECTED", "b'alice is here'"]);
    terminal.prints(bob, &["CONNECTED", "b'bob is here'"]);
    terminal.prints(r1, &["other routers: []"]);
    assert!(terminal.run("dmux lab exec gateways -- dmux get routers").contains("203.0.113.11"));
    // Carol's gateway may get its entries later than the others.
    terminal.run("until timeout 3 dmux lab exec carol -- python3 bare_host.py | grep carol; do :; done");
    terminal.prints(alice, &["b'carol is here'"]);

    let [second_router, kill_r1, kill_oslo, start_r1] =
        block(manual(PROTOCOLS), "failures").lines().collect::<Vec<_>>()[..]
    else {
        panic!("four commands")
    };
    terminal.run(second_router);
    terminal.prints(r1, &["other routers: ['203.0.113.201']"]);
    terminal.prints(r2, &["other routers: ['203.0.113.11']"]);
    assert_eq!(terminal.run(kill_r1), "r1 is killed\n");
    terminal.prints(r2, &["203.0.113.11", "other routers: []"]);
    // A slow failover is an outage, which ends with another event.
    let greeted = "b'alice is here'";
    terminal.prints(alice, &["carol", "HostEvent.", greeted]);
    assert_eq!(terminal.run(kill_oslo), "switch3 is killed\ncontroller3 is killed\n");
    terminal.prints(alice, &["carol", greeted, "NO_ROUTER"]);
    terminal.run(start_r1);
    terminal.prints(alice, &["carol", greeted, "NO_ROUTER", "CONNECTED", greeted]);

    terminal.run("dmux lab kill alice");
    terminal.prints(alice, &["NO_CLIENT"]);
    terminal.run("dmux lab start alice");
    terminal.prints(alice, &["NO_CLIENT", "CONNECTED", greeted]);
    assert_eq!(terminal.run("dmux lab start r1"), "r1 runs already\n");
    assert!(terminal.failure("dmux lab kill r9").contains("controller3 (ended)"));
    assert!(terminal.failure("dmux lab exec dave -- true").contains("alice, bob, carol, r1, r2, gateways"));
    assert_eq!(terminal.command("dmux lab exec bob -- sh -c 'exit 7'").status().unwrap().code(), Some(7));

    terminal.jobs[0].interrupt().unwrap();
    assert!(terminal.jobs[0].succeeds().unwrap());
    assert!(terminal.failure("dmux lab kill r1").contains("no lab is held"));
}

#[test]
#[ignore = "long"]
fn the_machines_of_another_lab_outlast_its_demonstration() {
    let _processors = reserve_processors();
    let mut terminal = Terminal::with_lab("dmux lab groups --hold --demo", "", &[]);
    assert_eq!(terminal.run("dmux lab start paris"), "switch2 is started\ncontroller2 runs already\n");
    let fetch = "import urllib.request as u; print(u.build_opener(u.ProxyHandler({})).open('http://198.51.100.20', timeout=2).read())";
    terminal.run(&format!("until dmux lab exec laptop -- python3 -c \"{fetch}\" | grep server2; do sleep 0.2; done"));
}

#[test]
#[ignore = "long, needs root"]
fn two_programs_greet_each_other_by_sockets_as_root() {
    let lab = "sudo dmux lab protocols --protocol 254";
    assert!(manual(SOCKETS).contains(lab));
    let mut terminal = Terminal::with_lab(lab, manual(SOCKETS), &["greet.c", "names.py", "names_router.py"]);
    let dir = terminal.dir.path().to_owned();
    symlink(format!("{REPOSITORY}/host"), dir.join("host")).unwrap();
    fs::create_dir(dir.join("target")).unwrap();
    symlink(dmux_tiers::folder_of_shared_library("dmux-metanet"), dir.join("target/release")).unwrap();
    let last = block(manual(SOCKETS), "lab").lines().map(|line| terminal.run(line)).last();
    assert_eq!(last.unwrap(), "alice: hi\n");
    terminal.prints(4, &["bob: hi"]);
}

#[test]
#[ignore = "long, needs tshark"]
fn wireshark_dissects_all_headers_in_the_captures_of_the_lab() {
    let _processors = reserve_processors();
    let mut terminal = Terminal::with_lab("dmux lab --dashboard --pcap captures", "", &[]);
    for folder in ["proto", "protocols"] {
        symlink(format!("{REPOSITORY}/{folder}"), terminal.dir.path().join(folder)).unwrap();
    }
    // The lab's endpoint sends 20 metaframes of 1 kB a second.
    let lan = terminal.dir.path().join("captures/berlin-lan.pcap");
    wait("metaframes are captured", || (lan.metadata().ok()?.len() > 100_000).then_some(()));
    terminal.jobs[0].interrupt().unwrap();
    terminal.jobs[0].succeeds().unwrap();

    let tshark = block(manual(PROTOCOLS), "wireshark").trim();
    assert!(terminal.run(tshark).contains("ICMPv6"));
    for (link, filter) in [
        ("berlin-c1", "dmux.kind == 0 and dmux.protocol == 41 and dmux.provider == 1 and icmpv6.type == 128"),
        ("berlin-r1", "dmux.kind == 2 and dmux.origin.client == 203.0.113.12 and icmpv6.type == 129"),
        ("berlin-r1", "dmux.kind == 1 and dmux.metalink == 1 and dmux.origin.gateway == 1 and dmux.origin.mli > 0"),
        (
            "paris-r2",
            r#"protobuf.message.name == "dmux.control.v1.RegisterBody" and protobuf.field.name == "provider""#,
        ),
        ("berlin-paris", "dmux.probe.type == 2 and dmux.probe.gateway == 1 and dmux.probe.t_reflect_out > 0"),
        ("berlin-lan", r#"dmux_substrate.mli == 0 and protobuf.message.name == "dmux.control.v1.Offer""#),
        ("berlin-lan", r#"vlan and protobuf.message.name == "dmux.control.v1.Connected""#),
    ] {
        let of_link = tshark.replace("berlin-r1", link);
        let mut count = |filter: &str| {
            let shown = terminal.run(&format!("{of_link} -Y '{filter}' -T fields -e frame.number"));
            shown.lines().filter(|line| line.parse::<u32>().is_ok()).count()
        };
        assert_ne!(count(filter), 0, "{link}: {filter}");
        assert_eq!(count("_ws.malformed || _ws.lua.error || dmux.truncated"), 0, "{link}");
    }
}

#[test]
#[ignore = "long, needs nft and socat and iperf and ffmpeg"]
fn unmodified_programs_use_multicast_behind_nats() {
    let _processors = reserve_processors();
    let lab = "dmux lab multicast --hold";
    assert!(manual(MULTICAST).contains(lab));
    let mut terminal = Terminal::with_lab(lab, manual(MULTICAST), &[]);
    terminal.prints(0, &["behind a NAT", "3 of 3 steps passed"]);
    let lines = |name| block(manual(MULTICAST), name).trim().split_once('\n').expect("two commands");
    let programs = [("socat", "carol", "239.1.2.3", "hello"), ("iperf", "dave", "ff0e::1234", "(0%)")];
    for (job, (name, host, group, expected)) in (1..).zip(programs) {
        let (receiver, sender) = lines(name);
        terminal.run(receiver);
        terminal.run(&format!("until dmux lab exec {host} -- dmux client status | grep {group}; do sleep 0.1; done"));
        terminal.run(&format!("sleep 1; {sender}"));
        terminal.prints(job, &[expected]);
    }
    let (sender, receiver) = lines("ffmpeg");
    terminal.run(sender);
    assert!(terminal.run(receiver).contains("stream,320,240"));
}

#[test]
#[ignore = "long, needs nft and ssh and rsync"]
fn ssh_and_rsync_reach_a_machine_by_its_name() {
    let _processors = reserve_processors();
    let mut terminal = Terminal::with_lab("dmux lab i3 --hold --keep files", manual(I3), &[]);
    terminal.prints(0, &["behind a NAT", "2 of 2 steps passed"]);
    // Each host has a configuration of its own, and the lab's sshd has another port and user.
    let lines = |name| -> Vec<String> {
        let on_host = |line: &str| {
            let (host, command) = line.split("    #").next()?.split_once("$ ")?;
            let command = command.replace("--to 22", "--to 2222").replace("ssh -o", "ssh -F files/ssh/config -o");
            Some(format!("env XDG_CONFIG_HOME={host} dmux lab exec {host} -- sh -c \"exec {command}\""))
        };
        block(manual(I3), name).lines().map(|line| on_host(line).expect("a host and a command")).collect()
    };
    let [listen, connect] = &lines("ticket")[..] else { panic!("two commands") };
    terminal.start(listen);
    let ticket =
        wait("a ticket", || Some(terminal.jobs[1].log().split_once("i3 connect ")?.1.split_once('\n')?.0.to_owned()));
    terminal.run(&connect.replace("TICKET", &ticket));
    assert!(terminal.jobs[1].succeeds().unwrap());
    assert_eq!(terminal.run("cat notes.txt"), "hello\n");

    let [desk, laptop, listen, save, ssh] = &lines("ssh")[..] else { panic!("five commands") };
    let [desk, laptop] = [desk, laptop].map(|line| terminal.run(line));
    terminal.start(&listen.replace("DESK", desk.trim()));
    terminal.prints(2, &["listening as", laptop.trim()]);
    terminal.run(&save.replace("LAPTOP", laptop.trim()));
    assert_eq!(terminal.run(ssh), terminal.run("hostname"));
    terminal.prints(2, &["connected:", desk.trim()]);
}

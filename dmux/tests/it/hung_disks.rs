//! Machines whose disk hangs: a real file system, frozen by `fsfreeze`.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::support::bgp::start_router;
use crate::support::cloud::{Network, UP};
use crate::support::namespace::inside_as_root;
use crate::support::prometheus::{scrape, value};
use crate::support::{DMUX, Gateway, Process, free_addresses, get, wait};

/// Above the free space at which a controller warns. Only the used part takes room.
const DISK_BYTES: u64 = 1 << 30;

/// A file system over a directory, with a copy of its files. Only this thread and its later children see it.
struct Disk(PathBuf);

impl Disk {
    fn over(directory: PathBuf) -> Self {
        // SAFETY: the threads go on sharing their file descriptors.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.unwrap();
        fs::create_dir_all(&directory).unwrap();
        File::create(directory.with_extension("img")).unwrap().set_len(DISK_BYTES).unwrap();
        let script = r#"mount --make-rprivate /; mkfs.ext4 -q -J size=4 -d "$0" "$0.img"; mount -o loop "$0.img" "$0""#;
        dmux_lab::run(Command::new("sh").args(["-ec", script]).arg(&directory)).unwrap();
        Self(directory)
    }

    /// Drop the result before the processes that use the disk, because they cannot be killed while they wait for it.
    fn freeze(&self) -> Frozen {
        let script = r#"fsfreeze --freeze "$0" && echo frozen; read -r line; fsfreeze --unfreeze "$0""#;
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(&self.0).stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut frozen = Frozen(command.spawn().unwrap());

        let mut said = String::new();
        BufReader::new(frozen.0.stdout.as_mut().unwrap()).read_line(&mut said).unwrap();
        assert_eq!(said, "frozen\n");
        frozen
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A mount point would keep the test's folder from being deleted, and nothing worse.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// A process that thaws the disk when its input ends, and so also if the test is killed.
struct Frozen(Child);

impl Drop for Frozen {
    fn drop(&mut self) {
        // `wait` closes the input.
        let _ = self.0.wait();
    }
}

/// Repeats a command until it succeeds. Returns its warnings.
fn until_done(line: &str) -> String {
    let run = || Command::new(DMUX).args(line.split(' ')).output().ok().filter(|output| output.status.success());
    String::from_utf8(wait(line, run).stderr).unwrap()
}

/// Starts a controller whose log is on its disk, too. It has one worker thread, so that any wait of a task shows.
fn start_controller(config: &Path, disk: &Disk) -> Process {
    let mut command = Command::new(DMUX);
    command.args(["controller", "--config"]).arg(config).env("TOKIO_WORKER_THREADS", "1");
    Process::spawn(&disk.0, "controller", &command).unwrap()
}

#[test]
#[ignore = "needs root and fsfreeze and mkfs.ext4"]
fn a_gateway_serves_reports_and_is_drained_while_its_disk_hangs() {
    inside_as_root(|| {
        let mut gateway = Gateway::start(1);
        let api = gateway.api.address().to_string();
        until_done(&format!("gateway undrain 1 --api {api}"));
        gateway.controller.kill();

        let neighbour = free_addresses(1)[0];
        let routes = start_router(neighbour, &[Ipv4Addr::LOCALHOST], |_| ());
        let is_announced = || routes.borrow().values().any(|routes| !routes.is_empty());
        let config = gateway.dir.path().join("controller1.toml");
        let announce = format!(
            "\n[announce]\nas = 64512\n[[announce.neighbours]]\naddress = \"{}\"\nas = 65001\nport = {}\n",
            neighbour.ip(),
            neighbour.port()
        );
        fs::write(&config, fs::read_to_string(&config).unwrap() + &announce).unwrap();
        let disk = Disk::over(gateway.dir.path().join("data1"));
        gateway.controller = start_controller(&config, &disk);
        wait("the prefix is announced", || is_announced().then_some(()));

        let frozen = disk.freeze();
        let warnings = until_done(&format!("gateway drain 1 --api {api}"));
        assert!(warnings.contains("cannot store this change"), "{warnings}");
        wait("the prefix is withdrawn", || (!is_announced()).then_some(()));
        until_done(&format!("gateway undrain 1 --api {api}"));
        wait("the prefix is announced again", || is_announced().then_some(()));

        let _router = gateway.named_router(1, "r", 7);
        until_done(&format!("ping --protocol 41 --count 1 --from-gateway {api}"));
        gateway.api.finds("disk", "its disk hangs");
        let metrics = scrape(gateway.metrics).unwrap();
        assert!(value(&metrics, "dmux_disk_pending_write_seconds") >= 10.0);
        assert!(value(&metrics, "dmux_raft_sync_seconds_count") > 0.0);
        let changes = get(&api, "changes").as_array().unwrap().len();
        assert!(changes >= 3, "{changes}");

        drop(frozen);
        gateway.api.finds_no("disk", "");
        until_done(&format!("config set --protocol 41 --buckets 64 --api {api}"));
        assert_eq!(get(&api, "announcements")[0]["drained"], false);
        let lines = || fs::read_to_string(disk.0.join("changes.jsonl")).unwrap().lines().count();
        wait("the changes are in their file", || (lines() > changes).then_some(()));
    });
}

#[test]
#[ignore = "long, needs root and nft and fsfreeze and mkfs.ext4"]
fn a_follower_is_drained_before_it_has_noticed_that_its_disk_hangs() {
    inside_as_root(|| {
        let mut net = Network::new("berlin paris oslo", "");
        net.start("berlin", UP);
        net.join("oslo", "site");
        let disk = Disk::over(net.cloud.dir.join("paris/dmux"));
        net.join("paris", "site");
        net.shows("berlin", "status", "all is well");

        let _frozen = disk.freeze();
        net.run("paris", "gateway drain paris");
    });
}

#[test]
#[ignore = "needs root and nft and fsfreeze and mkfs.ext4"]
fn an_agent_goes_on_while_its_disk_hangs_and_stores_the_news_afterwards() {
    inside_as_root(|| {
        let mut net = Network::new("berlin", "laptop");
        net.start("berlin", UP);
        let disk = Disk::over(net.cloud.dir.join("laptop/dmux"));
        net.join("laptop", "client");
        let stored = || fs::read_to_string(disk.0.join("machine/network.json")).unwrap();
        let before = stored();

        let frozen = disk.freeze();
        net.run("berlin", "gateway drain berlin");
        wait("the agent has given up waiting", || {
            // The status makes the agent ask its gateway.
            net.output("laptop", "status");
            net.process("laptop").log().contains("the write waits for the disk").then_some(())
        });
        net.has_ipv6("laptop");

        drop(frozen);
        wait("the drain is stored", || (stored() != before).then_some(()));
    });
}

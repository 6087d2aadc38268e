//! FRR and BIRD as the routers of a test network. Each keeps its files in a folder of its own.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::namespace::NetNamespace;
use crate::wait::until;
use crate::{Error, Process, Result};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// FRR's `bgpd`, if it is installed.
pub fn bgpd() -> Option<PathBuf> {
    ["/usr/lib/frr/bgpd", "/usr/libexec/frr/bgpd"].map(PathBuf::from).into_iter().find(|file| file.is_file())
}

/// BIRD, if it is installed.
pub fn bird() -> Option<PathBuf> {
    ["/usr/sbin/bird", "/usr/bin/bird", "/usr/local/sbin/bird"].map(PathBuf::from).into_iter().find(|f| f.is_file())
}

/// Starts zebra, bfdd if it has a configuration, and bgpd. The names of their processes end with `suffix`.
pub fn start_frr(
    machine: &NetNamespace,
    dir: &Path,
    suffix: &str,
    bgp_config: &str,
    bfd_config: Option<&str>,
) -> Result<Vec<Process>> {
    let bgpd = bgpd().ok_or(Error::NotInstalled("FRR"))?;
    let socket = dir.join("zserv");
    let start = |name: &str, config: &str, options: &[&str]| {
        let file = dir.join(format!("{name}.conf"));
        fs::write(&file, config).map_err(Error::write(&file))?;
        let mut command = machine.command(bgpd.with_file_name(name));
        command.arg("--config_file").arg(file).arg("--pid_file").arg(dir.join(format!("{name}.pid")));
        command.arg("--vty_socket").arg(dir).arg("--socket").arg(&socket);
        command.args(["--vty_port", "0", "--log", "stdout"]).args(options);
        Process::spawn(dir, &format!("{name}{suffix}"), &command)
    };
    // The user namespace has no other user than root, and FRR demands that its user is in the group frrvty.
    let user = ["--user", "root", "--group", "frrvty"];
    let mut processes = vec![start("zebra", "", &user)?];
    // The other daemons wait for ten seconds if zebra does not listen yet.
    until(START_TIMEOUT, &format!("zebra{suffix} listens"), || UnixStream::connect(&socket).ok())?;
    if let Some(config) = bfd_config {
        let control = dir.join("bfdd.sock").display().to_string();
        processes.push(start("bfdd", config, &[&user[..], &["--bfdctl", &control]].concat())?);
    }
    processes.push(start("bgpd", bgp_config, &["--skip_runas"])?);
    Ok(processes)
}

/// Starts BIRD. The name of its process ends with `suffix`.
pub fn start_bird(machine: &NetNamespace, dir: &Path, suffix: &str, config: &str) -> Result<Process> {
    let file = dir.join("bird.conf");
    fs::write(&file, config).map_err(Error::write(&file))?;
    let mut command = machine.command(bird().ok_or(Error::NotInstalled("BIRD"))?);
    command.arg("-f").arg("-c").arg(file).arg("-s").arg(dir.join("bird.ctl")).arg("-P").arg(dir.join("bird.pid"));
    Process::spawn(dir, &format!("bird{suffix}"), &command)
}

//! An SSH server for a machine of the lab.

use std::fs;
use std::path::Path;
use std::process::Command;

use dmux_lab::namespace::NetNamespace;
use dmux_lab::on_path;

use crate::setup::Lab;

/// Path of the server, which is on the PATH of root only.
const SSHD: &str = "/usr/sbin/sshd";
pub const PORT: u16 = 2222;
/// Runs the server as an ordinary user. As root it would change its user, and the lab's user namespace has no other.
/// Arguments: the server, its passwd file and its configuration.
const START_SSHD: &str = "mount --bind \"$1\" /etc/passwd && \
                          exec unshare --user --map-user=1000 --map-group=1000 \"$0\" -D -e -f \"$2\"";

pub fn is_installed() -> bool {
    Path::new(SSHD).is_file() && on_path("ssh-keygen").is_some()
}

/// Starts the server, if it is installed. Its user's home is the lab's folder `ssh`. Returns the configuration file for its
/// clients, which begins with `hosts`.
pub fn start(lab: &mut Lab, machine: &NetNamespace, hosts: &str) -> anyhow::Result<Option<String>> {
    if !is_installed() {
        return Ok(None);
    }
    let dir = lab.testbed.dir.join("ssh");
    fs::create_dir_all(&dir)?;
    let path = |name: &str| dir.join(name).display().to_string();
    for key in ["host", "user"] {
        dmux_lab::run(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", &path(key)]))?;
    }
    fs::write(path("passwd"), format!("laptop:x:1000:1000::{}:/bin/sh\n", dir.display()))?;
    let config = format!(
        "Port {PORT}\nHostKey {}\nAuthorizedKeysFile {}\nStrictModes no\nPidFile none\n",
        path("host"),
        path("user.pub")
    );
    fs::write(path("sshd_config"), config)?;
    let config = format!(
        "{hosts}Host *\nPort {PORT}\nUser laptop\nIdentityFile {}\nBatchMode yes\nLogLevel ERROR\n\
         StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nConnectionAttempts 5\nConnectTimeout 10\n",
        path("user")
    );
    fs::write(path("config"), config)?;
    let line = ["unshare", "--mount", "sh", "-c", START_SSHD, SSHD, &path("passwd"), &path("sshd_config")];
    lab.start_program("sshd", machine, &line)?;
    Ok(Some(path("config")))
}

//! Network namespaces, which leave the machine's network unchanged. A program first runs again under `unshare`, because
//! a process with threads cannot enter a user namespace. There it makes a [`NetNamespace`] for each host.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::{Error, Result, on_path, run};
pub use dmux_lab_hosts::namespace::{NetNamespace, ip};

/// Environment variable that marks a process which [`reexecute`] has started.
const INSIDE: &str = "DMUX_LAB_APART";

/// Source of the privileges in a new network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Privileges {
    /// A new user namespace. It needs no root, but no BPF programs can be loaded in it.
    UserNamespace,
    /// This process, which must be root's.
    Root,
}

impl Privileges {
    /// `Root` if this process may make network namespaces.
    pub fn highest() -> Self {
        if run(&mut Self::Root.unshare("true".as_ref())).is_ok() { Self::Root } else { Self::UserNamespace }
    }

    fn unshare(self, program: &std::path::Path) -> Command {
        match self {
            Self::UserNamespace => dmux_lab_hosts::namespace::apart(program),
            Self::Root => {
                let mut command = Command::new("unshare");
                command.args(["--net", "--"]).arg(program);
                command
            }
        }
    }
}

/// A command that runs this program, without arguments, in a new network namespace.
pub fn reexecute(privileges: Privileges) -> Result<Command> {
    on_path("unshare").ok_or(Error::NotInstalled("`unshare` (util-linux)"))?;
    on_path("ip").ok_or(Error::NotInstalled("`ip` (iproute2)"))?;
    // A trial, because a later failure of `unshare` would look like one of the program.
    if let Err(Error::Failed { stderr, .. }) = run(&mut privileges.unshare("true".as_ref())) {
        return Err(Error::NoNamespace(stderr));
    }
    let mut command = privileges.unshare(&std::env::current_exe()?);
    command.env(INSIDE, "1").env("PATH", with_system_directories(std::env::var_os("PATH")));
    Ok(command)
}

/// Debian keeps `nft`, `tc` and `sysctl` off an ordinary user's PATH, but in the namespace the user may run them.
fn with_system_directories(path: Option<OsString>) -> OsString {
    let mut path = path.filter(|path| !path.is_empty()).unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    path
}

/// Whether [`reexecute`] has started this process.
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Replaces this process by the same command in a new network namespace. There the call returns, with the loopback
/// interface up.
pub fn enter(privileges: Privileges) -> Result<()> {
    if !is_inside() {
        let error = reexecute(privileges)?.args(std::env::args_os().skip(1)).exec();
        return Err(Error::start("unshare")(error));
    }
    ip("link set lo up")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_directories_come_after_the_users_own() {
        assert_eq!(with_system_directories(Some("/opt/bin".into())), "/opt/bin:/usr/sbin:/sbin");
        // An empty entry would stand for the working directory.
        assert_eq!(with_system_directories(Some(OsString::new())), "/usr/bin:/bin:/usr/sbin:/sbin");
    }
}

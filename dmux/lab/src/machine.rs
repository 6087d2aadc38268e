//! Commands and kernel settings on the machines of a test network.
//!
//! A machine is a [`NetNamespace`]. The caller's own namespace often plays a router or the Internet, so these functions
//! take an optional machine, and [`HERE`] stands for that namespace.

use std::ffi::OsStr;
use std::fs;
use std::process::Command;

use crate::namespace::{self, NetNamespace};
use crate::{Error, Result, run};

/// The caller's own namespace, in place of a machine.
pub const HERE: Option<&NetNamespace> = None;

/// A command that runs a program on a machine.
pub fn command(machine: Option<&NetNamespace>, program: impl AsRef<OsStr>) -> Command {
    match machine {
        Some(machine) => machine.command(program),
        None => Command::new(program),
    }
}

/// Runs `ip ARGUMENTS…`. Returns its output.
pub(crate) fn ip(machine: Option<&NetNamespace>, arguments: &str) -> std::io::Result<String> {
    match machine {
        Some(machine) => machine.ip(arguments),
        None => namespace::ip(arguments),
    }
}

/// Runs a script of nftables. Returns its output.
pub fn nft(machine: Option<&NetNamespace>, script: &str) -> Result<String> {
    run(command(machine, "nft").arg(script))
}

/// Changes a setting of the kernel. The key is its path below /proc/sys/net, such as `ipv4/ip_forward`.
pub fn sysctl(machine: Option<&NetNamespace>, key: &str, value: &str) -> Result<()> {
    let file = format!("/proc/sys/net/{key}");
    let error = Error::write(file.as_ref());
    let value = value.to_owned();

    // The file belongs to the namespace of the thread that opens it.
    let path = file.clone();
    let written = match machine {
        Some(machine) => machine.run(move || fs::write(path, value))?,
        None => fs::write(path, value),
    };
    written.map_err(error)
}

/// Makes an interface send single frames with complete checksums, as on a real cable. A veth pair otherwise passes
/// batches of segments whatever their length, and leaves the checksums out. Needs `ethtool`.
pub fn disable_tx_offload(machine: Option<&NetNamespace>, interface: &str) -> Result<()> {
    run(command(machine, "ethtool").args(["-K", interface, "tx", "off"]))?;
    Ok(())
}

//! Health checks by a program of the operator's.

use std::net::SocketAddrV4;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::probe::Failure;

/// Execute permissions in a file's mode.
const EXECUTABLE: u32 = 0o111;

/// Checks that a file can be run. The error states what to do.
pub(super) fn check_executable(file: &Path) -> Result<(), String> {
    let name = file.display();
    let metadata = file.metadata().map_err(|error| format!("the script {name} cannot be read: {error}"))?;
    if !metadata.is_file() {
        return Err(format!("{name} is no file; give an executable program"));
    }
    if metadata.permissions().mode() & EXECUTABLE == 0 {
        return Err(format!("the script {name} is not executable; run chmod +x {name}"));
    }
    Ok(())
}

/// Runs a program with the server's address and port as arguments. Status 0 is success.
pub(super) async fn run(file: &Path, server: SocketAddrV4, within: Duration) -> Result<(), Failure> {
    let name = file.display();
    // A bare name would be searched in PATH. An absolute path replaces the dot.
    let mut command = Command::new(Path::new(".").join(file));
    command.arg(server.ip().to_string()).arg(server.port().to_string());
    // Its own process group, so that the programs that it has started end with it.
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    let mut script = command.spawn().map(RunningScript).map_err(|error| {
        Failure::unhealthy(format!("the script {name} cannot be run ({error}); does its first line name a shell?"))
    })?;
    match timeout(within, script.0.wait()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(Failure::unhealthy(format!("the script {name} {}", ended(status)))),
        Ok(Err(error)) => Err(Failure::unhealthy(format!("the script {name} cannot be waited for ({error})"))),
        Err(_) => Err(Failure::unhealthy(format!("the script {name} does not end within {within:?}"))),
    }
}

/// The leader of a process group, which is killed if the check ends before it does.
struct RunningScript(Child);

impl Drop for RunningScript {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // The child has not been waited for, so the id is still its group's.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

fn ended(status: ExitStatus) -> String {
    status.code().map_or_else(|| format!("ends with {status}"), |code| format!("exits with status {code}"))
}

//! Runs a health check of the kind `script:FILE` for `probe`: an executable of the operator's, whose exit status
//! decides.

use std::io;
use std::net::SocketAddrV4;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::Failure;

/// Execute permissions in a file's mode.
const EXECUTABLE: u32 = 0o111;

/// Reason why a script cannot be run.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScriptError {
    #[error("the script {name} cannot be read: {error}")]
    Unreadable { name: String, error: io::Error },
    #[error("{name} is no file; give an executable file")]
    NoFile { name: String },
    #[error("the script {name} is not executable; run chmod +x {name}")]
    NotExecutable { name: String },
}

/// Checks that a file can be run.
pub(super) fn check_executable(file: &Path) -> Result<(), ScriptError> {
    let name = file.display().to_string();
    let metadata = match file.metadata() {
        Ok(metadata) => metadata,
        Err(error) => return Err(ScriptError::Unreadable { name, error }),
    };

    if !metadata.is_file() {
        return Err(ScriptError::NoFile { name });
    }
    if metadata.permissions().mode() & EXECUTABLE == 0 {
        return Err(ScriptError::NotExecutable { name });
    }
    Ok(())
}

/// Runs a program with the server's address and port as arguments. Status 0 is success.
pub(super) async fn run(file: &Path, server: SocketAddrV4, within: Duration) -> Result<(), Failure> {
    let name = file.display();

    // A bare name would be searched in PATH. An absolute path replaces the dot.
    let mut command = Command::new(Path::new(".").join(file));
    command.arg(server.ip().to_string()).arg(server.port().to_string());
    // The script gets its own process group, so that the processes that it starts can be killed with it.
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    let mut script = command.spawn().map(RunningScript).map_err(|error| {
        Failure::unhealthy(format!("the script {name} cannot be run ({error}); does its first line name a shell?"))
    })?;

    match timeout(within, script.0.wait()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(Failure::unhealthy(format!("the script {name} {}", describe_exit(status)))),
        Ok(Err(error)) => Err(Failure::unhealthy(format!("the script {name} cannot be waited for ({error})"))),
        Err(_) => Err(Failure::unhealthy(format!("the script {name} does not exit within {within:?}"))),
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

fn describe_exit(status: ExitStatus) -> String {
    status.code().map_or_else(|| format!("exits with {status}"), |code| format!("exits with status {code}"))
}

//! Child processes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::time::Duration;

use dmux_kernel::process::ending_with_parent;
use rustix::process::{Pid, Signal, kill_process};

use crate::wait::until;
use crate::{Error, Result};

/// Lines of a log in error messages.
const TAIL: usize = 30;
/// Timeout for a process to end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(2);

/// A child process with its output in a log file. It is killed when dropped, and when the *thread* that started it ends.
#[derive(Debug)]
pub struct Process {
    name: String,
    log: PathBuf,
    command: Command,
    child: Child,
    /// Set once the child has been waited for. Its id may then belong to another process.
    exit_status: Option<ExitStatus>,
    is_graceful: bool,
}

impl Process {
    /// Starts a command, whose output is appended to `logs/NAME.log`.
    pub fn spawn(logs: &Path, name: &str, command: &Command) -> Result<Self> {
        Self::start(logs, name, command, false)
    }

    /// As [`spawn`](Self::spawn), with a number after the name, so that the process has a log of its own.
    pub fn spawn_numbered(logs: &Path, name: &str, command: &Command) -> Result<Self> {
        // Each process adds a file to the folder, so the number is new.
        let number = std::fs::read_dir(logs)?.count();
        Self::spawn(logs, &format!("{name}{number}"), command)
    }

    /// As [`spawn`](Self::spawn), with pipes to its standard input and from its standard output.
    pub fn spawn_piped(logs: &Path, name: &str, command: &Command) -> Result<(Self, ChildStdin, ChildStdout)> {
        let mut process = Self::start(logs, name, command, true)?;
        let input = process.child.stdin.take().expect("standard input is piped");
        let output = process.child.stdout.take().expect("standard output is piped");
        Ok((process, input, output))
    }

    fn start(logs: &Path, name: &str, command: &Command, is_piped: bool) -> Result<Self> {
        let log = logs.join(format!("{name}.log"));
        let file = File::options().create(true).append(true).open(&log).map_err(Error::write(&log))?;
        let mut command = copy(command);
        if is_piped {
            command.stdin(Stdio::piped()).stdout(Stdio::piped());
        } else {
            command.stdin(Stdio::null()).stdout(file.try_clone()?);
        }
        command.stderr(file);
        let child = ending_with_parent(&mut command).spawn().map_err(Error::start(command.get_program()))?;
        Ok(Self { name: name.to_owned(), log, command, child, exit_status: None, is_graceful: false })
    }

    /// Sends SIGTERM before SIGKILL when dropped: for programs that must end their workers or remove their sockets.
    pub fn graceful(mut self) -> Self {
        self.is_graceful = true;
        self
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The output so far, with that of earlier processes of the same name.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// The last lines of the log, each after the process's name.
    fn tail(&self, count: usize) -> Vec<String> {
        let log = self.log();
        let skipped = log.lines().count().saturating_sub(count);
        log.lines().skip(skipped).map(|line| format!("{}: {line}", self.name)).collect()
    }

    fn try_wait(&mut self) -> Option<ExitStatus> {
        self.exit_status = self.child.try_wait().ok().flatten();
        self.exit_status
    }

    fn exited(&self, status: ExitStatus) -> Error {
        Error::Exited { name: self.name.clone(), status, log: self.tail(TAIL).join("\n") }
    }

    /// Fails with the end of the log if the process has ended.
    pub fn check(&mut self) -> Result<()> {
        self.try_wait().map_or(Ok(()), |status| Err(self.exited(status)))
    }

    /// Waits for the end of the process. Returns whether its exit status is 0.
    pub fn succeeds(&mut self) -> Result<bool> {
        let what = format!("{} ends", self.name);
        Ok(until(EXIT_TIMEOUT, &what, || self.try_wait())?.success())
    }

    /// Sends a signal, and does not wait for its effect.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        if let Some(status) = self.exit_status {
            return Err(self.exited(status));
        }
        // The child has not been waited for, so the id is still its own.
        Ok(kill_process(Pid::from_child(&self.child), signal).map_err(io::Error::from)?)
    }

    /// Sends SIGTERM, and does not wait for its effect.
    pub fn terminate(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends SIGINT, and does not wait for its effect.
    pub fn interrupt(&self) -> Result<()> {
        self.signal(Signal::INT)
    }

    /// Sends SIGKILL if the process is running, and waits for its end.
    pub fn kill(&mut self) {
        // Both calls fail only for a process that is no child.
        self.exit_status = self.child.kill().and_then(|()| self.child.wait()).ok();
    }

    /// Kills the process if it is running, and starts its command again.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        self.child = self.command.spawn().map_err(Error::start(self.command.get_program()))?;
        self.exit_status = None;
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The log of a failed test is deleted with its folder.
        if std::thread::panicking() {
            let status = self.try_wait();
            eprintln!("{}, {status:?}:\n{}", self.log.display(), self.tail(TAIL).join("\n"));
        }
        if self.is_graceful && self.terminate().is_ok() {
            // SIGKILL follows a timeout.
            let _ = until(GRACE, "it ends", || self.try_wait());
        }
        self.kill();
    }
}

/// Program, arguments, environment and working directory of a command.
fn copy(command: &Command) -> Command {
    let mut copy = Command::new(command.get_program());
    copy.args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => copy.env(name, value),
            None => copy.env_remove(name),
        };
    }
    if let Some(dir) = command.get_current_dir() {
        copy.current_dir(dir);
    }
    copy
}

/// Processes by name.
#[derive(Debug, Default)]
pub struct Processes(BTreeMap<String, Process>);

impl Processes {
    /// Adds a process, and drops an earlier one of the same name.
    pub fn add(&mut self, process: Process) {
        self.0.insert(process.name.clone(), process);
    }

    pub fn add_all(&mut self, processes: impl IntoIterator<Item = Process>) {
        processes.into_iter().for_each(|process| self.add(process));
    }

    pub fn get(&mut self, name: &str) -> Result<&mut Process> {
        self.0.get_mut(name).ok_or_else(|| Error::UnknownProcess(name.to_owned()))
    }

    /// The names, each with whether its process runs.
    #[doc(hidden)]
    pub fn states(&mut self) -> impl Iterator<Item = (&str, bool)> {
        self.0.iter_mut().map(|(name, process)| (name.as_str(), process.try_wait().is_none()))
    }

    /// Sends SIGKILL to all of these processes, then waits for their ends and removes them.
    pub fn kill(&mut self, names: &[&str]) -> Result<()> {
        for name in names {
            self.get(name)?.signal(Signal::KILL)?;
        }
        self.0.retain(|name, _| !names.contains(&name.as_str()));
        Ok(())
    }

    /// Fails with the end of its log if a process has ended.
    pub fn check(&mut self) -> Result<()> {
        self.0.values_mut().try_for_each(Process::check)
    }

    /// The last lines of all logs.
    pub fn tails(&self, count: usize) -> Vec<String> {
        self.0.values().flat_map(|process| process.tail(count)).collect()
    }
}

/// Runs a command, which must succeed. Returns its standard output.
pub fn run(command: &mut Command) -> Result<String> {
    Ok(dmux_kernel::process::run(command)?)
}

/// The end of a command that may fail.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The exit status; `None` if a signal has ended the command.
    pub code: Option<i32>,
    /// Its standard output, followed by its standard error.
    pub text: String,
}

impl Outcome {
    pub fn is_success(&self) -> bool {
        self.code == Some(0)
    }
}

/// Runs a command to its end. Fails only if it cannot be started.
pub fn outcome(command: &mut Command) -> Result<Outcome> {
    let output = command.output().map_err(Error::start(command.get_program()))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    Ok(Outcome { code: output.status.code(), text })
}

/// The path of a program, if it is on PATH and can be run.
pub fn on_path(program: &str) -> Option<PathBuf> {
    let is_program = |file: &PathBuf| file.metadata().is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0);
    std::env::split_paths(&std::env::var_os("PATH")?).map(|dir| dir.join(program)).find(is_program)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::wait;

    #[test]
    fn a_dead_daemon_is_reported_with_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let script = ["-c", "echo reason >&2; exit 3"];
        let mut daemon = Process::spawn(dir.path(), "dead", Command::new("sh").args(script)).unwrap();
        let error = wait("it ends", || daemon.check().err()).to_string();
        assert!(error.contains("reason") && error.contains('3'), "{error}");
        assert!(matches!(daemon.terminate(), Err(Error::Exited { .. })), "its id may have been reused");
    }

    #[test]
    fn a_restart_keeps_the_environment_and_appends_to_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo $WORD"]).env("WORD", "up");
        let mut process = Process::spawn(dir.path(), "echo", &command).unwrap();
        assert!(process.succeeds().unwrap());
        process.restart().unwrap();
        assert!(process.succeeds().unwrap());
        assert_eq!(process.log(), "up\nup\n");
    }
}

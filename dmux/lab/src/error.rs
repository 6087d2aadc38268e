//! Failures of a test network.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use dmux_kernel::process::RunError;

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} cannot be started", program.display())]
    Start { program: PathBuf, source: io::Error },
    #[error(
        "BMv2's `simple_switch_grpc` is not on PATH: install the package p4lang-bmv2, or build p4lang/behavioral-model \
         with PI (docs/guide/bmv2.md)"
    )]
    NoBmv2,
    #[error("{0} is not installed")]
    NotInstalled(&'static str),
    #[error("{} cannot be written", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("`{command}`: {stderr}")]
    Failed { command: String, stderr: String },
    #[error("{name} ended with {status}; the end of its log:\n{log}")]
    Exited { name: String, status: ExitStatus, log: String },
    #[error("no process {0} was started")]
    UnknownProcess(String),
    #[error("no network namespace can be made ({0}): run as root, or allow unprivileged user namespaces")]
    NoNamespace(String),
    /// The source is the error of the last attempt.
    #[error("{what}: not within {} s", timeout.as_secs_f64())]
    Timeout { what: String, timeout: Duration, source: Option<anyhow::Error> },
    /// An error that names its cause, such as those of `ip`.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<RunError> for Error {
    fn from(error: RunError) -> Self {
        match error {
            RunError::Start { program, source } => Self::Start { program, source },
            RunError::Failed { command, stderr } => Self::Failed { command, stderr },
        }
    }
}

impl Error {
    pub(crate) fn start(program: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        |source| Self::Start { program: program.into(), source }
    }

    pub(crate) fn write(path: &Path) -> impl FnOnce(io::Error) -> Self {
        |source| Self::Write { path: path.to_owned(), source }
    }
}

//! Log options of `dmux switch`.

use std::fs::{File, OpenOptions};
use std::path::PathBuf;

use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
pub struct LogArgs {
    /// Append the log to a file instead of writing it to standard error. Each line is flushed at once.
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// Log level [default: info, or RUST_LOG].
    #[arg(long, short = 'L', value_name = "LEVEL")]
    log_level: Option<Level>,
    /// Log to standard error, which is the default.
    #[arg(long, hide = true, conflicts_with = "log_file")]
    log_console: bool,
    /// Flush each line, which is the default.
    #[arg(long, hide = true)]
    log_flush: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Level {
    Trace,
    Debug,
    Info,
    Warn,
    Error,
    Off,
}

impl LogArgs {
    /// The log filter, if `--log-level` is given.
    pub fn filter(&self) -> Option<&'static str> {
        self.log_level.map(|level| match level {
            Level::Trace => "trace,cranelift_jit=warn,cranelift_codegen=warn",
            Level::Debug => "debug,cranelift_jit=warn,cranelift_codegen=warn",
            Level::Info => "info,cranelift_jit=warn,cranelift_codegen=warn",
            Level::Warn => "warn",
            Level::Error => "error",
            Level::Off => "off",
        })
    }

    /// Opens the log file, if `--log-file` is given.
    pub fn open(&self) -> std::io::Result<Option<File>> {
        let open = |path| OpenOptions::new().create(true).append(true).open(path);
        self.log_file.as_ref().map(open).transpose()
    }
}

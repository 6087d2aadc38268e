//! The log of the process: its filter, its format and its destination.

use std::io::{self, IsTerminal};
use std::sync::{Arc, Mutex};

use dmux_cli::output::log_field;
use dmux_daemons::LogArgs;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::fmt::writer::BoxMakeWriter;

use crate::log_thread::LogThread;

/// Default filter of the commands that report through their log. openraft logs every failed connection to a dead
/// member as an error, and cranelift logs all that it compiles at level info.
const DAEMON_FILTER: &str = "info,openraft=off,cranelift_jit=warn,cranelift_codegen=warn";
/// Default filter of the commands that print their results.
const COMMAND_FILTER: &str = "warn";

/// The modules of `dmux-host` that a filter for an earlier release may name, each with a crate that now has its code.
const MOVED_MODULES: &[(&str, &str)] = &[
    ("dmux_host::agent", "dmux_host_agent"),
    ("dmux_host::endpoint", "dmux_host_access"),
    ("dmux_host::endpoint", "dmux_host_endpoint"),
    ("dmux_host::member", "dmux_host_member"),
    ("dmux_host::router", "dmux_host_router"),
    ("dmux_host::secure", "dmux_host_encryption"),
    ("dmux_host::sockets", "dmux_host_endpoint::sockets"),
    ("dmux_host::tunnel", "dmux_host_client"),
];

/// Starts logging to standard error, or to the file that `options` name. Fails if that file cannot be opened.
/// Returns the thread that writes, if `needs_thread`.
pub fn start(has_log: bool, needs_thread: bool, options: Option<&LogArgs>) -> io::Result<Option<Arc<LogThread>>> {
    let default_filter = if has_log { DAEMON_FILTER } else { COMMAND_FILTER };
    let filter = match options.and_then(LogArgs::filter) {
        Some(filter) => EnvFilter::new(filter),
        None => filter_of_environment().unwrap_or_else(|| EnvFilter::new(default_filter)),
    };

    // Log errors are not reported on standard error, because it may be the log itself.
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).log_internal_errors(false);
    let subscriber = subscriber.fmt_fields(debug_fn(log_field).delimited(" "));

    let file = options.map_or(Ok(None), LogArgs::open)?;
    let subscriber = subscriber.with_ansi(file.is_none() && io::stderr().is_terminal());
    if !needs_thread {
        let writer = file.map_or_else(|| BoxMakeWriter::new(io::stderr), |file| BoxMakeWriter::new(Mutex::new(file)));
        subscriber.with_writer(writer).init();
        return Ok(None);
    }

    let thread = match file {
        Some(file) => LogThread::start(file)?,
        None => LogThread::start(io::stderr())?,
    };
    subscriber.with_writer(BoxMakeWriter::new(thread.clone())).init();
    Ok(Some(thread))
}

/// The filter in `RUST_LOG`; `None` if there is no valid one.
fn filter_of_environment() -> Option<EnvFilter> {
    let filter = std::env::var(EnvFilter::DEFAULT_ENV).ok()?;
    EnvFilter::try_new(with_moved_modules(&filter)).ok()
}

/// Repeats each directive for a moved module under the module's present name.
fn with_moved_modules(filter: &str) -> String {
    let mut extended = filter.to_owned();
    for directive in filter.split(',') {
        for (earlier, present) in MOVED_MODULES {
            if let Some(rest) = directive.strip_prefix(earlier) {
                extended += &format!(",{present}{rest}");
            }
        }
    }
    extended
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_an_earlier_release_selects_the_moved_modules() {
        let extended = with_moved_modules("warn,dmux_host::router::ipv6=debug");
        assert_eq!(extended, "warn,dmux_host::router::ipv6=debug,dmux_host_router::ipv6=debug");
        assert_eq!(with_moved_modules(DAEMON_FILTER), DAEMON_FILTER);
    }
}

//! Output of commands, and error texts.
//!
//! A closed pipe (`dmux … | head`) ends a command without an error.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, Write};
use std::net::Ipv6Addr;
use std::sync::Mutex;

use anyhow::Context;
use comfy_table::{ContentArrangement, Table, presets};
use dmux_wire::internal::twin;
use dmux_wire::text::escaped;
use thiserror::Error;
use tracing::field::Field;
use tracing_subscriber::fmt::format::Writer;

/// The control characters that commands print themselves. Others come from names, and are shown as escapes.
const LAYOUT: [char; 2] = ['\n', '\t'];

/// The IPv6 addresses of the groups that this process has read last.
static GROUPS: Mutex<VecDeque<Ipv6Addr>> = Mutex::new(VecDeque::new());
const MAX_GROUPS: usize = 1024;

/// Notes the IPv6 address of a group, because its parsed address has only the hidden twin.
pub fn note_group(text: &str) {
    if let (Some((address, _)), Ok(mut groups)) = (twin::split_brackets(text), GROUPS.lock()) {
        groups.push_front(address);
        groups.truncate(MAX_GROUPS);
    }
}

/// The text with the noted addresses in place of their twins.
pub fn revealed(text: impl fmt::Display) -> String {
    twin::revealed(&text.to_string(), |hidden| {
        GROUPS.lock().ok()?.iter().copied().find(|address| twin::hidden(*address) == hidden)
    })
}

/// An exit status without a further message.
#[derive(Debug, Error)]
#[error("exit status {0}")]
pub struct ExitStatus(pub u8);

/// The reader has closed the pipe. Not a failure: `main` exits with success.
#[derive(Debug, Error)]
#[error("nobody reads the output any more")]
pub struct ClosedPipe;

/// Prints text and a newline to standard output.
pub fn print_line(text: impl fmt::Display) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    match writeln!(out, "{}", escaped(&revealed(text), &LAYOUT)).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(ClosedPipe.into()),
        written => written.context("the output cannot be written"),
    }
}

/// Prints text to standard error. Errors are ignored.
pub fn print_warning(text: impl fmt::Display) {
    let _ = writeln!(io::stderr().lock(), "{}", escaped(&revealed(text), &LAYOUT));
}

/// Writes a field of a log line, which no value can end or erase.
pub fn log_field(line: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    let value = format!("{value:?}");
    match field.name() {
        "message" => line.write_str(&escaped(&value, &[])),
        name => write!(line, "{name}={}", escaped(&value, &[])),
    }
}

/// An empty table in the style of all commands.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.iter().copied());
    table
}

/// Wraps the long cells of a table that is printed to a terminal, or for the width in `COLUMNS`.
pub fn fit_to_terminal(table: &mut Table) {
    let given = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    if let Some(width) = given.or_else(|| terminal_size::terminal_size_of(io::stdout()).map(|(width, _)| width.0)) {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    }
}

/// An error and its causes as one sentence. A cause is left out if the text before it already contains it.
pub fn error_text(error: &anyhow::Error) -> String {
    let mut text = error.to_string().trim_end().to_owned();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        let cause = cause.trim_end();
        if !text.contains(cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Error)]
    #[error("c.toml: {source}")]
    struct ReadError {
        source: io::Error,
    }

    #[test]
    fn each_cause_is_printed_once() {
        let told = || ReadError { source: io::Error::other("no such file") };
        assert_eq!(error_text(&told().into()), "c.toml: no such file");
        let error = anyhow::Error::from(told()).context("the controller cannot start");
        assert_eq!(error_text(&error), "the controller cannot start: c.toml: no such file");
        let silent = anyhow::Error::from(io::Error::other("refused")).context("no connection").context("no answer");
        assert_eq!(error_text(&silent), "no answer: no connection: refused");
    }
}

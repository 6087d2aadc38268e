//! The status of a daemon on this machine, as lines with a label.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use dmux_cli::api_client::{Format, to_json};
use dmux_cli::output::{print_line, print_warning};
use dmux_host_base::status;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Labels and values of a status.
pub type Rows = Vec<(&'static str, String)>;

pub fn text(rows: &[(&str, String)]) -> String {
    rows.iter().map(|(label, value)| format!("{label:<12}{value}")).collect::<Vec<_>>().join("\n")
}

/// Prints the status of each running `dmux COMMAND`.
pub(crate) async fn show_all<T: DeserializeOwned + Serialize>(
    command: &str,
    format: Format,
    rows: fn(&T) -> Rows,
) -> anyhow::Result<()> {
    show_kinds(&[command], format, rows).await
}

/// As [`show_all`], for a command with several kinds of daemons. The first has its name.
pub(crate) async fn show_kinds<T: DeserializeOwned + Serialize>(
    kinds: &[&str],
    format: Format,
    rows: fn(&T) -> Rows,
) -> anyhow::Result<()> {
    let command = kinds[0];
    let mut answers = Vec::new();
    for kind in kinds {
        answers.extend(status::query_all(kind).await.context("the sockets of this machine cannot be listed")?);
    }
    ensure!(!answers.is_empty(), "no `dmux {command}` runs in this network namespace");
    let mut found: Vec<T> = Vec::new();
    for (name, answer) in answers {
        match answer {
            Ok(status) => found.push(status),
            Err(error) => print_warning(format_args!("`dmux {command}` ({name:?}) has no status: {error}")),
        }
    }
    ensure!(!found.is_empty(), "no `dmux {command}` has answered");
    match format {
        Format::Json => print_line(to_json(&found)?),
        Format::Table => print_line(found.iter().map(|status| text(&rows(status))).collect::<Vec<_>>().join("\n\n")),
    }
}

/// The row of some counters, by their names in JSON. `None` without any.
pub fn counts(label: &'static str, counters: &BTreeMap<impl Serialize, u64>) -> Option<(&'static str, String)> {
    let name = |key| serde_json::to_string(key).unwrap_or_default().replace('"', "");
    let texts: Vec<_> = counters.iter().map(|(key, count)| format!("{count} {}", name(key))).collect();
    (!texts.is_empty()).then(|| (label, texts.join(", ")))
}

/// A duration in ms as text.
pub fn age(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..172_800 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} days", seconds / 86_400),
    }
}

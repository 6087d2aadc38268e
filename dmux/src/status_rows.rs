//! The status of a daemon on this machine, as lines with a label.

/// Labels and values of a status.
pub type Rows = Vec<(&'static str, String)>;

pub fn text(rows: &[(&str, String)]) -> String {
    rows.iter().map(|(label, value)| format!("{label:<12}{value}")).collect::<Vec<_>>().join("\n")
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

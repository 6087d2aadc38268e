//! The entries that users write for their own tables, meters and multicast groups, as text for messages and for the
//! audit log. A *replica* is one copy of a multicast packet, written `PORT` or `PORT:INSTANCE`.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

use crate::model::user_entries::{ActionCall, EntryKey, MeterRates, NamedValues, Replica, UserEntry};

fn joined(values: &NamedValues, separator: &str) -> String {
    let pairs: Vec<String> = values.iter().map(|(name, value)| format!("{name}={value}")).collect();
    pairs.join(separator)
}

impl fmt::Display for EntryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Table { table, matches, priority } => {
                let matches = if matches.is_empty() { "any".to_owned() } else { joined(matches, " ") };
                write!(f, "table {table}, {matches}")?;
                if *priority > 0 {
                    write!(f, ", priority {priority}")?;
                }
                Ok(())
            }
            Self::DefaultAction { table } => write!(f, "table {table}, default"),
            Self::MeterCell { meter, index } => write!(f, "meter {meter}, index {index}"),
            Self::MulticastGroup { group } => write!(f, "multicast group {group}"),
        }
    }
}

impl fmt::Display for ActionCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.params.is_empty() {
            return f.write_str(&self.name);
        }
        write!(f, "{}({})", self.name, joined(&self.params, ", "))
    }
}

impl fmt::Display for MeterRates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cir={} cburst={}", self.cir, self.cburst)?;
        if (self.pir, self.pburst) != (self.cir, self.cburst) {
            write!(f, " pir={} pburst={}", self.pir, self.pburst)?;
        }
        Ok(())
    }
}

impl UserEntry {
    /// What the entry does: its action, its rates, or its ports.
    pub fn effect(&self) -> String {
        let mut parts = Vec::new();
        parts.extend(self.action.as_ref().map(ToString::to_string));
        parts.extend(self.rates.as_ref().map(ToString::to_string));
        if !self.replicas.is_empty() {
            let ports: Vec<String> = self.replicas.iter().map(ToString::to_string).collect();
            parts.push(format!("ports {}", ports.join(",")));
        }
        parts.join(" ")
    }
}

impl Replica {
    /// The instance of a replica that is given by its port alone.
    pub const DEFAULT_INSTANCE: u32 = 1;
}

impl fmt::Display for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.instance {
            Self::DEFAULT_INSTANCE => write!(f, "{}", self.port),
            instance => write!(f, "{}:{instance}", self.port),
        }
    }
}

/// The error for a text that is no replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("write a port's number, or PORT:INSTANCE")]
pub struct BadReplica;

impl FromStr for Replica {
    type Err = BadReplica;

    fn from_str(text: &str) -> Result<Self, BadReplica> {
        let number = |text: &str| text.trim().parse().map_err(|_| BadReplica);
        match text.split_once(':') {
            Some((port, instance)) => Ok(Self { port: number(port)?, instance: number(instance)? }),
            None => Ok(Self { port: number(text)?, instance: Self::DEFAULT_INSTANCE }),
        }
    }
}

//! Conversions between the `Tables` service's messages and the stored entries of users' own P4 tables. Pure.
//!
//! One message type carries all four kinds of entry: a table entry, a default action, a meter cell and a multicast
//! group. The kind follows from the fields that are set.

use dmux_api::v1;
use thiserror::Error;

use crate::api::names::GatewayNames;
use crate::internal::user_tables::{ActionCall, EntryId, EntryKey, MeterRates, Replica, UserEntry};

/// The reason why a message is no entry, in any program.
#[derive(Debug, Error)]
pub(super) enum MessageError {
    #[error("give either a table, a meter or a multicast group")]
    NoKind,
    #[error("only the entries of a table have match fields and a priority, and its default action has none; omit them")]
    StrayKey,
    #[error("the parameters belong to an action; give one")]
    StrayParams,
}

/// The key of an entry.
pub(super) fn key(message: &v1::UserEntry) -> Result<EntryKey, MessageError> {
    let v1::UserEntry { table, meter, .. } = message;
    let key = match (table.as_str(), meter.as_str(), message.multicast_group) {
        ("", "", Some(group)) => EntryKey::MulticastGroup { group },
        ("", "", None) | (_, _, Some(_)) => return Err(MessageError::NoKind),
        ("", _, None) => EntryKey::MeterCell { meter: meter.clone(), index: message.index },
        (_, "", None) if message.is_default => EntryKey::DefaultAction { table: table.clone() },
        (_, "", None) => {
            let matches = message.r#match.clone().into_iter().collect();
            return Ok(EntryKey::Table { table: table.clone(), matches, priority: message.priority });
        }
        (_, _, None) => return Err(MessageError::NoKind),
    };

    if !message.r#match.is_empty() || message.priority != 0 {
        return Err(MessageError::StrayKey);
    }
    Ok(key)
}

/// An entry, without its gateways.
pub(super) fn entry(message: &v1::UserEntry) -> Result<UserEntry, MessageError> {
    let action = match message.action.as_str() {
        "" if message.params.is_empty() => None,
        "" => return Err(MessageError::StrayParams),
        name => Some(ActionCall { name: name.to_owned(), params: message.params.clone().into_iter().collect() }),
    };
    let rates = message.rates.map(|v1::MeterRates { cir, cburst, pir, pburst }| MeterRates {
        cir,
        cburst,
        pir: pir.unwrap_or(cir),
        pburst: pburst.unwrap_or(cburst),
    });
    let replicas = message.replicas.iter().map(|&v1::MulticastReplica { port, instance }| Replica { port, instance });
    Ok(UserEntry { key: key(message)?, action, rates, replicas: replicas.collect() })
}

/// The message of a stored entry.
pub(super) fn message(id: &EntryId, entry: &UserEntry, names: &GatewayNames) -> v1::UserEntry {
    let mut message = v1::UserEntry::default();
    message.gateways.extend(id.gateway.map(|gateway| names.name(gateway)));
    match entry.key.clone() {
        EntryKey::Table { table, matches, priority } => {
            message.table = table;
            message.r#match.extend(matches);
            message.priority = priority;
        }
        EntryKey::DefaultAction { table } => {
            message.table = table;
            message.is_default = true;
        }
        EntryKey::MeterCell { meter, index } => {
            message.meter = meter;
            message.index = index;
        }
        EntryKey::MulticastGroup { group } => message.multicast_group = Some(group),
    }

    if let Some(ActionCall { name, params }) = entry.action.clone() {
        message.action = name;
        message.params.extend(params);
    }
    if let Some(MeterRates { cir, cburst, pir, pburst }) = entry.rates {
        message.rates = Some(v1::MeterRates { cir, cburst, pir: Some(pir), pburst: Some(pburst) });
    }
    for &Replica { port, instance } in &entry.replicas {
        message.replicas.push(v1::MulticastReplica { port, instance });
    }
    message
}

/// The field `id` of messages, by which controllers match their answers about the same entry.
pub(super) fn id_text(EntryId { resource, slot, gateway }: &EntryId) -> String {
    format!("{resource};{slot};{}", gateway.map_or(0, |gateway| gateway.0))
}

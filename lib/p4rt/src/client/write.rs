//! Writes in bounded batches, with one result per update.

use prost::Message;
use thiserror::Error;

use super::cells::merge_results;
use super::{Session, SessionError};
use crate::p4::v1::field_match::FieldMatchType;
use crate::p4::v1::{Entity, FieldMatch, Update, WriteRequest, entity, table_action, update};
use crate::status::{self, UnpackError, UpdateResult};

/// Maximum number of updates in one request. The results of all must fit into the answer's trailers.
pub const MAX_UPDATES: usize = 1000;

/// Maximum encoded size of one request's updates. Servers accept 4 MB by default (§23.4).
pub const MAX_BATCH_BYTES: usize = 3_500_000;

/// A write that stopped early: the switch refused a whole batch, or the connection failed.
#[derive(Debug, Error)]
#[error("after {} answered updates: {source}", done.len())]
pub struct WriteError {
    /// The results of the updates before the failed batch, in order. The outcome of the failed batch is unknown: read
    /// the entries back.
    pub done: Vec<UpdateResult>,
    /// The underlying error.
    pub source: SessionError,
}

/// Creates an INSERT update.
pub fn insert(entity: impl Into<Entity>) -> Update {
    update(update::Type::Insert, entity)
}

/// Creates a MODIFY update.
pub fn modify(entity: impl Into<Entity>) -> Update {
    update(update::Type::Modify, entity)
}

/// Creates a DELETE update.
pub fn delete(entity: impl Into<Entity>) -> Update {
    update(update::Type::Delete, entity)
}

fn update(kind: update::Type, entity: impl Into<Entity>) -> Update {
    Update { r#type: kind as i32, entity: Some(entity.into()) }
}

/// Splits updates, in order, into batches of at most [`MAX_UPDATES`] and [`MAX_BATCH_BYTES`]. A single update that
/// exceeds the limit gets its own batch.
pub fn batches(updates: Vec<Update>) -> Vec<Vec<Update>> {
    if updates.is_empty() {
        return Vec::new();
    }
    // Fast path for the common case, a single request.
    if updates.len() <= MAX_UPDATES && updates.iter().map(max_encoded_len).sum::<usize>() <= MAX_BATCH_BYTES {
        return vec![updates];
    }
    let mut batches = Vec::new();
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for update in updates {
        let len = max_encoded_len(&update);
        if batch.len() == MAX_UPDATES || (!batch.is_empty() && bytes + len > MAX_BATCH_BYTES) {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        batch.push(update);
        bytes += len;
    }
    batches.push(batch);
    batches
}

/// An upper bound of an update's encoded size. It is cheap for the common kind, an entry with an action and nothing
/// else, because encoding traverses every update more than once anyway.
fn max_encoded_len(update: &Update) -> usize {
    /// Upper bound of the encoded tags, lengths and integers around one value. Those around a whole entry take at most
    /// four times as much.
    const MAX_OVERHEAD: usize = 32;
    let exactly = || update.encoded_len() + 6;
    let Some(entity::Entity::TableEntry(entry)) = update.entity.as_ref().and_then(|e| e.entity.as_ref()) else {
        return exactly();
    };
    let plain = entry.meter_config.is_none() && entry.counter_data.is_none() && entry.meter_counter_data.is_none();
    let params = match entry.action.as_ref().map(|a| a.r#type.as_ref()) {
        None => 0,
        Some(Some(table_action::Type::Action(action))) => {
            action.params.iter().map(|p| MAX_OVERHEAD + p.value.len()).sum()
        }
        Some(_) => return exactly(),
    };
    if !plain || entry.time_since_last_hit.is_some() {
        return exactly();
    }
    let matched = |m: &FieldMatch| match &m.field_match_type {
        Some(FieldMatchType::Exact(m)) => Some(MAX_OVERHEAD + m.value.len()),
        Some(FieldMatchType::Lpm(m)) => Some(MAX_OVERHEAD + m.value.len()),
        Some(FieldMatchType::Ternary(m)) => Some(MAX_OVERHEAD + m.value.len() + m.mask.len()),
        _ => None,
    };
    match entry.r#match.iter().map(matched).sum::<Option<usize>>() {
        Some(matches) => 4 * MAX_OVERHEAD + entry.metadata.len() + matches + params,
        None => exactly(),
    }
}

impl Session {
    /// Writes updates in sequential batches. Returns one result for each update.
    ///
    /// The switch may apply the updates of one batch in any order (§12.1), so use separate calls for updates that
    /// depend on each other.
    pub async fn write(&self, updates: Vec<Update>) -> Result<Vec<UpdateResult>, WriteError> {
        let Some(cells) = self.shared.cells.get() else { return self.write_all(updates).await };
        let (updates, of) = cells.split(updates);
        match self.write_all(updates).await {
            Ok(done) => Ok(merge_results(done, &of)),
            Err(WriteError { done, source }) => Err(WriteError { done: merge_results(done, &of), source }),
        }
    }

    async fn write_all(&self, updates: Vec<Update>) -> Result<Vec<UpdateResult>, WriteError> {
        let mut done = Vec::new();
        for batch in batches(updates) {
            match self.write_batch(batch).await {
                Ok(results) if done.is_empty() => done = results,
                Ok(results) => done.extend(results),
                Err(source) => return Err(WriteError { done, source }),
            }
        }
        Ok(done)
    }

    async fn write_batch(&self, updates: Vec<Update>) -> Result<Vec<UpdateResult>, SessionError> {
        // Never write without an election id, because BMv2 accepts such writes from any controller.
        let election_id = self.election_id().ok_or(SessionError::Standby("write entities"))?;
        let sent = updates.len();
        let request = WriteRequest {
            device_id: self.device_id(),
            role: self.role().to_owned(),
            election_id: Some(election_id.into()),
            updates,
            ..Default::default()
        };
        let mut client = self.shared.client.clone();
        match self.call("Write", client.write(request)).await {
            Ok(_) => Ok(vec![Ok(()); sent]),
            Err(SessionError::Refused { call, status }) => match status::unpack(&status, sent) {
                Ok(results) => Ok(results),
                Err(UnpackError::WholeBatch) => Err(SessionError::Refused { call, status }),
                Err(e) => {
                    let text = format!("{} ({e})", status.message());
                    let status = tonic::Status::new(status.code(), text);
                    Err(SessionError::refused(call, status))
                }
            },
            Err(e) => Err(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::p4::v1::TableEntry;

    fn updates(count: usize, metadata: usize) -> Vec<Update> {
        (0..count)
            .map(|n| insert(TableEntry { table_id: n as u32, metadata: vec![0; metadata], ..Default::default() }))
            .collect()
    }

    #[test]
    fn the_estimated_length_of_an_update_is_an_upper_bound() {
        let long = vec![0xff; 200];
        let matched = |m| FieldMatch { field_id: u32::MAX, field_match_type: Some(m) };
        let params = vec![crate::p4::v1::action::Param { param_id: u32::MAX, value: long.clone() }; 9];
        let action = crate::p4::v1::Action { action_id: u32::MAX, params };
        let mut entry = TableEntry {
            table_id: u32::MAX,
            priority: -1,
            idle_timeout_ns: -1,
            is_default_action: true,
            is_const: true,
            metadata: long.clone(),
            action: Some(crate::p4::v1::TableAction { r#type: Some(table_action::Type::Action(action)) }),
            ..Default::default()
        };
        #[expect(deprecated, reason = "it takes room, too")]
        (entry.controller_metadata = u64::MAX);
        for m in [
            FieldMatchType::Exact(crate::p4::v1::field_match::Exact { value: long.clone() }),
            FieldMatchType::Lpm(crate::p4::v1::field_match::Lpm { value: long.clone(), prefix_len: -1 }),
            FieldMatchType::Ternary(crate::p4::v1::field_match::Ternary { value: long.clone(), mask: long.clone() }),
            FieldMatchType::Range(crate::p4::v1::field_match::Range { low: long.clone(), high: long.clone() }),
        ] {
            entry.r#match.push(matched(m));
            let update = insert(entry.clone());
            let request = WriteRequest { updates: vec![update.clone()], ..Default::default() };
            assert!(
                max_encoded_len(&update) >= request.encoded_len(),
                "{} of {}",
                max_encoded_len(&update),
                request.encoded_len()
            );
        }
        let nothing = Update::default();
        assert!(max_encoded_len(&nothing) >= nothing.encoded_len());
    }

    #[test]
    fn batches_keep_order_and_stay_below_both_limits() {
        for (count, metadata) in [(0, 0), (1, 0), (2501, 10), (40, 400_000), (3, 4_000_000)] {
            let all = updates(count, metadata);
            let split = batches(all.clone());
            for batch in &split {
                assert!(!batch.is_empty() && batch.len() <= MAX_UPDATES);
                let request = WriteRequest { updates: batch.clone(), ..Default::default() };
                assert!(batch.len() == 1 || request.encoded_len() <= MAX_BATCH_BYTES);
            }
            assert_eq!(split.concat(), all);
        }
        assert_eq!(batches(updates(2501, 10)).len(), 3);
        assert_eq!(batches(updates(1000, 10)).len(), 1);
        assert_eq!(batches(updates(40, 400_000)).len(), 5);
    }
}

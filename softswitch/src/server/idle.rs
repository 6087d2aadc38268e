//! Idle timeout notifications: specification 1.4, section 16.4.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::stream_message_response::Update;

use crate::entities::config::ForwardingPipeline;
use crate::entities::key::EntryKey;
use crate::pipeline::Idled;
use crate::shared::Shared;

/// Minimum interval at which idle timeouts are checked. Checks at this rate take 1 % of a processor.
const SCAN_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum interval, for entries that a program with an embedded switch writes without P4Runtime.
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum entries of one notification.
const MAX_ENTRIES: usize = 256;

/// Maximum notifications per check. Further entries are reported by the next one.
const MAX_NOTIFICATIONS: usize = 16;

/// Sends idle timeout notifications to the primaries, until the future is dropped. A notification that does not fit a
/// stream's queue is lost. Its entries are reported again after another timeout.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut scan = tokio::time::interval(SCAN_INTERVAL);
    scan.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        scan.tick().await;
        let wait = until_next_timeout(&shared).unwrap_or(MAX_SCAN_INTERVAL).min(MAX_SCAN_INTERVAL);
        if !wait.is_zero() {
            let _ = tokio::time::timeout(wait, shared.entries_changed.notified()).await;
            continue;
        }
        let Some(pipeline) = shared.live.load_full() else { continue };
        let now_us = pipeline.dataplane.clock().now_us();
        for _ in 0..MAX_NOTIFICATIONS {
            let idled = pipeline.dataplane.idled(now_us, MAX_ENTRIES);
            let last = idled.len() < MAX_ENTRIES;
            let entries = entries(&pipeline, idled);
            for listener in shared.primaries.load().iter() {
                let its = entries.iter().filter(|e| listener.access.covers(e.table_id)).cloned().collect();
                if let Some(notification) = notification(its) {
                    listener.sender.try_send(Update::IdleTimeoutNotification(notification));
                }
            }
            if last {
                break;
            }
        }
    }
}

/// The time until an idle timeout may pass; `None` if no entry has one.
fn until_next_timeout(shared: &Shared) -> Option<Duration> {
    let pipeline = shared.live.load_full().filter(|pipeline| pipeline.has_idle_timeouts)?;
    let due = pipeline.dataplane.next_idle_us()?;
    Some(Duration::from_micros(due.saturating_sub(pipeline.dataplane.clock().now_us())))
}

/// The entries in their reported form: key fields, priority and metadata.
fn entries(pipeline: &ForwardingPipeline, idled: Vec<Idled>) -> Vec<v1::TableEntry> {
    let entry = |idled: Idled| {
        let table = pipeline.binding.tables().iter().find(|t| t.ix == idled.table)?;
        let mut entry = v1::TableEntry {
            table_id: table.id,
            r#match: table.encode_key(&idled.key),
            priority: idled.priority,
            idle_timeout_ns: i64::try_from(idled.timeout_ns).unwrap_or(i64::MAX),
            ..v1::TableEntry::default()
        };
        let key = EntryKey { fields: idled.key, priority: idled.priority };
        pipeline.attached(table.ix, Some(key)).attach(&mut entry);
        if let Some(translation) = &pipeline.binding.translation {
            translation.entry_to_controller(&mut entry);
        }
        Some(entry)
    };
    idled.into_iter().filter_map(entry).collect()
}

/// A notification; `None` without entries, because an empty one must not be sent.
fn notification(table_entry: Vec<v1::TableEntry>) -> Option<v1::IdleTimeoutNotification> {
    if table_entry.is_empty() {
        return None;
    }
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let timestamp = i64::try_from(since_epoch.as_nanos()).unwrap_or(i64::MAX);
    Some(v1::IdleTimeoutNotification { table_entry, timestamp })
}

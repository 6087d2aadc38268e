//! The last answers of the controller. Sorting and filtering need no query, and all pages share one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use dmux_api::v1::GetRequest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::table::Table;
use crate::api_client::ApiArgs;
use crate::listing::{Listing, Resource};
use crate::output::error_text;

/// Age at which a short list is read again.
const REFRESH: Duration = Duration::from_millis(1500);
/// Additional age for each row, so that long lists do not keep the controller busy.
const REFRESH_PER_ROW: Duration = Duration::from_micros(100);
/// Part of the time for its rows that a list waits even after an event.
const EVENT_DIVISOR: u32 = 4;
/// Time after its refresh was due until a list counts as old.
const GRACE: Duration = Duration::from_secs(8);
/// Timeout of a whole list, whose parts have none.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of cached lists: each kind, and those of some gateways. The least recently used one is evicted.
const MAX_LISTS: usize = 64;
/// Maximum number of latencies: more than the measured pairs of 1,024 gateways.
const MAX_PAIRS: usize = 50_000;
/// Maximum number of warnings in an answer. There is one for each silent gateway.
const MAX_WARNINGS: usize = 5;

/// Identifies a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Query {
    pub resource: Resource,
    /// As `dmux get --local`.
    pub local: bool,
    /// As `dmux get --gateway`. 0: all.
    pub gateway: u16,
}

impl Query {
    /// The objects of all gateways.
    pub fn all(resource: Resource) -> Self {
        Self { resource, local: false, gateway: 0 }
    }
}

/// Acceptable age of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Freshness {
    /// Its refresh is not due. For periodic updates.
    Current,
    /// It is not old. For input of the operator, which must not wait for the controller.
    Recent,
}

/// A list at one time.
pub struct Snapshot {
    pub listing: Listing,
    pub table: Table,
    pub read_at: Instant,
}

/// The last list that could be read.
pub struct Cached {
    pub snapshot: Arc<Snapshot>,
    /// Reason why a later read has failed.
    pub error: Option<String>,
}

/// Age of an answer's data.
#[derive(Debug, Serialize)]
pub struct Age {
    ms: u64,
    /// Age from which the data counts as old.
    old_after_ms: u64,
    error: Option<String>,
}

impl Cached {
    pub fn age(&self) -> Age {
        let old_after = REFRESH + time_for_rows(self.snapshot.table.len()) + GRACE;
        let [ms, old_after_ms] = [self.snapshot.read_at.elapsed(), old_after].map(|time| time.as_millis() as u64);
        Age { ms, old_after_ms, error: self.error.clone() }
    }

    /// The first warnings of the list.
    pub fn warnings(&self) -> Vec<String> {
        let all = &self.snapshot.listing.warnings;
        let more = (all.len() > MAX_WARNINGS).then(|| format!("and {} more warnings", all.len() - MAX_WARNINGS));
        all.iter().take(MAX_WARNINGS).cloned().chain(more).collect()
    }
}

fn time_for_rows(rows: usize) -> Duration {
    REFRESH_PER_ROW.saturating_mul(u32::try_from(rows).unwrap_or(u32::MAX))
}

/// A finished read, successful or not.
#[derive(Debug, Clone, Copy)]
struct Attempt {
    began: Instant,
    ended: Instant,
    rows: usize,
}

impl Attempt {
    /// Whether the list must be read again. `changed_at` is the time of the last event.
    fn is_due(&self, now: Instant, changed_at: Option<Instant>, freshness: Freshness) -> bool {
        let for_rows = time_for_rows(self.rows);
        let max_age = match freshness {
            Freshness::Recent => REFRESH + for_rows + GRACE,
            Freshness::Current if changed_at.is_some_and(|at| at >= self.began) => for_rows / EVENT_DIVISOR,
            Freshness::Current => REFRESH + for_rows,
        };
        now.saturating_duration_since(self.ended) >= max_age
    }
}

#[derive(Default)]
struct State {
    attempt: Option<Attempt>,
    snapshot: Option<Arc<Snapshot>>,
    error: Option<String>,
}

#[derive(Default)]
struct Slot {
    /// Held during a read, so that concurrent requests share it.
    reading: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

/// Lists of one controller.
pub struct Cache {
    api: ApiArgs,
    /// Each list, with the time of its last use.
    slots: Mutex<HashMap<Query, (Instant, Arc<Slot>)>>,
    changed_at: Mutex<Option<Instant>>,
}

impl Cache {
    pub fn new(api: ApiArgs) -> Self {
        Self { api, slots: Mutex::default(), changed_at: Mutex::default() }
    }

    /// Makes the refresh of all lists due, after an event or a change.
    pub fn invalidate(&self) {
        *self.changed_at.lock() = Some(Instant::now());
    }

    /// A list. Fails only if it could never be read.
    pub(crate) async fn get(self: &Arc<Self>, query: Query, freshness: Freshness) -> anyhow::Result<Cached> {
        let (slot, asked_at) = (self.slot(query), Instant::now());
        let attempt = slot.state.lock().attempt;
        if attempt.is_none_or(|attempt| attempt.is_due(asked_at, *self.changed_at.lock(), freshness)) {
            // A task of its own, so that a read is not lost when the browser cancels its request.
            let (cache, slot) = (self.clone(), slot.clone());
            tokio::spawn(async move { cache.refresh(&slot, query, asked_at).await }).await.context("a query failed")?;
        }
        let state = slot.state.lock();
        match state.snapshot.clone() {
            Some(snapshot) => Ok(Cached { snapshot, error: state.error.clone() }),
            None => Err(anyhow!(state.error.clone().unwrap_or_default())),
        }
    }

    fn slot(&self, query: Query) -> Arc<Slot> {
        let (mut slots, now) = (self.slots.lock(), Instant::now());
        if slots.len() >= MAX_LISTS
            && !slots.contains_key(&query)
            && let Some(oldest) = slots.iter().min_by_key(|(_, (used, _))| *used).map(|(query, _)| *query)
        {
            slots.remove(&oldest);
        }
        let (used, slot) = slots.entry(query).or_insert_with(|| (now, Arc::default()));
        *used = now;
        slot.clone()
    }

    async fn refresh(&self, slot: &Slot, query: Query, asked_at: Instant) {
        let _reading = slot.reading.lock().await;
        if slot.state.lock().attempt.is_some_and(|attempt| attempt.ended > asked_at) {
            return;
        }
        let began = Instant::now();
        let read = self.read(query).await;
        let mut state = slot.state.lock();
        let rows = read.as_ref().map_or(0, |snapshot| snapshot.table.len());
        state.attempt = Some(Attempt { began, ended: Instant::now(), rows });
        state.error = read.as_ref().err().map(error_text);
        let replaced = read.ok().and_then(|snapshot| state.snapshot.replace(Arc::new(snapshot)));
        // A long list takes tens of milliseconds to free, during which requests must not wait for the lock.
        tokio::task::spawn_blocking(move || drop(replaced));
    }

    async fn read(&self, Query { resource, local, gateway }: Query) -> anyhow::Result<Snapshot> {
        let request = GetRequest { local, gateway: gateway.into(), ..GetRequest::default() };
        let listing = tokio::time::timeout(READ_TIMEOUT, Listing::read(&self.api, resource, request, Some(MAX_PAIRS)))
            .await
            .map_err(|_| anyhow!("the controller did not answer within {} s", READ_TIMEOUT.as_secs()))??;
        let read_at = Instant::now();
        let snapshot = move || Snapshot { table: Table::new(listing.columns()), listing, read_at };
        tokio::task::spawn_blocking(snapshot).await.context("the list cannot be shown")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_are_read_less_often_and_events_shorten_the_wait() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let is_due = |rows, now, changed_at: Option<u64>, freshness| {
            Attempt { began: at(100), ended: at(200), rows }.is_due(at(now), changed_at.map(at), freshness)
        };
        assert!(!is_due(3, 1_000, None, Freshness::Current) && is_due(3, 2_000, None, Freshness::Current));
        assert!(
            !is_due(100_000, 11_000, None, Freshness::Current) && is_due(100_000, 12_000, None, Freshness::Current)
        );
        // An event during the read may be missing in the list, and an earlier one is not.
        assert!(is_due(3, 210, Some(150), Freshness::Current) && !is_due(3, 210, Some(50), Freshness::Current));
        assert!(!is_due(100_000, 2_000, Some(150), Freshness::Current));
        assert!(is_due(100_000, 3_000, Some(150), Freshness::Current));
        assert!(!is_due(3, 9_000, Some(150), Freshness::Recent) && is_due(3, 10_000, None, Freshness::Recent));
    }

    #[test]
    fn the_number_of_lists_is_bounded() {
        let cache = Cache::new(ApiArgs::at(String::new()));
        let gateways = cache.slot(Query::all(Resource::Gateways));
        for gateway in 1..=1_000 {
            cache.slot(Query { gateway, ..Query::all(Resource::Latencies) });
            assert!(Arc::ptr_eq(&gateways, &cache.slot(Query::all(Resource::Gateways))), "it is in use");
        }
        assert_eq!(cache.slots.lock().len(), MAX_LISTS);
    }
}

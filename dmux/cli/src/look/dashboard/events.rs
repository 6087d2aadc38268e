//! The controller's events (`Watch`), which the pages receive by long polls.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::Context;
use dmux_api::v1::event::What;
use dmux_api::v1::{Event, WatchRequest};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::cache::Cache;
use crate::api_client::{ApiArgs, status_error};
use crate::look::watch_cmd::{description, follow_names};
use crate::names;
use crate::output::error_text;

/// Maximum number of events that are kept.
const MAX_EVENTS: usize = 50;
/// Maximum duration of a long poll. The pages refresh after each one, because counters and the faults of other
/// gateways cause no events.
const POLL: Duration = Duration::from_secs(2);
/// Pause before the stream is opened again.
const RECONNECT: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct Line {
    at_ms: u64,
    text: String,
}

#[derive(Default, Serialize)]
struct Feed {
    /// Number of changes of the other fields.
    version: u64,
    /// The latest first.
    events: VecDeque<Line>,
    /// Reason why there is no stream.
    error: Option<String>,
}

/// Whether an event is not listed: the start of the stream, and the switch's writes and audits.
fn is_routine(event: &Event) -> bool {
    match &event.what {
        Some(What::Snapshot(_)) => true,
        Some(What::Switch(switch)) => {
            switch.detail.is_empty() && switch.before().is_working() && switch.now().is_working()
        }
        _ => false,
    }
}

/// The last events.
pub struct Events(watch::Sender<Feed>);

impl Events {
    pub fn new() -> Self {
        Self(watch::Sender::default())
    }

    /// The feed, as soon as its version is not `version`, or after [`POLL`].
    pub(crate) async fn after(&self, version: Option<u64>) -> Value {
        let mut feed = self.0.subscribe();
        let _ = tokio::time::timeout(POLL, feed.wait_for(|feed| Some(feed.version) != version)).await;
        json!(*self.0.borrow())
    }

    /// Receives events until the future is dropped.
    pub(crate) async fn follow(&self, api: &ApiArgs, cache: &Cache) {
        loop {
            let Err(error) = self.receive(api, cache).await;
            let error = Some(error_text(&error));
            if self.0.borrow().error != error {
                self.update(cache, |feed| feed.error = error);
            }
            tokio::time::sleep(RECONNECT).await;
        }
    }

    async fn receive(&self, api: &ApiArgs, cache: &Cache) -> anyhow::Result<Infallible> {
        let mut events = api.connect().await?.watch(WatchRequest {}).await.map_err(status_error)?.into_inner();
        let mut gateways = names::gateways(api).await?;
        loop {
            let event = events.message().await.map_err(status_error)?.context("the controller ended the stream")?;
            follow_names(api, &event, &mut gateways).await;
            self.update(cache, |feed| {
                feed.error = None;
                if !is_routine(&event) {
                    feed.events.truncate(MAX_EVENTS - 1);
                    feed.events.push_front(Line { at_ms: event.at_ms, text: description(&event, &gateways) });
                }
            });
        }
    }

    fn update(&self, cache: &Cache, change: impl FnOnce(&mut Feed)) {
        cache.invalidate();
        self.0.send_modify(|feed| {
            feed.version += 1;
            change(feed);
        });
    }
}

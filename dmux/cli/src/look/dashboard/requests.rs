//! The requests of the pages, and the state that answers them. dmux/dashboard/pages/types.d.ts has the same messages.

use std::sync::Arc;

use anyhow::{Context, anyhow};
use clap::ValueEnum;
use dmux_api::v1::GetRequest;
use serde::Deserialize;
use serde_json::{Value, json};
use thiserror::Error;

use super::cache::{Cache, Freshness, Query};
use super::changes::{self, Changes};
use super::charts::Charts;
use super::events::Events;
use super::prometheus::Prometheus;
use super::table::Selection;
use super::{map, trace};
use crate::api_client::ApiArgs;
use crate::listing::Resource;
use crate::look::status_cmd;
use crate::output::error_text;

/// Reason why a request has no answer.
#[derive(Debug, Error)]
pub enum RequestError {
    #[error("there is no request {0:?}; reload the page")]
    Unknown(String),
    #[error("the request is malformed: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("{}", error_text(.0))]
    Failed(#[from] anyhow::Error),
}

/// State of a running dashboard.
pub struct Dashboard {
    api: ApiArgs,
    cache: Arc<Cache>,
    events: Events,
    charts: Charts,
    changes: Changes,
}

#[derive(Deserialize)]
struct ListRequest {
    resource: String,
    /// As `dmux get --gateway`. 0: all.
    #[serde(default)]
    gateway: u16,
    freshness: Freshness,
    #[serde(flatten)]
    selection: Selection,
}

#[derive(Deserialize)]
struct EventsRequest {
    after: Option<u64>,
}

#[derive(Deserialize)]
struct ApplyRequest {
    confirmation: String,
}

impl Dashboard {
    pub fn new(api: ApiArgs, prometheus: Option<Prometheus>) -> Self {
        let cache = Arc::new(Cache::new(api.clone()));
        Self { api, cache, events: Events::new(), charts: Charts::new(prometheus), changes: Changes::default() }
    }

    /// Receives events and samples counters, until the future is dropped.
    pub(crate) async fn follow(&self) {
        tokio::join!(self.events.follow(&self.api, &self.cache), self.charts.sample(&self.cache));
    }

    /// Answers the request with this name and this JSON body.
    pub(crate) async fn answer(&self, name: &str, body: &[u8]) -> Result<Value, RequestError> {
        Ok(match name {
            "about" => self.about()?,
            "events" => self.events.after(serde_json::from_slice::<EventsRequest>(body)?.after).await,
            "map" => map::answer(&self.cache, serde_json::from_slice(body)?).await?,
            "status" => {
                json!(status_cmd::read(&self.api, GetRequest { with_promises: true, ..GetRequest::default() }).await)
            }
            "list" => self.list(serde_json::from_slice(body)?).await?,
            "chart" => self.charts.answer(serde_json::from_slice(body)?).await?,
            "trace" => trace::answer(&self.api, serde_json::from_slice(body)?).await?,
            "dry-run" => self.changes.dry_run(&self.api, serde_json::from_slice(body)?).await?,
            "apply" => {
                let ApplyRequest { confirmation } = serde_json::from_slice(body)?;
                let outcome = self.changes.apply(&self.api, &confirmation).await;
                self.cache.invalidate();
                outcome?
            }
            _ => return Err(RequestError::Unknown(name.to_owned())),
        })
    }

    fn about(&self) -> anyhow::Result<Value> {
        let operator = self.api.operator()?;
        let resources = Resource::value_variants().iter().filter_map(Resource::to_possible_value);
        let resources = resources
            .map(|value| json!({ "name": value.get_name(), "help": value.get_help().map(ToString::to_string) }));
        Ok(json!({
            "controller": self.api.address(),
            "operator": operator.as_ref().map(|operator| &operator.name),
            "role": operator.as_ref().and_then(|operator| operator.role).map(|role| role.to_string()),
            "forbidden": changes::forbidden(operator.as_ref()),
            "resources": resources.collect::<Vec<_>>(),
            "prometheus": self.charts.has_prometheus(),
        }))
    }

    async fn list(&self, request: ListRequest) -> anyhow::Result<Value> {
        let ListRequest { resource, gateway, freshness, selection } = request;
        let resource = Resource::from_str(&resource, false).map_err(|_| anyhow!("there is no list {resource:?}"))?;
        let cached = self.cache.get(Query { gateway, ..Query::all(resource) }, freshness).await?;
        let page = tokio::task::spawn_blocking(move || {
            let (listing, table) = (&cached.snapshot.listing, &cached.snapshot.table);
            let page = table.page(&selection)?;
            let rows = page
                .rows
                .iter()
                .map(|row| json!({ "cells": row.cells[..page.header.len()], "object": listing.object(row.object) }));
            Ok(json!({
                "header": page.header,
                "rows": rows.collect::<Vec<_>>(),
                "offset": page.offset,
                "matched": page.matched,
                "total": table.len(),
                "warnings": cached.warnings(),
                "age": cached.age(),
            }))
        });
        page.await.context("the list cannot be sorted")?
    }
}

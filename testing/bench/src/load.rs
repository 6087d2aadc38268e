//! Closed-loop load for the Raft nodes and etcd: each client has one request at a time.

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::task::JoinSet;

use crate::table::percentile;

/// Result of a run.
#[derive(Debug, Clone, Copy)]
pub struct LoadResult {
    /// Requests per second, over all clients.
    pub per_second: f64,
    /// Median latency in milliseconds.
    pub p50_ms: f64,
    /// 99th percentile in milliseconds.
    pub p99_ms: f64,
}

/// A 16-byte key that is unique among all runs, clients and requests.
pub fn new_key(run: u64, client: usize, n: u64) -> Vec<u8> {
    format!("{run:04}{client:04}{n:08}").into_bytes()
}

/// Runs `clients` closed loops for `length`. `request(client, n)` is the `n`-th request of a client.
///
/// # Errors
/// The first error of any request ends the run, because a rate must not hide failures.
pub(crate) async fn closed_loop<F, R>(clients: usize, length: Duration, request: F) -> Result<LoadResult>
where
    F: Fn(usize, u64) -> R + Clone + Send + 'static,
    R: Future<Output = Result<()>> + Send + 'static,
{
    let began = Instant::now();
    let end = began + length;
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let request = request.clone();
        tasks.spawn(async move {
            let mut times = Vec::new();
            let mut n = 0;
            while Instant::now() < end {
                let sent = Instant::now();
                request(client, n).await?;
                times.push(sent.elapsed().as_secs_f64() * 1e3);
                n += 1;
            }
            Ok::<_, anyhow::Error>(times)
        });
    }
    let mut times = Vec::new();
    while let Some(done) = tasks.join_next().await {
        times.append(&mut done.context("a client panicked")??);
    }
    let seconds = began.elapsed().as_secs_f64();
    let per_second = times.len() as f64 / seconds;
    let p50_ms = percentile(&mut times, 50.0).context("no request was answered in time")?;
    let p99_ms = percentile(&mut times, 99.0).context("no request was answered in time")?;
    Ok(LoadResult { per_second, p50_ms, p99_ms })
}

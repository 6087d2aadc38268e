//! Pings in the background, while a step of a lab runs.

use std::time::Duration;

use anyhow::Context;
use dmux_wire::ProviderId;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::client::Client;

/// Timeout of a ping that must be answered. On a busy machine a process can stall for seconds.
pub const LATE: Duration = Duration::from_secs(3);
/// Pause between rounds of pings.
pub const ROUND: Duration = Duration::from_millis(20);

pub struct Flow {
    stop: watch::Sender<bool>,
    tasks: JoinSet<anyhow::Result<(usize, usize)>>,
}

impl Flow {
    /// Each client pings a provider, from all its addresses in turn.
    pub fn start(clients: &[(&Client, ProviderId)]) -> Self {
        let (stop, stopped) = watch::channel(false);
        let tasks = clients.iter().map(|&(client, provider)| ping(client.clone(), provider, stopped.clone())).collect();
        Self { stop, tasks }
    }

    /// Stops the pings. Returns the numbers of sent and lost ones.
    pub(crate) async fn stop(mut self) -> anyhow::Result<(usize, usize)> {
        self.stop.send_replace(true);
        let mut total = (0, 0);
        while let Some(counts) = self.tasks.join_next().await {
            let (sent, lost) = counts.context("the pings in the background")??;
            total = (total.0 + sent, total.1 + lost);
        }
        Ok(total)
    }
}

async fn ping(client: Client, provider: ProviderId, stopped: watch::Receiver<bool>) -> anyhow::Result<(usize, usize)> {
    let mut sent = 0;
    let mut lost = 0;
    for &address in client.addresses().iter().cycle().take_while(|_| !*stopped.borrow()) {
        sent += 1;
        lost += usize::from(client.ping(address, provider, LATE).await?.is_none());
        tokio::time::sleep(ROUND).await;
    }
    Ok((sent, lost))
}

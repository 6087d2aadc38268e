//! The claim of the gateway: registers it in the cluster and claims its switch, at the start and whenever another node has
//! taken either.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use dmux_raft_store::Store;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::gateway_ownership::{Ownership, gateway_to_inherit, ownership};
use crate::actor::clock::WallClock;
use crate::config::ControllerConfig;
use crate::internal::model::{Command, Config, Gateway, Level, NodeId, Reply};
use crate::random::random_u64;
use crate::replicated::Replicated;

/// Pause between two attempts while the cluster does not answer.
const RETRY: Duration = Duration::from_millis(200);
/// Time after the start at which a controller that owned its switch before continues under its old epoch. Far below the
/// time for which routers keep the gateway's routes.
const WAIT_FOR_QUORUM: Duration = Duration::from_secs(2);
/// Delay before the error that another node owns the gateway is logged. A node that is being replaced leaves the
/// cluster within that time.
const OWNERSHIP_ERROR_DELAY: Duration = Duration::from_secs(1);
/// Interval at which that error is repeated.
const OWNERSHIP_ERROR_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of epochs that a controller claims to get above those that its switch has accepted. A controller
/// claims one epoch at each start, so this is above what it claims between a backup and its restoration.
const MAX_SKIPPED: u64 = 100_000;
/// Failed attempts between two log lines: about ten minutes.
const REMIND_EVERY_ATTEMPTS: u32 = 120;
/// Concurrent claims while a controller raises its epoch.
const MAX_CONCURRENT_CLAIMS: u64 = 500;

/// Failure of one attempt to claim the gateway.
enum Failure {
    /// Another node owns the gateway.
    Taken,
    /// The next attempt may succeed.
    Other(String),
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self::Other(why)
    }
}

/// Registers the gateway and publishes the epoch under which this controller owns its switch; `None` while another node
/// owns the gateway. `outbid` is the later epoch because of which the switch refuses this one. `replaces` is the lost node whose
/// gateway this one takes over. Ends when all receivers of `epoch` are dropped.
pub(crate) async fn claim_gateway(
    config: Arc<ControllerConfig>,
    replaces: Option<NodeId>,
    store: Store<Replicated>,
    epoch: watch::Sender<Option<u64>>,
    outbid: watch::Receiver<u64>,
    wall: WallClock,
) {
    let claimant = Claimant {
        within: Duration::from_millis(config.timers.propose_ms),
        // One number for all attempts of this process, so that a retried claim returns the epoch that the first one
        // got.
        claim: random_u64(),
        config,
        replaces,
        store,
        wall,
    };
    tokio::select! {
        // Keep the sender open after the store ends: receivers would spin on a closed channel.
        () = claimant.run(&epoch, outbid) => epoch.closed().await,
        () = epoch.closed() => {}
    }
}

/// Waits until the switch refuses the epoch `claimed` because it has accepted a later one. Returns the later one.
async fn later_epoch(outbid: &mut watch::Receiver<u64>, claimed: u64) -> u64 {
    let later = claimed..claimed.saturating_add(MAX_SKIPPED);
    let accepted = outbid.wait_for(|accepted| later.contains(accepted)).await.map(|accepted| *accepted);
    match accepted {
        Ok(accepted) => accepted,
        // The session's task has ended.
        Err(_) => std::future::pending().await,
    }
}

struct Claimant {
    replaces: Option<NodeId>,
    config: Arc<ControllerConfig>,
    store: Store<Replicated>,
    wall: WallClock,
    within: Duration,
    claim: u64,
}

impl Claimant {
    /// Runs until the store has ended.
    async fn run(&self, epoch: &watch::Sender<Option<u64>>, mut outbid: watch::Receiver<u64>) {
        let mut changed = self.store.changed();
        // Whether this process has owned the gateway before: then the present owner took it from this controller.
        let mut held = false;
        loop {
            let (index, mut claimed) = tokio::select! {
                claimed = self.claim(epoch, held) => claimed,
                never = self.continue_without_quorum(epoch) => match never {},
            };
            tracing::info!(epoch = claimed, gateway = self.config.gateway.id, "this controller owns its switch");
            epoch.send_replace(Some(claimed));
            held = true;
            // The replica may not include the claim yet, and would show the previous owner.
            let known = |&applied: &u64| applied >= index;
            if changed.wait_for(known).await.is_err() {
                return;
            }
            while self.owns() {
                tokio::select! {
                    applied = changed.changed() => if applied.is_err() {
                        return;
                    },
                    accepted = later_epoch(&mut outbid, claimed) => {
                        claimed = self.claim_above(accepted, claimed).await;
                        epoch.send_replace(Some(claimed));
                    }
                }
            }
        }
    }

    /// Claims epochs until one is above `accepted`, and returns it. After an older backup was restored, or with a new
    /// cluster, the switch has accepted later epochs than the cluster has. One claim raises the epoch by one.
    async fn claim_above(&self, accepted: u64, mut claimed: u64) -> u64 {
        tracing::warn!(
            accepted,
            claimed,
            "the switch has accepted a later epoch than the cluster has: claiming a higher one"
        );
        while claimed <= accepted && self.owns() {
            let before = claimed;
            let claims: JoinSet<_> = (0..(accepted - claimed + 1).min(MAX_CONCURRENT_CLAIMS))
                .map(|_| {
                    let (store, within, command) = (self.store.clone(), self.within, self.claim_command(random_u64()));
                    async move { store.propose_as::<Reply>(command, within).await }
                })
                .collect();
            for outcome in claims.join_all().await {
                if let Ok((_, Reply::Claimed { epoch })) = outcome {
                    claimed = claimed.max(epoch);
                }
            }
            if claimed == before {
                tokio::time::sleep(RETRY).await;
            }
        }
        claimed
    }

    /// Whether this controller owns both the gateway and its switch.
    fn owns(&self) -> bool {
        let (gateway, node) = (self.config.gateway_id(), self.config.node);
        self.store.read(|r| r.is_held_by(gateway, node) && r.owner(gateway).is_some_and(|owner| owner.node == node))
    }

    /// Tries until this controller owns the gateway. Returns the log index of the claim, and the epoch.
    async fn claim(&self, epoch: &watch::Sender<Option<u64>>, held: bool) -> (u64, u64) {
        let mut attempts = 0u32;
        loop {
            match self.attempt(held).await {
                Ok(claimed) => return claimed,
                Err(Failure::Taken) => {
                    epoch.send_replace(None);
                    self.wait_for_ownership().await;
                }
                // The store has failed for good. The runtime logs the reason.
                Err(_) if self.store.failure().is_some() => std::future::pending().await,
                Err(Failure::Other(why)) => {
                    attempts = attempts.saturating_add(1);
                    if attempts == 1 || attempts.is_multiple_of(REMIND_EVERY_ATTEMPTS) {
                        tracing::warn!(%why, attempts, "the cluster has not confirmed this gateway yet");
                    }
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Logs what the operator must do, repeatedly, until no other node owns the gateway.
    async fn wait_for_ownership(&self) {
        let mut complain_at = Instant::now() + OWNERSHIP_ERROR_DELAY;
        while let Ownership::OwnedByOther(taken) = self.ownership(false) {
            if Instant::now() >= complain_at {
                tracing::error!("this controller has no gateway: {taken}");
                complain_at += OWNERSHIP_ERROR_INTERVAL;
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Continues under the last known epoch after a while. This is safe without a quorum, because the switch refuses this
    /// controller if another one has claimed a later epoch.
    async fn continue_without_quorum(&self, epoch: &watch::Sender<Option<u64>>) -> Infallible {
        tokio::time::sleep(WAIT_FOR_QUORUM).await;
        let owner = self.store.read(|r| r.owner(self.config.gateway_id()).copied());
        if let Some(owner) = owner.filter(|_| self.owns() && epoch.borrow().is_none()) {
            tracing::warn!(
                epoch = owner.epoch,
                "no quorum: this controller continues to control the switch under its last epoch"
            );
            epoch.send_replace(Some(owner.epoch));
        }
        std::future::pending().await
    }

    /// Predicate that holds for nodes of the cluster, voters and learners.
    fn membership(&self) -> impl Fn(NodeId) -> bool {
        let status = self.store.status();
        move |node| status.voters.contains_key(&node) || status.learners.contains_key(&node)
    }

    fn ownership(&self, held: bool) -> Ownership {
        let is_member = self.membership();
        self.store.read(|r| ownership(r, self.config.gateway_id(), self.config.node, held, is_member))
    }

    fn gateway_to_inherit(&self) -> Option<Gateway> {
        let (gateway, address, node) = (self.config.gateway_id(), self.config.gateway.address, self.config.node);
        let is_member = self.membership();
        self.store.read(|r| {
            let replaced = r.gateways().find(|known| Some(known.node) == self.replaces && r.gateway(gateway).is_none());
            gateway_to_inherit(r, gateway, address, node, is_member).or(replaced).cloned()
        })
    }

    fn claim_command(&self, claim: u64) -> Command {
        let (gateway, node) = (self.config.gateway_id(), self.config.node);
        Command::ClaimSwitch { at: self.wall.unix_ms(), gateway, node, claim }
    }

    async fn propose(&self, command: Command) -> Result<(u64, Reply), String> {
        match self.store.propose_as::<Reply>(command, self.within).await {
            Ok((_, Reply::Refused(refusal))) => Err(refusal.to_string()),
            Ok(done) => Ok(done),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn attempt(&self, held: bool) -> Result<(u64, u64), Failure> {
        let Self { config, store, wall, .. } = self;
        // Read the cluster's current state: the replica may be outdated after a disconnection.
        store.linearizable(self.within).await.map_err(|e| e.to_string())?;
        match self.ownership(held) {
            Ownership::Ours => {}
            Ownership::Abandoned(from) if store.read(|r| r.level() >= Level::V16) => {
                let (at, gateway, to) = (wall.unix_ms(), config.gateway_id(), config.node);
                self.propose(Command::HandOver { at, gateway, from, to }).await?;
            }
            Ownership::Abandoned(_) => {}
            Ownership::Robbed(taken) => tracing::warn!("{}", taken.reclaim_message()),
            Ownership::OwnedByOther(_) => return Err(Failure::Taken),
        }
        if store.read(|r| r.level() >= Level::V16)
            && let Some(Gateway { id, node: from, .. }) = self.gateway_to_inherit()
        {
            let (at, to) = (wall.unix_ms(), config.node);
            if from != to && self.membership()(from) {
                return Err(format!("node {from} has not left the cluster yet").into());
            }
            if from != to {
                self.propose(Command::HandOver { at, gateway: id, from, to }).await?;
            }
            return Err(format!(
                "this controller has taken over gateway {id} at {} and restarts with that id",
                config.gateway.address
            )
            .into());
        }
        let wanted = config.dmux.to_cluster()?;
        let current = store.read(|r| r.config().clone());
        if current.version == 0 {
            self.propose(Command::PutConfig { at: wall.unix_ms(), config: wanted }).await?;
        } else if differs(wanted, &current) {
            tracing::warn!(
                version = current.version,
                "the [dmux] section of this controller's file differs from the cluster's configuration; the \
                 cluster's configuration applies"
            );
        }
        let gateway = Gateway {
            id: config.gateway_id(),
            name: config.gateway.name.clone(),
            unicast: config.gateway.address,
            api: config.api.listen.to_string(),
            node: config.node,
        };
        if store.read(|r| r.gateway(gateway.id) != Some(&gateway)) {
            self.propose(Command::PutGateway { at: wall.unix_ms(), gateway }).await?;
        }
        match self.propose(self.claim_command(self.claim)).await? {
            (index, Reply::Claimed { epoch }) => Ok((index, epoch)),
            (_, other) => Err(format!("the cluster answered a claim with {other:?}").into()),
        }
    }
}

/// Whether the `[dmux]` section of a file differs from the cluster's configuration, apart from what `dmux config set`
/// may have changed since the first version.
fn differs(file: Config, cluster: &Config) -> bool {
    let protocols = if cluster.version > 1 { cluster.protocols.clone() } else { file.protocols.clone() };
    Config { version: cluster.version, protocols, ..file } != *cluster
}

#[cfg(test)]
mod tests {
    use dmux_wire::ProtocolId;

    use super::*;
    use crate::internal::model::{Model, ProtocolConfig};

    #[test]
    fn selection_that_an_operator_has_set_is_no_difference() {
        let file = Model::new().config().clone();
        let mut cluster = Config { version: 2, ..file.clone() };
        cluster.protocols.insert(ProtocolId(41), ProtocolConfig { buckets: 64, ..ProtocolConfig::default() });
        assert!(!differs(file.clone(), &cluster));
        assert!(differs(file.clone(), &Config { version: 1, ..cluster.clone() }));
        cluster.timers.keepalive_ms += 1;
        assert!(differs(file, &cluster));
    }
}

//! The task that claims the gateway: it registers the gateway in the cluster and claims its switch, at the start and
//! whenever another node has taken either.
//!
//! A *gateway* is a switch with its controller, and has the id that the controller's configuration file gives. A *node*
//! is a controller as a member of Raft. The replicated state says which node owns each gateway, and a *hand-over* is
//! the command that changes the owner.
//!
//! Each claim of a switch gets the next *epoch* from the cluster. The session task makes its P4Runtime election id from
//! that epoch, so the switch obeys only the controller with the latest claim.
//!
//! ```text
//!            ┌──────────────── another node has taken the gateway ────────────────┐
//!            ▼                                                                    │
//!   start ─▶ claiming ──────────── the cluster grants an epoch ──────────────▶ owning
//!            │  ▲  └─ no quorum for 2 s: the last epoch is used meanwhile      │  ▲
//!            ▼  │                                                              ▼  │
//!   waiting while another node owns it          claiming further epochs, if the switch has seen a later one
//! ```

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use dmux_raft_store::Store;
use dmux_wire::GatewayId;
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
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Time after the start at which a controller that owned its switch before continues under its old epoch. Far below the
/// time for which routers keep the gateway's routes.
const WAIT_FOR_QUORUM: Duration = Duration::from_secs(2);
/// Delay before the error that another node owns the gateway is logged. A node that is being replaced leaves the
/// cluster within that time.
const OWNERSHIP_ERROR_DELAY: Duration = Duration::from_secs(1);
/// Interval at which that error is repeated.
const OWNERSHIP_ERROR_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of epochs that a controller claims to overtake the epoch that its switch has accepted. A controller
/// claims one epoch at each start, so this is more than a restored backup can be behind.
const MAX_SKIPPED_EPOCHS: u64 = 100_000;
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

/// A claim that the cluster has applied.
struct Granted {
    /// The log index of the claim.
    index: u64,
    epoch: u64,
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self::Other(why)
    }
}

/// Registers the gateway and publishes the `epoch` under which this controller owns its switch; `None` while another
/// node owns the gateway. Ends when all receivers of `epoch` are dropped.
///
/// `accepted_epoch` is the later epoch because of which the switch refuses this one. `replaces` is the lost node whose
/// gateway this one takes over.
pub(crate) async fn claim_gateway(
    config: Arc<ControllerConfig>,
    replaces: Option<NodeId>,
    store: Store<Replicated>,
    epoch: watch::Sender<Option<u64>>,
    accepted_epoch: watch::Receiver<u64>,
    wall: WallClock,
) {
    let claimant = Claimant {
        within: Duration::from_millis(config.timers.propose_ms),
        claim_id: random_u64(),
        config,
        replaces,
        store,
        wall,
    };
    tokio::select! {
        // Keep the sender open after the store ends: receivers would spin on a closed channel.
        () = claimant.run(&epoch, accepted_epoch) => epoch.closed().await,
        () = epoch.closed() => {}
    }
}

/// Waits until the switch refuses the epoch `claimed` because it has accepted a later one. Returns the later one.
async fn later_epoch(accepted_epoch: &mut watch::Receiver<u64>, claimed: u64) -> u64 {
    let can_be_overtaken = claimed..claimed.saturating_add(MAX_SKIPPED_EPOCHS);
    let accepted =
        accepted_epoch.wait_for(|accepted| can_be_overtaken.contains(accepted)).await.map(|accepted| *accepted);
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
    /// The deadline of a proposal.
    within: Duration,
    /// One number for all attempts of this process, so that a repeated claim returns the epoch that the first one got.
    claim_id: u64,
}

impl Claimant {
    /// Runs until the store has ended.
    async fn run(&self, epoch: &watch::Sender<Option<u64>>, mut accepted_epoch: watch::Receiver<u64>) {
        let mut changed = self.store.changed();
        // Whether this process has owned the gateway before: then the present owner took it from this controller.
        let mut has_owned = false;
        loop {
            let Granted { index, epoch: mut claimed } = tokio::select! {
                granted = self.claim(epoch, has_owned) => granted,
                never = self.continue_without_quorum(epoch) => match never {},
            };
            tracing::info!(epoch = claimed, gateway = self.config.gateway.id, "this controller owns its switch");
            epoch.send_replace(Some(claimed));
            has_owned = true;

            // The replica may not include the claim yet, and would show the previous owner.
            if changed.wait_for(|applied| *applied >= index).await.is_err() {
                return;
            }
            while self.owns_gateway_and_switch() {
                tokio::select! {
                    applied = changed.changed() => if applied.is_err() {
                        return;
                    },
                    accepted = later_epoch(&mut accepted_epoch, claimed) => {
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
        while claimed <= accepted && self.owns_gateway_and_switch() {
            let before = claimed;
            let missing = accepted - claimed + 1;
            let mut claims = JoinSet::new();
            for _ in 0..missing.min(MAX_CONCURRENT_CLAIMS) {
                let store = self.store.clone();
                let within = self.within;
                // Each claim needs an id of its own, because a repeated id gets no new epoch.
                let command = self.claim_command(random_u64());
                claims.spawn(async move { store.propose_as::<Reply>(command, within).await });
            }

            for outcome in claims.join_all().await {
                if let Ok((_, Reply::Claimed { epoch })) = outcome {
                    claimed = claimed.max(epoch);
                }
            }
            if claimed == before {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        claimed
    }

    /// Whether this controller owns both the gateway and its switch.
    fn owns_gateway_and_switch(&self) -> bool {
        let gateway = self.config.gateway_id();
        let node = self.config.node;
        self.store.read(|replica| {
            replica.is_held_by(gateway, node) && replica.owner(gateway).is_some_and(|owner| owner.node == node)
        })
    }

    /// Tries until this controller owns the gateway.
    async fn claim(&self, epoch: &watch::Sender<Option<u64>>, has_owned: bool) -> Granted {
        let mut attempts = 0u32;
        loop {
            match self.attempt(has_owned).await {
                Ok(granted) => return granted,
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
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Logs what the operator must do, repeatedly, until no other node owns the gateway.
    async fn wait_for_ownership(&self) {
        let mut complain_at = Instant::now() + OWNERSHIP_ERROR_DELAY;
        // While it waits, this process does not take the gateway back as its earlier owner.
        let has_owned = false;
        while let Ownership::OwnedByOther(taken) = self.ownership(has_owned) {
            if Instant::now() >= complain_at {
                tracing::error!("this controller has no gateway: {taken}");
                complain_at += OWNERSHIP_ERROR_INTERVAL;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Continues under the last known epoch after a while. This is safe without a quorum, because the switch refuses
    /// this controller if another one has claimed a later epoch.
    async fn continue_without_quorum(&self, epoch: &watch::Sender<Option<u64>>) -> Infallible {
        tokio::time::sleep(WAIT_FOR_QUORUM).await;
        let owner = self.store.read(|replica| replica.owner(self.config.gateway_id()).copied());
        if let Some(owner) = owner
            && self.owns_gateway_and_switch()
            && epoch.borrow().is_none()
        {
            tracing::warn!(
                epoch = owner.epoch,
                "no quorum: this controller continues to control the switch under its last epoch"
            );
            epoch.send_replace(Some(owner.epoch));
        }
        std::future::pending().await
    }

    /// Predicate that holds for nodes of the cluster, voters and learners.
    fn membership_test(&self) -> impl Fn(NodeId) -> bool {
        let status = self.store.status();
        move |node| status.voters.contains_key(&node) || status.learners.contains_key(&node)
    }

    fn ownership(&self, has_owned: bool) -> Ownership {
        let is_member = self.membership_test();
        self.store.read(|replica| ownership(replica, self.config.gateway_id(), self.config.node, has_owned, is_member))
    }

    /// The gateway of a lost node that this one has to take over, if the cluster has no gateway with the file's id.
    fn gateway_to_inherit(&self) -> Option<Gateway> {
        let config = &self.config;
        let is_member = self.membership_test();
        self.store.read(|replica| {
            if replica.gateway(config.gateway_id()).is_some() {
                return None;
            }
            let inherited =
                gateway_to_inherit(replica, config.gateway_id(), config.gateway.address, config.node, is_member);
            inherited.or_else(|| replica.gateways().find(|known| Some(known.node) == self.replaces)).cloned()
        })
    }

    fn claim_command(&self, claim_id: u64) -> Command {
        let config = &self.config;
        Command::ClaimSwitch {
            at: self.wall.unix_ms(),
            gateway: config.gateway_id(),
            node: config.node,
            claim: claim_id,
        }
    }

    /// Proposes a command. A refusal is a failure, too.
    async fn propose(&self, command: Command) -> Result<(u64, Reply), Failure> {
        match self.store.propose_as::<Reply>(command, self.within).await {
            Ok((_, Reply::Refused(refusal))) => Err(Failure::Other(refusal.to_string())),
            Ok(done) => Ok(done),
            Err(error) => Err(Failure::Other(error.to_string())),
        }
    }

    /// One attempt. Each step skips what the cluster has already, so a failed attempt can be repeated.
    async fn attempt(&self, has_owned: bool) -> Result<Granted, Failure> {
        // The replica may be outdated after a disconnection.
        self.store.linearizable(self.within).await.map_err(|error| error.to_string())?;
        self.take_ownership(has_owned).await?;
        self.inherit_lost_gateway().await?;
        self.put_first_config().await?;
        self.put_gateway().await?;

        match self.propose(self.claim_command(self.claim_id)).await? {
            (index, Reply::Claimed { epoch }) => Ok(Granted { index, epoch }),
            (_, other) => Err(Failure::Other(format!("the cluster answered a claim with {other:?}"))),
        }
    }

    /// Makes sure that this node may register the gateway id of its file.
    async fn take_ownership(&self, has_owned: bool) -> Result<(), Failure> {
        match self.ownership(has_owned) {
            Ownership::Ours => {}
            Ownership::Abandoned(from) => {
                if self.supports_hand_over() {
                    self.hand_over(self.config.gateway_id(), from).await?;
                }
            }
            Ownership::Robbed(conflict) => tracing::warn!("{}", conflict.reclaim_message()),
            Ownership::OwnedByOther(_) => return Err(Failure::Taken),
        }
        Ok(())
    }

    /// Takes over the gateway of a lost node, if there is one to inherit. The attempt then fails even after the
    /// hand-over, because the runtime has to restart the controller with that gateway's id.
    async fn inherit_lost_gateway(&self) -> Result<(), Failure> {
        if !self.supports_hand_over() {
            return Ok(());
        }
        let Some(Gateway { id, node: from, .. }) = self.gateway_to_inherit() else { return Ok(()) };

        if from != self.config.node {
            let is_member = self.membership_test()(from);
            if is_member {
                return Err(Failure::Other(format!("node {from} has not left the cluster yet")));
            }
            self.hand_over(id, from).await?;
        }
        let address = self.config.gateway.address;
        Err(Failure::Other(format!(
            "this controller has taken over gateway {id} at {address} and restarts with that id"
        )))
    }

    /// Whether the cluster's format version has the command `HandOver`. Before that, registering a gateway takes it.
    fn supports_hand_over(&self) -> bool {
        self.store.read(|replica| replica.level() >= Level::V16)
    }

    async fn hand_over(&self, gateway: GatewayId, from: NodeId) -> Result<(), Failure> {
        self.propose(Command::HandOver { at: self.wall.unix_ms(), gateway, from, to: self.config.node }).await?;
        Ok(())
    }

    /// Gives a new cluster the `[dmux]` section of the file as its configuration. An older cluster keeps its own.
    async fn put_first_config(&self) -> Result<(), Failure> {
        let wanted = self.config.dmux.to_cluster()?;
        let current = self.store.read(|replica| replica.config().clone());
        let is_new_cluster = current.version == 0;
        if is_new_cluster {
            self.propose(Command::PutConfig { at: self.wall.unix_ms(), config: wanted }).await?;
        } else if differs(wanted, &current) {
            tracing::warn!(
                version = current.version,
                "the [dmux] section of this controller's file differs from the cluster's configuration; the \
                 cluster's configuration applies"
            );
        }
        Ok(())
    }

    /// Registers the gateway as the file describes it.
    async fn put_gateway(&self) -> Result<(), Failure> {
        let gateway = Gateway {
            id: self.config.gateway_id(),
            name: self.config.gateway.name.clone(),
            unicast: self.config.gateway.address,
            api: self.config.api.listen.to_string(),
            node: self.config.node,
        };
        if self.store.read(|replica| replica.gateway(gateway.id) != Some(&gateway)) {
            self.propose(Command::PutGateway { at: self.wall.unix_ms(), gateway }).await?;
        }
        Ok(())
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

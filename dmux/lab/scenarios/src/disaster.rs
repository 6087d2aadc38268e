//! `dmux lab outages`: two of three controllers are destroyed with their disks. The survivor becomes a new cluster,
//! and two new machines join it. Clients ping all the time.

use std::time::{Duration, Instant};

use dmux_api::states::NodeRole;
use dmux_lab::wait::until_async;
use dmux_wire::ProviderId;
use serde_json::json;

use crate::client::Client;
use crate::flow::{Flow, LATE};
use crate::operator::{Operator, PATIENCE, until_synced};
use crate::report::{Report, human, ms};
use crate::setup::Lab;
use crate::topology::PROVIDERS;

/// Gateway ids, which are also the ids of their first nodes.
const SURVIVOR: u16 = 1;
const DESTROYED: [u16; 2] = [2, 3];
const ROUTERS: [&str; 3] = ["r1", "r2", "r3"];
/// Time for which pings continue after each step: several times the lifetime of a registration without keepalives.
const AFTERMATH: Duration = Duration::from_secs(3);

struct Disaster<'a> {
    lab: &'a mut Lab,
    report: &'a mut Report,
    survivor: Operator,
    c1: Client,
    c2: Client,
}

/// Runs all steps.
pub(crate) async fn all(lab: &mut Lab, report: &mut Report) -> anyhow::Result<()> {
    if lab.demonstrates {
        report.say("dmux lab outages: two of three controllers are destroyed with their disks, while clients ping\n");
    } else {
        report.say("dmux lab outages: three gateways, whose controllers you can kill and start\n");
    }
    let survivor = Operator::new(lab.topology.gateway(SURVIVOR).api)?;
    let c1 = Client::attach(&lab.topology, lab.topology.host("c1"))?;
    let c2 = Client::attach(&lab.topology, lab.topology.host("c2"))?;
    let mut disaster = Disaster { lab, report, survivor, c1, c2 };
    disaster.start().await?;
    if !disaster.lab.demonstrates {
        return Ok(());
    }

    disaster.step("destroyed", Disaster::destroy).await?;
    disaster.step("restarted", Disaster::restart_survivor).await?;
    disaster.step("new_cluster", Disaster::force_new_cluster).await?;
    for gateway in DESTROYED {
        disaster.step("joined", async |disaster| disaster.replace(gateway).await).await?;
    }
    Ok(())
}

impl Disaster<'_> {
    /// c1 reaches a router of its own gateway and one of another gateway. c2's gateway loses its controller.
    fn requests(&self) -> [(&Client, ProviderId); 3] {
        [(&self.c1, PROVIDERS[0]), (&self.c1, PROVIDERS[1]), (&self.c2, ProviderId::ANY)]
    }

    fn name(&self, gateway: u16) -> &str {
        &self.lab.topology.gateway(gateway).name
    }

    async fn start(&mut self) -> anyhow::Result<()> {
        self.lab.start_gateways()?;
        for gateway in &self.lab.topology.gateways {
            until_synced(gateway).await?;
        }
        for router in ROUTERS {
            self.lab.start_router(router)?;
        }
        for gateway in &self.lab.topology.gateways {
            let operator = Operator::new(gateway.api)?;
            let has_all = async || Ok((operator.routers().await?.len() == ROUTERS.len()).then_some(()));
            until_async(PATIENCE, &format!("{} knows all routers", gateway.name), has_all).await?;
            until_synced(gateway).await?;
        }
        for (client, provider) in self.requests() {
            let answer = async || client.ping(client.addresses()[0], provider, LATE).await;
            until_async(PATIENCE, "a client is answered", answer).await?;
        }
        let line = "three gateways serve two clients by three routers".to_owned();
        self.report.step("start", true, vec![line], json!({}));
        Ok(())
    }

    /// Runs an action, which describes itself, and reports the pings and registrations that were lost.
    async fn step(
        &mut self,
        name: &'static str,
        action: impl AsyncFnOnce(&mut Self) -> anyhow::Result<String>,
    ) -> anyhow::Result<()> {
        let flow = Flow::start(&self.requests());
        let began = Instant::now();
        let what = action(self).await?;
        let took = began.elapsed();
        tokio::time::sleep(AFTERMATH).await;
        let (sent, lost) = flow.stop().await?;
        let missing = ROUTERS.len().saturating_sub(self.survivor.routers().await?.len());
        let lines = vec![
            format!("{what} ({})", human(took)),
            format!("lost: {lost} of {sent} pings, {missing} of {} registrations", ROUTERS.len()),
        ];
        let measured = json!({ "ms": ms(took), "pings": sent, "lost": lost, "lost_registrations": missing });
        self.report.step(name, lost == 0 && sent > 0 && missing == 0, lines, measured);
        Ok(())
    }

    /// Waits until the survivor lists these voters, with or without a leader among them.
    async fn until_voters(&self, voters: usize, has_leader: bool) -> anyhow::Result<()> {
        let is_so = async || {
            let nodes = self.survivor.nodes().await?;
            let is_led = nodes.iter().any(|node| node.role() == NodeRole::Leader);
            Ok((nodes.iter().filter(|node| node.votes).count() == voters && is_led == has_leader).then_some(()))
        };
        let what = format!("the cluster has {voters} voters and {} leader", if has_leader { "a" } else { "no" });
        until_async(PATIENCE, &what, is_so).await
    }

    async fn destroy(&mut self) -> anyhow::Result<String> {
        for gateway in DESTROYED {
            self.lab.processes.kill(&[&format!("controller{gateway}")])?;
            std::fs::remove_dir_all(self.lab.testbed.path(&data_directory(gateway)))?;
        }
        self.until_voters(1 + DESTROYED.len(), false).await?;
        let [a, b] = DESTROYED.map(|gateway| self.name(gateway));
        Ok(format!("the controllers of {a} and {b} destroyed with their disks: {} has no quorum", self.name(SURVIVOR)))
    }

    async fn restart_survivor(&mut self) -> anyhow::Result<String> {
        self.lab.process(&format!("controller{SURVIVOR}"))?.restart()?;
        until_synced(self.lab.topology.gateway(SURVIVOR)).await?;
        Ok(format!(
            "{}'s controller killed and restarted: it controls its switch without a quorum",
            self.name(SURVIVOR)
        ))
    }

    async fn force_new_cluster(&mut self) -> anyhow::Result<String> {
        let controller = format!("controller{SURVIVOR}");
        let testbed = self.lab.testbed.clone();
        self.lab.process(&controller)?.kill();
        testbed.run(&["node", "force-new-cluster", "--config", &testbed.path(&format!("{controller}.toml"))])?;
        self.lab.process(&controller)?.restart()?;
        self.until_voters(1, true).await?;
        until_synced(self.lab.topology.gateway(SURVIVOR)).await?;
        Ok(format!("dmux node force-new-cluster: {} leads a cluster of one", self.name(SURVIVOR)))
    }

    async fn replace(&mut self, id: u16) -> anyhow::Result<String> {
        let seed = self.lab.topology.gateway(SURVIVOR).raft.to_string();
        let node = id + u16::try_from(DESTROYED.len())?;
        let mut gateway = self.lab.topology.gateway(id).clone();
        gateway.configure(|config| config.without("cluster.members"));
        gateway.set("node", i64::from(node));
        gateway.set("data", data_directory(node));
        let options = ["--join", &seed, "--replaces", &id.to_string()];
        self.lab.processes.add(self.lab.testbed.start_controller(&gateway, &options)?);
        self.until_voters(id.into(), true).await?;
        until_synced(&gateway).await?;
        Ok(format!("a new machine has joined as node {node}, and controls the switch of {}", gateway.name))
    }
}

/// The data directory of a node, in the lab's directory.
fn data_directory(node: u16) -> String {
    format!("controller{node}")
}

//! `dmux node`: membership of the controllers' Raft cluster.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use dmux_api::v1::{HandOverLeadershipRequest, NodeName, SetVoteRequest};
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::internal::has_one_address;
use dmux_controller::runtime;

use crate::api_client::{ApiArgs, status_error};
use crate::names::NodeRef;
use crate::output::print_line;

/// Change the controllers' Raft cluster: which nodes vote, which leads, and which belong to it.
///
/// `dmux get nodes` lists them.
#[derive(Debug, Args)]
pub struct NodeArgs {
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Make a learner a voter, once it has caught up with the leader. Use an odd number of voters: three tolerate one
    /// failure, five tolerate two.
    Promote(Name),
    /// Make a voter a learner, which replicates the state without a vote.
    Demote(Name),
    /// Remove a node from the cluster for good. Its id cannot be used again. Its gateway remains until `dmux gateway
    /// remove`.
    #[command(alias = "delete")]
    Remove(Name),
    /// Make another voter the leader, for example before maintenance of the leader's machine.
    HandOver {
        /// The next leader: its id, or the name of its gateway [default: the voter with the longest log].
        #[arg(long, value_name = "NODE")]
        to: Option<NodeRef>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Make a stopped controller the only node of a new cluster, after a majority of the voters is lost for good.
    ///
    /// The new cluster has the state of this controller's data directory. The other nodes can never return to it: their
    /// machines join with empty directories and new node ids.
    ForceNewCluster {
        /// Configuration file of the surviving controller.
        #[arg(short, long, value_name = "FILE")]
        config: PathBuf,
    },
}

#[derive(Debug, Args)]
struct Name {
    /// Id of the node (`node` in its controller's configuration file), or the name of its gateway.
    #[arg(value_name = "NODE")]
    id: NodeRef,
    #[command(flatten)]
    api: ApiArgs,
}

/// Whether the leader or its successor lacks the call. Released leaders report the successor's lack only as text.
fn lacks_hand_over(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::Unimplemented || status.message().ends_with("it runs an earlier release")
}

/// Runs `dmux node`.
pub(crate) async fn run(args: NodeArgs) -> anyhow::Result<()> {
    match args.command {
        NodeCommand::HandOver { to, api } => {
            let request = HandOverLeadershipRequest { to: to.unwrap_or(NodeRef::Id(0)).node(&api).await? };
            let reply = match api.nodes().await?.hand_over_leadership(request).await {
                // No failure, because this is the first step of the upgrade from such a release.
                Err(status) if lacks_hand_over(&status) => {
                    return print_line(
                        "the leader stays, because it or its successor runs a release without hand-over. Go on: when its \
                         controller stops, the others elect a new one",
                    );
                }
                reply => reply.map_err(status_error)?.into_inner(),
            };
            match reply.from == reply.to {
                true => print_line(format_args!("node {} is the leader already", reply.to)),
                false => print_line(format_args!("node {} is the leader; before, node {}", reply.to, reply.from)),
            }
        }
        NodeCommand::ForceNewCluster { config } => force_new_cluster(&config).await,
        NodeCommand::Promote(Name { id, api }) => {
            let id = id.node(&api).await?;
            api.nodes().await?.set_vote(SetVoteRequest { id, votes: true }).await.map_err(status_error)?;
            print_line(format_args!("node {id} is a voter"))
        }
        NodeCommand::Demote(Name { id, api }) => {
            let id = id.node(&api).await?;
            api.nodes().await?.set_vote(SetVoteRequest { id, votes: false }).await.map_err(status_error)?;
            print_line(format_args!("node {id} is a learner"))
        }
        NodeCommand::Remove(Name { id, api }) => {
            let id = id.node(&api).await?;
            api.nodes().await?.remove_node(NodeName { id }).await.map_err(status_error)?;
            print_line(format_args!(
                "node {id} is removed from the cluster; a new node needs an id that was never used"
            ))
        }
    }
}

async fn force_new_cluster(file: &Path) -> anyhow::Result<()> {
    let config = ConfigFile::read(file)?;
    let (address, lost) = runtime::force_new_cluster(&config).await?;
    print_line(format_args!("node {} is the only node of a new cluster", config.node))?;

    // The certificates and node ids of such gateways come with their tokens.
    if has_one_address(&config.site) {
        print_line("start it: sudo systemctl start dmux-controller")?;
        return print_line(
            "then remove each other gateway with `dmux machine remove`, and let new ones join with tokens",
        );
    }

    print_line(format_args!("start it: dmux controller --config {}", file.display()))?;
    for node in lost {
        print_line(format_args!(
            "replace node {node}, with a new node id and an empty data directory: dmux controller --config … \
             --join {address} --replaces {node}"
        ))?;
    }
    Ok(())
}

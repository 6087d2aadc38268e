//! The actor's interface to the other tasks: the [`Input`]s that they send to it, and the [`Snapshot`] that it
//! publishes for the operator API.
//!
//! An input with a `oneshot::Sender` is a request, and the actor sends the answer there. `dispatch` passes each input
//! to its subsystem.
//!
//! | term | meaning |
//! | --- | --- |
//! | plan | the entries that the switch should have; the *reconciler* writes them |
//! | router | a daemon to which the switch tunnels a protocol's packets; the *registrar* keeps its registration |
//! | endpoint, metalink | a host on an access LAN; its link with a guaranteed rate, numbered by an *MLI* |
//! | metanet owner | a client of the operator API who approves requests for metalinks |
//! | group, member | a load-balanced address and port; one of its backend servers |
//! | test frame | a frame that the controller sends through the switch to itself |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dmux_api::v1;
use dmux_wire::GatewayId;
use dmux_wire::control::Kind;
use prost::bytes::Bytes;
use tokio::sync::oneshot;

use super::access::metanet_owners::{MetanetOwnerId, OwnerMessage};
use super::client_view::ClientView;
use super::clock::SwitchClock;
use super::evidence::Evidence;
use super::groups::membership::Membership;
use super::inspection::Inspection;
use super::routers::explain::PathQuestion;
use crate::config::ConfigFile;
use crate::internal::census::EndedFlow;
use crate::internal::model::table_sizes::TableSizes;
use crate::internal::model::{Command, Endpoint, GroupAddress, MetalinkId, Mli, NodeId, RegistrationKey, Reply};
use crate::internal::path_checks::traffic::RouterCounters;
use crate::internal::statistics::GroupStatistics;
use crate::internal::{SeenCertificate, plan};
use crate::probing::PeerView;
use crate::provisioning::Violations;
use crate::registration::{Authorities, ProposalFailed, Token};
use crate::selection::LocalState;
use crate::switch::links::PortsDown;
use crate::switch::session::SwitchInput;
use crate::{attachment, lending};

/// Capacity of the actor's input queue.
pub(crate) const INPUT_QUEUE: usize = 4096;
/// Capacity of the switch task's action queue. The reconciler has at most two actions in flight.
pub(crate) const ACTION_QUEUE: usize = 4;

/// An input of the actor.
#[derive(Debug)]
pub(crate) enum Input {
    // The switch and the site.
    /// An event of the switch.
    Switch(SwitchInput),
    /// The ports without a link, sent when they change.
    PortsDown(PortsDown),
    /// The switch has answered a call, although its test frames are overdue.
    SwitchAnswers,
    /// This machine shuts down, and its switch with it.
    MachineShutsDown,
    /// A changed configuration, and the channel for the end of its adoption.
    Reload(Arc<ConfigFile>, oneshot::Sender<()>),
    /// An operator requests that the switch is read and corrected at once.
    Reconcile,

    // Routers.
    /// A request through the `Registry` service, and the channel for its answer.
    RegistryCall(Box<Kind>, oneshot::Sender<Kind>),
    /// The outcome of a command that the registrar has proposed.
    RegistrationProposed(Token, Box<Command>, Result<Reply, ProposalFailed>),
    /// The gateway of these routers has a quorum, so it would have reported their failure.
    RoutersVouchedFor(Vec<RegistrationKey>),
    /// The switch's counters of the routers in use, and the number of further entries that it has sent with them.
    RoutersCounted { counters: RouterCounters, other_entries: usize },

    // Access LANs.
    /// The outcome of a command for an endpoint, with its log index.
    MetalinkProposed(attachment::Token, Result<(u64, Reply), ProposalFailed>),
    /// The outcomes of lease renewals for endpoints.
    LeasesRenewed(Vec<(attachment::Token, Result<Reply, ProposalFailed>)>),
    /// A caller waits until the switch has the entries of a metalink that was claimed at this log index.
    AwaitMetalink(MetalinkId, u64, oneshot::Sender<Result<(), attachment::NotProgrammed>>),
    /// A message from a metanet owner.
    Operator(MetanetOwnerId, OwnerMessage),
    /// The switch's counters of the metalinks that lending has asked for, or the reason why they cannot be read.
    MetalinksCounted(Result<lending::ByteCounters, String>),

    // Anycast groups.
    /// A request about members.
    Membership(Membership),
    /// The switch's records of these connections are cleared, and their clients and servers have to learn that.
    FlowsEnded(Vec<EndedFlow>),
    /// This controller is about to stop. Members with long leases get short ones, so that the next process hears of
    /// them soon.
    ControllerStops,

    // The cluster.
    /// A message from another gateway's controller.
    FromController(ControllerMessage),
    /// Whether the cluster has accepted the round-trip times to these gateways.
    LatenciesReported { gateways: Vec<GatewayId>, is_accepted: bool },
    /// Whether the cluster has accepted this gateway's network coordinate.
    CoordinatePublished { is_accepted: bool },
    /// The smallest tables among the cluster's switches, and the gateways that answer the checks of tunnels.
    SwitchTables { smallest: TableSizes, answering: BTreeSet<GatewayId> },
    /// The CAs that certify routers, members and endpoints, after their files were read again.
    Authorities(Authorities),

    // Requests of the operator API that change nothing.
    /// The planned path of a packet.
    Explain(PathQuestion),
    /// The attached endpoints, and their violations of rates.
    Endpoints(oneshot::Sender<(Arc<BTreeSet<Endpoint>>, Violations)>),
    /// Which of these metalinks the switch does not have, and why.
    NotProgrammed(Vec<Mli>, oneshot::Sender<BTreeMap<Mli, String>>),
    /// This controller's observations of gateways and routers.
    Local(oneshot::Sender<LocalState>),
    /// How this gateway's clients fare.
    Clients(oneshot::Sender<ClientView>),
    /// What has been seen to pass the switch.
    Evidence(oneshot::Sender<Evidence>),
    /// The first TCP groups that have members at some gateway.
    ServedTcpGroups { most: usize, reply: oneshot::Sender<Vec<GroupAddress>> },
    /// The certificates of the routers, members and endpoints here.
    Certificates(oneshot::Sender<Vec<SeenCertificate>>),
    /// The states of the site's next hops.
    NextHops(oneshot::Sender<Vec<v1::NextHop>>),
    /// The bandwidth that metalinks have borrowed.
    Loans(oneshot::Sender<Arc<lending::Loans>>),
    /// Anything else that the state machines show.
    Inspect(Inspection),
}

/// Answers a request. A caller that has given up has dropped its receiver, which is no error.
pub(super) fn answer<T>(reply: oneshot::Sender<T>, value: T) {
    let _ = reply.send(value);
}

/// Messages from the controllers of other gateways.
#[derive(Debug)]
pub(crate) enum ControllerMessage {
    /// An encoded request of that node.
    Request { from: NodeId, question: Bytes, reply: ControllerReply },
    /// The answer to a report of this gateway's members: by how much later counts may be off, or an error.
    ReportAnswer(GatewayId, Result<Bytes, String>),
    /// The answer to a long poll: changed members, no change, or an error.
    LongPollAnswer(GatewayId, Result<Bytes, String>),
}

/// The channel for the answer to another controller: the encoded message, or the text of an error.
pub(crate) type ControllerReply = oneshot::Sender<Result<Bytes, String>>;

/// State of the actor that the operator API shows.
#[derive(Debug, Clone)]
pub(crate) struct Snapshot {
    /// Whether the switch has the plan.
    pub switch: plan::Status,
    /// Number of planned entries.
    pub planned: usize,
    /// The log index that the plan includes.
    pub applied: u64,
    /// The results of the probes to other gateways.
    pub peers: Arc<BTreeMap<GatewayId, PeerView>>,
    /// Usage of the switch's tables.
    pub tables: Vec<v1::TableUse>,
    /// Number of routers that this gateway has accepted without a quorum.
    pub provisional: usize,
    /// Packet-ins since the start.
    pub packet_ins: u64,
    /// Those of them with a wrong checksum.
    pub bad_checksums: u64,
    pub last_bad_checksum: Option<tokio::time::Instant>,
    /// Packet-outs since the start.
    pub packet_outs: u64,
    /// Number of attached endpoints.
    pub attached: usize,
    /// Numbers of the answers to endpoints, by kind.
    pub endpoints: Arc<Vec<v1::EndpointCount>>,
    /// Rate violations by port.
    pub violations: Arc<BTreeMap<u16, u64>>,
    /// Number of metalinks and control MLIs (the channels for endpoints' requests) that caused them.
    pub violators: usize,
    /// Number of metalink claims, and changes of claims, that were rolled back.
    pub given_back: u64,
    /// Figures about anycast groups with members here.
    pub groups: Arc<GroupStatistics>,
    /// The last reading of the switch's clock in this session.
    pub switch_clock: Option<SwitchClock>,
    /// Start of the time in which the switch has not answered; `None` while it does.
    pub silent_since: Option<tokio::time::Instant>,
}

impl Snapshot {
    /// The snapshot of a controller that has just started.
    pub(crate) fn new(switch: plan::Status) -> Self {
        Self {
            switch,
            planned: 0,
            applied: 0,
            peers: Arc::default(),
            tables: Vec::new(),
            provisional: 0,
            packet_ins: 0,
            bad_checksums: 0,
            last_bad_checksum: None,
            packet_outs: 0,
            attached: 0,
            endpoints: Arc::default(),
            violations: Arc::default(),
            violators: 0,
            given_back: 0,
            groups: Arc::default(),
            switch_clock: None,
            silent_since: None,
        }
    }
}

impl From<PortsDown> for Input {
    fn from(down: PortsDown) -> Self {
        Self::PortsDown(down)
    }
}

impl From<SwitchInput> for Input {
    fn from(input: SwitchInput) -> Self {
        Self::Switch(input)
    }
}

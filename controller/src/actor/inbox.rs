//! Inputs of the actor, and the snapshot that it publishes for the operator API.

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
use crate::internal::model::table_sizes::TableSizes;
use crate::internal::model::{Command, Endpoint, GroupAddress, MetalinkId, Mli, NodeId, RegistrationKey, Reply};
use crate::internal::path_checks::traffic::RouterCounters;
use crate::internal::statistics::GroupStatistics;
use crate::probing::PeerView;
use crate::provisioning::Violations;
use crate::registration::{Authorities, ProposalFailed, Token};
use crate::selection::LocalState;
use crate::switch::links::PortsDown;
use crate::switch::session::SwitchInput;
use crate::{attachment, lending, plan};

/// Capacity of the actor's input queue.
pub(crate) const INPUT_QUEUE: usize = 4096;
/// Capacity of the switch task's action queue. The reconciler has at most two actions in flight.
pub(crate) const ACTION_QUEUE: usize = 4;

/// An input of the actor.
#[derive(Debug)]
pub(crate) enum Input {
    /// An event of the switch.
    Switch(SwitchInput),
    /// The ports without a link, sent when they change.
    PortsDown(PortsDown),
    /// Registration: the outcome of a proposal.
    Proposed(Token, Box<Command>, Result<Reply, ProposalFailed>),
    /// Router checks: the gateway of these routers has a quorum, so it would have reported their failure.
    Vouched(Vec<RegistrationKey>),
    /// Router paths: the switch's counters of the routers in use.
    RoutersCounted(RouterCounters, usize),
    /// Attachment: the outcome of an endpoint's proposal, with its log index.
    Claimed(attachment::Token, Result<(u64, Reply), ProposalFailed>),
    /// Attachment: the operator API requests the attached endpoints and the rate violations.
    Endpoints(oneshot::Sender<(Arc<BTreeSet<Endpoint>>, Violations)>),
    /// Provisioning: the operator API requests which of these metalinks the switch does not have, and why.
    NotProgrammed(Vec<Mli>, oneshot::Sender<BTreeMap<Mli, String>>),
    /// Attachment: outcomes of lease renewals for endpoints.
    Renewed(Vec<(attachment::Token, Result<Reply, ProposalFailed>)>),
    /// Provisioning: a caller waits until the switch has the entries of a metalink that was claimed at this log index.
    AwaitMetalink(MetalinkId, u64, oneshot::Sender<Result<(), attachment::NotProgrammed>>),
    /// Lending: the switch's counters of the requested metalinks, or the reason why they cannot be read.
    Counted(Result<lending::ByteCounters, String>),
    /// The operator API requests this controller's observations of gateways and routers.
    Local(oneshot::Sender<LocalState>),
    /// The operator API requests how this gateway's clients fare.
    Clients(oneshot::Sender<ClientView>),
    /// The operator API requests what has been seen to pass the switch.
    Evidence(oneshot::Sender<Evidence>),
    /// The operator API requests the first TCP groups that have members at some gateway.
    ServedTcpGroups { most: usize, reply: oneshot::Sender<Vec<GroupAddress>> },
    /// A request for the certificates of the routers, members and endpoints here.
    Certificates(oneshot::Sender<Vec<dmux_controller_core::internal::SeenCertificate>>),
    /// Announcement: this machine shuts down, and its switch with it.
    ShutDown,
    /// Announcement: the switch has answered a call, although its test frames are overdue.
    SwitchAnswers,
    /// Groups: this controller is about to end.
    Ends,
    /// Groups: the cells of these connections are cleared, and their ends have to learn that.
    FlowsEnded(Vec<dmux_controller_core::internal::census::EndedFlow>),
    /// The smallest tables among the cluster's switches, and the gateways that answer the checks of tunnels.
    SwitchTables { smallest: TableSizes, answering: BTreeSet<GatewayId> },
    /// Next hops: the operator API requests their states.
    NextHops(oneshot::Sender<Vec<v1::NextHop>>),
    /// Lending: the operator API requests the current loans.
    Loans(oneshot::Sender<Arc<lending::Loans>>),
    /// Attachment: a message from a metanet owner.
    Operator(MetanetOwnerId, OwnerMessage),
    /// Anycast groups: a request about members.
    Membership(Membership),
    /// Anycast groups: a message from another gateway's controller.
    Controller(PeerMessage),
    /// Registration: a request through the `Registry` service, and the channel for its answer.
    RegistryCall(Box<Kind>, oneshot::Sender<Kind>),
    /// Probing: the outcome of a latency report, as its peers and whether the cluster accepted it.
    Reported(Vec<GatewayId>, bool),
    /// Probing: whether the cluster accepted this gateway's network coordinate.
    Published(bool),
    /// Registration and attachment: the replacement of the CAs that certify routers and endpoints.
    Authorities(Authorities),
    /// Reload: a changed configuration, and the channel for the end of its adoption.
    Reload(Arc<ConfigFile>, oneshot::Sender<()>),
    /// Reconciliation: an operator requests that the switch is read and corrected at once.
    Reconcile,
    /// An inspection of the state machines.
    Inspect(Inspection),
    /// The operator API requests the planned path of a packet.
    Explain(PathQuestion),
}

/// Messages from the controllers of other gateways.
#[derive(Debug)]
pub(crate) enum PeerMessage {
    /// A request.
    Request { from: NodeId, question: Bytes, reply: PeerReply },
    /// The answer to a report of this gateway's members: by how much later counts may be off, or an error.
    ReportAnswer(GatewayId, Result<Bytes, String>),
    /// The answer to a long poll: changed members, no change, or an error.
    LongPollAnswer(GatewayId, Result<Bytes, String>),
}

pub(crate) type PeerReply = oneshot::Sender<Result<Bytes, String>>;

/// State of the actor that the operator API shows.
#[derive(Debug, Clone)]
pub(crate) struct Snapshot {
    pub switch: plan::Status,
    pub planned: usize,
    pub applied: u64,
    pub peers: Arc<BTreeMap<GatewayId, PeerView>>,
    pub tables: Vec<v1::TableUse>,
    /// Number of provisional registrations.
    pub provisional: usize,
    pub packet_ins: u64,
    /// Those of them with a wrong checksum.
    pub bad_checksums: u64,
    pub last_bad_checksum: Option<tokio::time::Instant>,
    pub packet_outs: u64,
    /// Number of attached endpoints.
    pub attached: usize,
    pub endpoints: Arc<Vec<v1::EndpointCount>>,
    /// Rate violations by port.
    pub violations: Arc<BTreeMap<u16, u64>>,
    /// Number of metalinks and control MLIs that caused them.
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

//! `ListFlows` of the `Groups` service, behind `dmux get flows`: the running flows to the members of anycast groups.
//!
//! A group is a load-balanced address and port, and its members are its servers. A switch keeps each flow in a cell,
//! which is one index of its registers. The cell has the client, the member, and an expiry by the switch's clock; its
//! index determines the source address and port that the gateway uses towards the member. Each controller reads its own
//! switch and matches the cells with its members. The controller that the operator asks merges these lists.
//!
//! A gateway whose flows cannot be read is no error: the answer's field `silent` gets a sentence about it.

use std::collections::HashMap;
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_api::v1;
use dmux_api::v1::groups_client::GroupsClient;
use dmux_wire::internal::twin;
use thiserror::Error;
use tonic::{Response, Status};

use super::messages::{parse_group, parse_member};
use crate::actor::groups::membership::Membership;
use crate::actor::inbox::Input;
use crate::api::backend;
use crate::api::names::{GatewayNames, gateway_name};
use crate::api::other_controllers::CallError;
use crate::api::refusals::status_of;
use crate::api::services::GroupsService;
use crate::calls::PeerChannel;
use crate::groups::Cell;
use crate::internal::model::{GroupAddress, Model, Refusal};
use crate::internal::statistics::ListedMember;
use crate::switch::flow_cells;

/// Maximum flows in an answer, which then has about 1 MB.
const MAX_LISTED_FLOWS: usize = 10_000;
/// Deadline for reading the flow cells of this gateway's switch.
const READ_WITHIN: Duration = Duration::from_millis(3500);
/// Deadline for another controller's flows. Commands wait 5 s.
const PEER_DEADLINE: Duration = Duration::from_secs(4);

/// The flows that a request selects.
#[derive(Clone, Copy)]
struct FlowFilter {
    group: Option<GroupAddress>,
    member: Option<SocketAddrV4>,
    limit: usize,
}

impl FlowFilter {
    fn of(request: &v1::ListFlowsRequest) -> Result<Self, Status> {
        Ok(Self {
            group: if request.group.is_empty() { None } else { Some(parse_group(&request.group)?) },
            member: if request.member.is_empty() { None } else { Some(parse_member(&request.member)?) },
            limit: if request.limit == 0 { MAX_LISTED_FLOWS } else { MAX_LISTED_FLOWS.min(request.limit as usize) },
        })
    }
}

/// The reason why the flows at this gateway are missing. The text follows the gateway's name.
#[derive(Debug, Error)]
enum NoFlows {
    #[error("it is not registered")]
    Unregistered,
    #[error("its switch is not connected")]
    Disconnected,
    #[error("the clock of its switch is not known yet; try again")]
    NoClock,
    #[error("its switch does not answer")]
    Timeout,
    #[error("its switch cannot be read: {0}")]
    Cells(flow_cells::ReadError),
    #[error("its switch cannot be read")]
    Ipv6Clients,
    /// The actor has stopped.
    #[error("{}", .0.message())]
    Actor(#[from] Status),
}

/// The used cells of a switch, each with its index.
struct CellReading {
    cells: Vec<(usize, Cell)>,
    /// The switch's time after they were read.
    clock_us: u64,
}

/// A listed flow of an IPv6 client. Its cell has only an IPv4 address that stands in for the client's.
struct Ipv6Flow {
    cell_index: usize,
    position_in_list: usize,
    client_port: u16,
}

/// The selected members, by the address and port under which cells name them. A member whose flows an operator has
/// closed is left out. One server may be a member of several groups.
fn members_by_cell_address(members: &[ListedMember], filter: FlowFilter) -> HashMap<SocketAddrV4, Vec<&ListedMember>> {
    let mut by_address: HashMap<_, Vec<_>> = HashMap::new();
    for listed in members {
        let is_selected = filter.member.is_none_or(|only| only == listed.member);
        if is_selected && !listed.status.is_closed {
            // A member with direct server return may be named in two ways: by its tunnel, or by its own port.
            for address in listed.status.share.ends(listed.group, listed.member) {
                by_address.entry(address).or_default().push(listed);
            }
        }
    }
    by_address
}

/// Adds a machine's name where a flow's client or member is a machine that has joined with a token, and so has an
/// address inside the WireGuard tunnels.
fn add_machine_names(model: &Model, flows: &mut [v1::MemberFlow]) {
    let names: HashMap<_, _> = model.machines().values().map(|machine| (machine.address(), &machine.name)).collect();
    for flow in flows {
        for (end, machine) in [(&flow.member, &mut flow.member_machine), (&flow.client, &mut flow.client_machine)] {
            if let Ok(end) = end.parse::<SocketAddrV4>()
                && let Some(name) = names.get(end.ip())
            {
                machine.clone_from(name);
            }
        }
    }
}

impl GroupsService {
    /// The flows at all gateways, or only at this one if the request has `local`.
    pub(crate) async fn all_flows(&self, request: v1::ListFlowsRequest) -> Result<v1::FlowList, Status> {
        let filter = FlowFilter::of(&request)?;
        if filter.group.is_some_and(|group| self.store.read(|r| r.group(group).is_none())) {
            return Err(status_of(&Refusal::NoSuchGroup));
        }

        let others = async {
            if request.local {
                return Vec::new();
            }
            let request = v1::ListFlowsRequest { local: true, ..request.clone() };
            self.call_other_gateways(PEER_DEADLINE, |_, peer| flows_of(peer, request.clone())).await
        };
        let (own, others) = tokio::join!(self.own_flows(filter), others);

        let names = self.store.read(|r| GatewayNames::of(r));
        let mut all = v1::FlowList::default();
        add_answer(&mut all, &names.name(self.gateway), own);
        for (gateway, answer) in others {
            add_answer(&mut all, &names.name(gateway), answer);
        }

        // By the addresses' values, because their texts would put 10 before 9.
        all.flows.sort_by_cached_key(|flow| {
            let address = |text: &str| text.parse::<SocketAddrV4>().ok();
            (flow.group.parse::<GroupAddress>().ok(), address(&flow.member), address(&flow.client))
        });
        all.flows.truncate(filter.limit);
        self.store.read(|r| add_machine_names(r, &mut all.flows));
        Ok(all)
    }

    /// The flows to members at this gateway. Those that it tunnels to another gateway are listed there.
    async fn own_flows(&self, filter: FlowFilter) -> Result<v1::FlowList, NoFlows> {
        let members = self.ask_actor_about_members(Membership::ListMembers).await?;
        let members = members_by_cell_address(&members, filter);
        if members.is_empty() {
            return Ok(v1::FlowList::default());
        }
        let Some(CellReading { cells, clock_us }) = self.read_cells().await? else { return Ok(self.flows_not_shown()) };
        let first_source = self.first_flow_address().await?;

        let mut list = v1::FlowList::default();
        let mut ipv6_flows = Vec::new();
        for (index, cell) in cells.into_iter().filter(|(_, cell)| cell.is_running(clock_us)) {
            let mut candidates = members.get(&cell.member()).into_iter().flatten();
            let Some(listed) = candidates.find(|listed| cell.is_served_by(index, listed.group)) else { continue };
            // `flow.group` is the group that the client has addressed. It differs from the member's group if a scope, a
            // rule for a prefix of clients, has redirected the client.
            let flow = cell.flow(index);
            if filter.group.is_some_and(|only| only != flow.group && only != listed.group) {
                continue;
            }

            list.total += 1;
            if list.flows.len() >= filter.limit {
                continue;
            }

            if twin::STAND_INS.contains(*flow.client.ip()) {
                let position_in_list = list.flows.len();
                ipv6_flows.push(Ipv6Flow { cell_index: index, position_in_list, client_port: flow.client.port() });
            }
            // With direct server return, the member sees the client's own address.
            let is_translated = cell.member() == listed.member;
            list.flows.push(v1::MemberFlow {
                group: self.written_address(flow.group),
                client: flow.client.to_string(),
                gateway: self.gateway.0.into(),
                source: if is_translated { Cell::source(index, first_source).to_string() } else { String::new() },
                member: listed.member.to_string(),
                closing: cell.is_closing(),
                ends_in_ms: cell.left(clock_us).unwrap_or_default().as_millis() as u64,
                ..Default::default()
            });
        }

        self.fill_in_ipv6_clients(&mut list.flows, &ipv6_flows).await?;
        Ok(list)
    }

    /// The answer of a gateway whose switch can never show its flows.
    fn flows_not_shown(&self) -> v1::FlowList {
        let gateway = gateway_name(&self.store, self.gateway);
        let sentence = format!(
            "the flows at gateway {gateway} are missing: its switch does not show flows, because its registers cannot be \
             read, as with BMv2"
        );
        v1::FlowList { silent: vec![sentence], without_flows: vec![self.gateway.0.into()], ..Default::default() }
    }

    /// The first of the addresses from which this gateway sends to members.
    async fn first_flow_address(&self) -> Result<Ipv4Addr, NoFlows> {
        let local = backend::ask_actor(&self.inputs, Input::Local).await?;
        // `choices` says that the P4 program supports several source addresses. Others use the gateway's own address.
        if local.choices
            && let Some(prefix) = local.flow_addresses
        {
            return Ok(prefix.address());
        }
        self.store.read(|r| r.gateway(self.gateway).map(|own| own.unicast)).ok_or(NoFlows::Unregistered)
    }

    /// Reads the real addresses of IPv6 clients from the switch, and puts them into their flows.
    async fn fill_in_ipv6_clients(&self, flows: &mut [v1::MemberFlow], ipv6_flows: &[Ipv6Flow]) -> Result<(), NoFlows> {
        let session = self.session.borrow().clone().ok_or(NoFlows::Disconnected)?;
        let indexes: Vec<_> = ipv6_flows.iter().map(|flow| flow.cell_index).collect();
        let clients = tokio::time::timeout(READ_WITHIN, flow_cells::ipv6_clients(&session, &indexes)).await;
        let Ok(Ok(clients)) = clients else { return Err(NoFlows::Ipv6Clients) };

        for (client, flow) in clients.into_iter().zip(ipv6_flows) {
            flows[flow.position_in_list].client = format!("[{client}]:{}", flow.client_port);
        }
        Ok(())
    }

    /// `None` if the switch can never show its cells.
    async fn read_cells(&self) -> Result<Option<CellReading>, NoFlows> {
        let session = self.session.borrow().clone().ok_or(NoFlows::Disconnected)?;
        let clock = self.ask_actor_about_members(Membership::FlowClock).await?.ok_or(NoFlows::NoClock)?;
        match tokio::time::timeout(READ_WITHIN, flow_cells::read(&session, || clock.now_us())).await {
            Ok(Ok(used)) => Ok(Some(CellReading { cells: used.cells, clock_us: clock.now_us() })),
            Ok(Err(why)) if why.is_lasting() => Ok(None),
            Ok(Err(why)) => Err(NoFlows::Cells(why)),
            Err(_) => Err(NoFlows::Timeout),
        }
    }
}

/// Adds the flows at one gateway, or the reason why they are missing.
fn add_answer(all: &mut v1::FlowList, gateway: &str, answer: Result<v1::FlowList, impl Display>) {
    match answer {
        Ok(list) => {
            all.flows.extend(list.flows);
            all.total = all.total.saturating_add(list.total);
            all.silent.extend(list.silent);
            all.without_flows.extend(list.without_flows);
        }
        Err(why) => all.silent.push(format!("the flows at gateway {gateway} are missing: {why}")),
    }
}

/// The flows at another gateway.
async fn flows_of(peer: PeerChannel, request: v1::ListFlowsRequest) -> Result<v1::FlowList, CallError> {
    GroupsClient::new(peer).list_flows(request).await.map(Response::into_inner).map_err(CallError::of_recent_call)
}

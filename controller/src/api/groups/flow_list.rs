//! `ListFlows` of the `Groups` service: the running flows to members, from the flow cells of the switches.

use std::collections::HashMap;
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_api::v1;
use dmux_api::v1::groups_client::GroupsClient;
use dmux_wire::internal::twin;
use tonic::{Response, Status};

use super::members::peer_error;
use super::messages::{group, member};
use crate::actor::groups::membership::Membership;
use crate::actor::inbox::Input;
use crate::api::backend;
use crate::api::names::{GatewayNames, gateway_name};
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

/// Names the joined machines whose inner addresses the flows have.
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
    /// The flows at all gateways.
    pub(crate) async fn all_flows(&self, request: v1::ListFlowsRequest) -> Result<v1::FlowList, Status> {
        let filter = FlowFilter {
            group: (!request.group.is_empty()).then(|| group(&request.group)).transpose()?,
            member: (!request.member.is_empty()).then(|| member(&request.member)).transpose()?,
            limit: if request.limit == 0 { MAX_LISTED_FLOWS } else { MAX_LISTED_FLOWS.min(request.limit as usize) },
        };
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
        let mut all = v1::FlowList::default();
        let names = self.store.read(|r| GatewayNames::of(r));
        for (gateway, answer) in [(self.gateway, own)].into_iter().chain(others) {
            match answer {
                Ok(list) => {
                    all.flows.extend(list.flows);
                    all.total = all.total.saturating_add(list.total);
                    all.silent.extend(list.silent);
                    all.without_flows.extend(list.without_flows);
                }
                Err(why) => all.silent.push(format!("the flows at gateway {} are missing: {why}", names.name(gateway))),
            }
        }
        all.flows.sort_by_cached_key(|flow| {
            let address = |text: &str| text.parse::<SocketAddrV4>().ok();
            (flow.group.parse::<GroupAddress>().ok(), address(&flow.member), address(&flow.client))
        });
        all.flows.truncate(filter.limit);
        self.store.read(|r| add_machine_names(r, &mut all.flows));
        Ok(all)
    }

    /// The flows to members at this gateway. Those that it tunnels to another gateway are listed there.
    async fn own_flows(&self, filter: FlowFilter) -> Result<v1::FlowList, String> {
        let reason = |status: Status| status.message().to_owned();
        let members = self.request_members(Membership::ListMembers).await.map_err(reason)?;
        let mut by_end: HashMap<SocketAddrV4, Vec<&ListedMember>> = HashMap::new();
        let selected = members.iter().filter(|listed| filter.member.is_none_or(|only| only == listed.member));
        for listed in selected.filter(|listed| !listed.status.is_closed) {
            listed
                .status
                .share
                .ends(listed.group, listed.member)
                .for_each(|end| by_end.entry(end).or_default().push(listed));
        }
        let mut list = v1::FlowList::default();
        if by_end.is_empty() {
            return Ok(list);
        }
        let Some((cells, clock_us)) = self.read_cells().await? else {
            let gateway = gateway_name(&self.store, self.gateway);
            list.silent.push(format!(
                "the flows at gateway {gateway} are missing: its switch does not show flows, because its registers cannot \
                 be read, as with BMv2"
            ));
            list.without_flows.push(self.gateway.0.into());
            return Ok(list);
        };
        let local = backend::actor(&self.inputs, Input::Local).await.map_err(reason)?;
        let first_source = match local.flow_addresses.filter(|_| local.choices) {
            Some(prefix) => prefix.address(),
            None => {
                self.store.read(|r| r.gateway(self.gateway).map(|own| own.unicast)).ok_or("it is not registered")?
            }
        };
        let mut of_ipv6 = Vec::new();
        for (index, cell) in cells.into_iter().filter(|(_, cell)| cell.is_running(clock_us)) {
            let mut candidates = by_end.get(&cell.member()).into_iter().flatten();
            let Some(listed) = candidates.find(|listed| cell.is_served_by(index, listed.group)) else { continue };
            let flow = cell.flow(index);
            if filter.group.is_some_and(|only| only != flow.group && only != listed.group) {
                continue;
            }
            list.total += 1;
            if list.flows.len() < filter.limit {
                if twin::STAND_INS.contains(*flow.client.ip()) {
                    of_ipv6.push((index, (list.flows.len(), flow.client.port())));
                }
                let is_translated = cell.member() == listed.member;
                list.flows.push(v1::MemberFlow {
                    group: self.revealed(flow.group),
                    client: flow.client.to_string(),
                    gateway: self.gateway.0.into(),
                    source: if is_translated { Cell::source(index, first_source).to_string() } else { String::new() },
                    member: listed.member.to_string(),
                    closing: cell.is_closing(),
                    ends_in_ms: cell.left(clock_us).unwrap_or_default().as_millis() as u64,
                    ..Default::default()
                });
            }
        }

        let (cells, places): (Vec<_>, Vec<_>) = of_ipv6.into_iter().unzip();
        let session = self.session.borrow().clone().ok_or("its switch is not connected")?;
        let clients = tokio::time::timeout(READ_WITHIN, flow_cells::ipv6_clients(&session, &cells)).await;
        for (client, (place, port)) in
            clients.ok().and_then(Result::ok).ok_or("its switch cannot be read")?.into_iter().zip(places)
        {
            list.flows[place].client = format!("[{client}]:{port}");
        }
        Ok(list)
    }

    /// The flow cells, and the switch's time after they were read. `None` if the switch can never show them.
    async fn read_cells(&self) -> Result<Option<(Vec<(usize, Cell)>, u64)>, String> {
        let session = self.session.borrow().clone().ok_or("its switch is not connected")?;
        let clock = self.request_members(Membership::FlowClock).await.map_err(|status| status.message().to_owned())?;
        let clock = clock.ok_or("the clock of its switch is not known yet; try again")?;
        match tokio::time::timeout(READ_WITHIN, flow_cells::read(&session, || clock.now_us())).await {
            Ok(Ok(used)) => Ok(Some((used.cells, clock.now_us()))),
            Ok(Err(why)) if why.is_lasting() => Ok(None),
            Ok(Err(why)) => Err(format!("its switch cannot be read: {why}")),
            Err(_) => Err("its switch does not answer".to_owned()),
        }
    }
}

/// The flows at another gateway.
async fn flows_of(peer: PeerChannel, request: v1::ListFlowsRequest) -> Result<v1::FlowList, String> {
    GroupsClient::new(peer).list_flows(request).await.map(Response::into_inner).map_err(|status| peer_error(&status))
}

//! `StreamGroups` of the `Groups` service, behind `dmux get groups`.
//!
//! An anycast group is a load-balanced address and port, and its members are its servers. The groups and their settings
//! come from the replicated state. The actor, the controller's central task, adds what it knows at this gateway: the
//! number of members, and where it sends new flows.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::Bound;

use dmux_api::v1::{self, GetRequest};
use dmux_wire::internal::twin;
use tonic::Status;

use crate::actor::groups::membership::Membership;
use crate::api::backend;
use crate::api::public_addresses::PublicAddresses;
use crate::api::services::GroupsService;
use crate::internal::Ipv6View;
use crate::internal::model::{Group, GroupAddress, GroupPolicy, Model};

/// The members of one group at this gateway.
#[derive(Clone, Copy, Default)]
struct MemberCount {
    all: u32,
    /// Those that get new flows only if there are no others.
    backups: u32,
}

/// A copy of the groups in the replicated state, so that the messages can be made without holding that state.
struct StoredGroups {
    groups: Vec<Group>,
    /// Each group's rules that send a prefix of its clients to another group.
    scopes: BTreeMap<GroupAddress, Vec<v1::GroupScope>>,
    /// The IPv6 addresses of groups, by their IPv4 addresses. Empty while the cluster announces no IPv6 prefix.
    ipv6_addresses: BTreeMap<Ipv4Addr, Ipv6Addr>,
    /// The ends of the port ranges, for the groups that have one.
    last_ports: BTreeMap<GroupAddress, u16>,
}

impl StoredGroups {
    fn of(model: &Model) -> Self {
        let view = Ipv6View(model);
        let mut scopes = BTreeMap::<_, Vec<_>>::new();
        for (group, clients, to) in view.all_scopes() {
            let scope = v1::GroupScope { group: view.revealed(group), clients: clients.into(), to: view.revealed(to) };
            scopes.entry(group).or_default().push(scope);
        }

        Self {
            groups: model.groups_from(Bound::Unbounded).cloned().collect(),
            scopes,
            ipv6_addresses: if view.announced_prefix().is_some() {
                view.addresses().collect()
            } else {
                BTreeMap::new()
            },
            last_ports: model.last_ports().clone(),
        }
    }
}

impl GroupsService {
    /// All groups, ordered by address. Each message is made when the caller takes it.
    pub(super) async fn list_groups(
        &self,
        request: GetRequest,
    ) -> Result<impl Iterator<Item = v1::Group> + Send + 'static, Status> {
        if request.up_to_date {
            backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        }
        let has_ipv6 = self.current_config.borrow().routing.ipv6.is_some();
        let mut public = PublicAddresses::known_here(&self.store, self.gateway, has_ipv6);
        if !request.local {
            public.ask_other_gateways(&self.store, self.gateway).await;
        }

        let member_counts = self.count_members().await?;
        let flow_targets = self.ask_actor_about_members(Membership::Serving).await?;
        let StoredGroups { groups, mut scopes, ipv6_addresses, last_ports } = self.store.read(|r| StoredGroups::of(r));

        Ok(groups.into_iter().map(move |Group { address, name, policy }| {
            let members = member_counts.get(&address).copied().unwrap_or_default();
            let last_port = last_ports.get(&address).copied();
            let mut message = v1::Group {
                // A group that has only an IPv6 address is shown with that, and not with its hidden IPv4 address.
                address: twin::revealed(&address.to_string(), |twin| ipv6_addresses.get(&twin).copied()),
                ipv6_address: ipv6_addresses.get(address.address.ip()).map(ToString::to_string),
                last_port: last_port.map(u32::from),
                name,
                policy: Some(policy_message(policy)),
                members: members.all,
                backups: members.backups,
                scopes: scopes.remove(&address).unwrap_or_default(),
                public_addresses: public.of_group(address, last_port),
                ..Default::default()
            };
            // The number of members at other gateways, and the gateways to which this one sends new flows.
            if let Some(targets) = flow_targets.get(&address) {
                message.elsewhere = targets.elsewhere;
                message.proxy = targets.proxy.map(|gateway| gateway.0.into());
                message.serving = targets.gateways.iter().map(|gateway| gateway.0.into()).collect();
            }
            message
        }))
    }

    async fn count_members(&self) -> Result<BTreeMap<GroupAddress, MemberCount>, Status> {
        let mut counts = BTreeMap::<_, MemberCount>::new();
        for listed in self.ask_actor_about_members(Membership::ListMembers).await? {
            let count = counts.entry(listed.group).or_default();
            count.all += 1;
            if listed.status.share.backup {
                count.backups += 1;
            }
        }
        Ok(counts)
    }
}

fn policy_message(policy: GroupPolicy) -> v1::GroupPolicy {
    v1::GroupPolicy {
        by: policy.by.to_string(),
        margin_ms: policy.margin_ms,
        within_ms: policy.within_ms,
        affinity: policy.affinity,
        copies: policy.copies.into(),
    }
}

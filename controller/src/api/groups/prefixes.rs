//! `PutPrefix`, `DeletePrefix` and `GetPrefixes` of the `Groups` service, behind `dmux prefix`.
//!
//! An anycast prefix is a range of addresses for groups (load-balanced addresses and ports), beside the cluster's main
//! prefix. Some or all gateways announce it. Each IPv4 prefix has a registration address, at which servers join its
//! groups. A cluster may have several of IPv4, and one of IPv6. `ipv6.rs` changes the latter.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Bound;

use dmux_api::v1;
use dmux_wire::GatewayId;
use dmux_wire::internal::AnyPrefix;
use tonic::Status;

use super::messages::parse_prefix;
use crate::api::proposal::propose;
use crate::api::refusals::status_of;
use crate::api::services::GroupsService;
use crate::api::{audit, backend};
use crate::internal::Ipv6View;
use crate::internal::model::{AnycastPrefix, Command, Ipv4Prefix, Model, Refusal};

impl GroupsService {
    /// Creates a prefix, or changes its gateways.
    pub(super) async fn create_or_change_prefix(&self, wanted: v1::AnycastPrefix) -> Result<(), Status> {
        if let AnyPrefix::V6(prefix) = self.parse_any_prefix(&wanted.prefix).await? {
            let has_further_fields = !wanted.gateways.is_empty() || !wanted.registration.is_empty() || wanted.shared;
            if has_further_fields {
                return Err(Status::invalid_argument(
                    "all gateways with IPv6 serve an IPv6 prefix; give only the prefix",
                ));
            }
            return self.put_ipv6_prefix(prefix).await;
        }

        let addresses = parse_prefix(&wanted.prefix)?;
        let gateways = wanted.gateways.into_iter().map(gateway_id).collect::<Result<_, _>>()?;
        let Ok(registration) = wanted.registration.parse() else {
            return Err(Status::invalid_argument("registration is not an IPv4 address"));
        };
        let prefix = AnycastPrefix { prefix: addresses, gateways, registration, shared: wanted.shared };
        let command = Command::PutPrefix { at: self.wall.unix_ms(), prefix };
        audit::note_command(&self.store, &command);

        self.check_prefix_has_no_hosts(addresses).await?;
        propose(&self.store, command, self.proposal_deadline).await?;
        Ok(())
    }

    /// Removes a prefix. One that does not exist is an error.
    pub(super) async fn remove_prefix(&self, name: v1::AnycastPrefix) -> Result<(), Status> {
        let prefix = match self.parse_any_prefix(&name.prefix).await? {
            AnyPrefix::V4(prefix) => prefix,
            AnyPrefix::V6(prefix) => return self.delete_ipv6_prefix(prefix).await,
        };
        let command = Command::RemovePrefix { at: self.wall.unix_ms(), prefix };
        audit::note_command(&self.store, &command);

        backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        if !self.store.read(|r| has_prefix(r, prefix)) {
            return Err(Status::not_found(format!(
                "there is no anycast prefix {prefix}; `dmux get prefixes` shows all"
            )));
        }
        // The state machine looks only at the prefix's first group, and must go on doing so to replay old logs alike.
        if let Some(address) = self.store.read(|r| group_that_needs(r, prefix)) {
            let why = format!("{prefix} has groups, as at {address}; remove them first");
            return Err(status_of(&Refusal::BadPrefix(why)));
        }

        propose(&self.store, command, self.proposal_deadline).await?;
        Ok(())
    }

    /// The prefixes of IPv4, and then that of IPv6.
    pub(super) fn list_prefixes(&self) -> v1::AnycastPrefixes {
        let ipv6 = self.store.read(|r| Ipv6View(r).announced_prefix());
        let mut prefixes: Vec<_> = self.store.read(|r| r.anycast_prefixes().map(prefix_message).collect());
        if let Some(prefix) = ipv6 {
            prefixes.push(v1::AnycastPrefix { prefix: prefix.into(), ..Default::default() });
        }
        v1::AnycastPrefixes { prefixes }
    }

    /// Refuses a new anycast prefix that contains a registered router or a member of a group, because gateways drop
    /// packets from anycast prefixes. An existing prefix can still be changed.
    pub(crate) async fn check_prefix_has_no_hosts(&self, prefix: Ipv4Prefix) -> Result<(), Status> {
        let (is_known, router) = self.store.read(|r| (has_prefix(r, prefix), own_router_in(r, prefix)));
        if is_known {
            return Ok(());
        }
        if let Some(router) = router {
            return Err(contains_host(prefix, &format!("router {router}")));
        }

        for listed in self.all_members(v1::ListMembersRequest::default()).await?.members {
            if listed.member.parse().is_ok_and(|server: SocketAddrV4| prefix.contains(*server.ip())) {
                return Err(contains_host(prefix, &format!("server {} of {}", listed.member, listed.group)));
            }
        }
        Ok(())
    }
}

fn has_prefix(model: &Model, prefix: Ipv4Prefix) -> bool {
    model.anycast_prefixes().any(|known| known.prefix == prefix)
}

/// The address of a group that is in this prefix and in no other.
fn group_that_needs(model: &Model, prefix: Ipv4Prefix) -> Option<Ipv4Addr> {
    let mut others: Vec<_> =
        model.anycast_prefixes().map(|known| known.prefix).filter(|&other| other != prefix).collect();
    others.push(model.config().dmux_prefix);

    let mut addresses = model.groups_from(Bound::Unbounded).map(|group| *group.address.address.ip());
    addresses.find(|&address| prefix.contains(address) && !others.iter().any(|other| other.contains(address)))
}

/// A router of this cluster with an address in the prefix. Routers that are imported from other operators' clusters do
/// not prevent a prefix.
fn own_router_in(model: &Model, prefix: Ipv4Prefix) -> Option<SocketAddrV4> {
    let own = model.registrations().filter(|registered| !model.is_imported(&registered.registration));
    own.map(|registered| registered.registration.key.router).find(|router| prefix.contains(*router.ip()))
}

fn contains_host(prefix: Ipv4Prefix, host: &str) -> Status {
    let why = format!("{prefix} contains {host}; gateways would drop its packets, so give a prefix without hosts");
    status_of(&Refusal::BadPrefix(why))
}

fn gateway_id(id: u32) -> Result<GatewayId, Status> {
    u16::try_from(id).map(GatewayId).map_err(|_| Status::invalid_argument("a gateway's id is 65535 at most"))
}

fn prefix_message(prefix: &AnycastPrefix) -> v1::AnycastPrefix {
    v1::AnycastPrefix {
        prefix: prefix.prefix.to_string(),
        gateways: prefix.gateways.iter().map(|gateway| gateway.0.into()).collect(),
        registration: prefix.registration.to_string(),
        shared: prefix.shared,
    }
}

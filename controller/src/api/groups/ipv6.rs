//! The parts of the `Groups` service for IPv6.
//!
//! A group is a load-balanced address and port. The cluster and its switches know each group by an IPv4 address. A
//! group's IPv6 address is attached to that IPv4 address, which is called its twin. A group that has only an IPv6
//! address gets a hidden twin from a reserved range, which users never see. IPv6 addresses lie in the cluster's one
//! IPv6 anycast prefix, which this file changes, too.

use std::net::Ipv6Addr;

use dmux_api::v1;
use dmux_wire::internal::{AnyPrefix, Ipv6Prefix, twin};
use tonic::Status;

use crate::api::backend;
use crate::api::proposal::propose;
use crate::api::refusals::status_of;
use crate::api::services::GroupsService;
use crate::internal::Ipv6View;
use crate::internal::model::{Command, GroupAddress, Level};

/// What a request does to a group's IPv6 address.
#[derive(Debug, Clone, Copy)]
pub(super) enum Ipv6Change {
    Keep,
    /// `None` removes the address.
    Set(Option<Ipv6Addr>),
}

impl GroupsService {
    /// A group's address as users write it: with the IPv6 address in place of a hidden twin.
    pub(super) fn written_address(&self, group: GroupAddress) -> String {
        self.store.read(|r| Ipv6View(r).revealed(group))
    }

    /// Parses a prefix of either family. One of IPv6 is refused unless all controllers can read it.
    pub(super) async fn parse_any_prefix(&self, text: &str) -> Result<AnyPrefix, Status> {
        let prefix = text.parse().map_err(Status::invalid_argument)?;
        if let AnyPrefix::V6(_) = prefix {
            backend::require_format(&self.store, Level::V24).await?;
        }
        Ok(prefix)
    }

    /// Checks the IPv6 address in a request to create or change a group. It is in the field `ipv6_address`, where an
    /// empty text removes it, or else in brackets in the field `address`.
    pub(super) async fn ipv6_change(&self, group: GroupAddress, wanted: &v1::Group) -> Result<Ipv6Change, Status> {
        let twin = *group.address.ip();
        let address = match (wanted.ipv6_address.as_deref(), twin::split_brackets(&wanted.address)) {
            (Some(""), _) => None,
            (Some(text), _) => Some(parse_ipv6_address(text)?),
            (None, Some((address, _))) => Some(address),
            // A user must not choose a hidden twin as the address of a new group.
            (None, None) if twin::HIDDEN.contains(twin) && self.store.read(|r| r.group(group).is_none()) => {
                return Err(Status::invalid_argument(format!("{twin} is not in the anycast prefix")));
            }
            (None, None) => return Ok(Ipv6Change::Keep),
        };

        backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        backend::require_format(&self.store, Level::V24).await?;
        self.store.read(|r| Ipv6View(r).check_address(twin, address)).map_err(|refusal| status_of(&refusal))?;
        Ok(Ipv6Change::Set(address))
    }

    /// Creates the cluster's one IPv6 anycast prefix.
    pub(super) async fn put_ipv6_prefix(&self, prefix: Ipv6Prefix) -> Result<(), Status> {
        if let Some(known) = self.latest_ipv6_prefix().await?
            && known != prefix
        {
            return Err(Status::failed_precondition(format!("a cluster has one IPv6 prefix; remove {known} first")));
        }
        self.propose_ipv6_prefix(Some(prefix)).await
    }

    /// Removes that prefix.
    pub(super) async fn delete_ipv6_prefix(&self, prefix: Ipv6Prefix) -> Result<(), Status> {
        if self.latest_ipv6_prefix().await? != Some(prefix) {
            return Err(Status::not_found(format!(
                "there is no anycast prefix {prefix}; `dmux get prefixes` shows all"
            )));
        }
        self.propose_ipv6_prefix(None).await
    }

    async fn latest_ipv6_prefix(&self) -> Result<Option<Ipv6Prefix>, Status> {
        backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        Ok(self.store.read(|r| Ipv6View(r).announced_prefix()))
    }

    async fn propose_ipv6_prefix(&self, prefix: Option<Ipv6Prefix>) -> Result<(), Status> {
        propose(&self.store, Command::SetIpv6Prefix { at: self.wall.unix_ms(), prefix }, self.proposal_deadline)
            .await?;
        Ok(())
    }
}

fn parse_ipv6_address(text: &str) -> Result<Ipv6Addr, Status> {
    text.parse().map_err(|_| Status::invalid_argument(format!("`{text:.64}` is not an IPv6 address")))
}

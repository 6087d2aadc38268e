//! The parts of the `Groups` service for IPv6.

use std::net::Ipv6Addr;

use dmux_api::v1;
use dmux_wire::internal::{AnyPrefix, Ipv6Prefix, twin};
use tonic::Status;

use crate::api::backend;
use crate::api::proposal::propose;
use crate::api::refusals::status_of;
use crate::api::services::GroupsService;
use crate::internal::Ipv6View;
use crate::model::{Command, GroupAddress, Level};

impl GroupsService {
    pub(super) fn revealed(&self, group: GroupAddress) -> String {
        self.store.read(|r| Ipv6View(r).revealed(group))
    }

    /// The prefix of a filter or scope, if all controllers can read it.
    pub(super) async fn clients(&self, text: &str) -> Result<AnyPrefix, Status> {
        let clients = text.parse().map_err(Status::invalid_argument)?;
        if let AnyPrefix::V6(_) = clients {
            backend::require_format(&self.store, Level::V24).await?;
        }
        Ok(clients)
    }

    /// The checked IPv6 address that a request gives to a group, or removes; `None` if it changes none.
    pub(super) async fn wanted_ipv6(
        &self,
        group: GroupAddress,
        wanted: &v1::Group,
    ) -> Result<Option<Option<Ipv6Addr>>, Status> {
        let twin = *group.address.ip();
        let address = match (wanted.ipv6_address.as_deref(), twin::split_brackets(&wanted.address)) {
            (Some(""), _) => None,
            (Some(text), _) => Some(
                text.parse().map_err(|_| Status::invalid_argument(format!("`{text:.64}` is not an IPv6 address")))?,
            ),
            (None, Some((address, _))) => Some(address),
            (None, None) if twin::HIDDEN.contains(twin) && self.store.read(|r| r.group(group).is_none()) => {
                return Err(Status::invalid_argument(format!("{twin} is not in the dmux-prefix")));
            }
            (None, None) => return Ok(None),
        };
        backend::up_to_date(&self.store, self.within).await?;
        backend::require_format(&self.store, Level::V24).await?;
        self.store.read(|r| Ipv6View(r).check_address(twin, address)).map_err(|refusal| status_of(&refusal))?;
        Ok(Some(address))
    }

    pub(super) async fn set_ipv6_prefix(&self, prefix: Ipv6Prefix, is_wanted: bool) -> Result<(), Status> {
        backend::up_to_date(&self.store, self.within).await?;
        match self.store.read(|r| Ipv6View(r).announced_prefix()) {
            known if !is_wanted && known != Some(prefix) => {
                Err(Status::not_found(format!("there is no anycast prefix {prefix}; `dmux get prefixes` shows all")))
            }
            Some(known) if known != prefix => {
                Err(Status::failed_precondition(format!("a cluster has one IPv6 prefix; remove {known} first")))
            }
            _ => {
                let command = Command::SetIpv6Prefix { at: self.wall.unix_ms(), prefix: is_wanted.then_some(prefix) };
                propose(&self.store, command, self.within).await.map(drop)
            }
        }
    }
}

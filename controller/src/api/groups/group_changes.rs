//! `PutGroup`, `DeleteGroup`, `PutScope` and `DeleteScope` of the `Groups` service: operators' changes of anycast
//! groups.
//!
//! A group is a load-balanced address and port. Its IPv6 address and its range of ports are separate commands, so
//! `PutGroup` checks everything before it proposes the first. A scope sends a prefix of a group's clients to the
//! members of another group.
//!
//! Each change goes through the replicated state. `Level` is that state's format version: a command may be proposed
//! only once all controllers support it.

use dmux_api::v1;
use dmux_wire::internal::twin;
use tonic::Status;

use super::ipv6::Ipv6Change;
use super::messages::parse_group;
use super::public_ports;
use crate::api::names::check_name;
use crate::api::proposal::propose;
use crate::api::refusals::{invalid_argument, status_of};
use crate::api::services::GroupsService;
use crate::api::{audit, backend};
use crate::internal::model::{Command, Group, GroupAddress, GroupPolicy, Level, Refusal};
use crate::internal::scope_command;

impl GroupsService {
    /// Creates a group, or changes the one with this address. Optional fields that the request omits keep their values.
    pub(super) async fn create_or_change_group(&self, wanted: v1::Group) -> Result<(), Status> {
        let address = parse_group(&wanted.address)?;
        let ipv6 = self.ipv6_change(address, &wanted).await?;
        let v1::Group { name, policy, last_port, .. } = wanted;
        let checked = self.store.read(|r| check_name(&name, r.group(address).map(|before| before.name.as_str())));
        checked.map_err(invalid_argument)?;
        self.check_group_address(address).await?;
        let policy = self.wanted_policy(address, policy).await?;
        let last_port = self.checked_last_port(address, last_port).await?;

        let at = self.wall.unix_ms();
        let put = Command::PutGroup { at, group: Group { address, name, policy } };
        let mut description = self.store.read(|r| audit::describe(r, &put));
        let mut commands = vec![put];
        if let Ipv6Change::Set(ipv6) = ipv6 {
            let text = ipv6.map_or("none".into(), |new| new.to_string());
            description = format!("{}; IPv6 address {text}", twin::revealed(&description, |_| ipv6));
            // An IPv6 address is stored by its twin, which is the IPv4 address of its groups.
            commands.push(Command::SetIpv6Address { at, twin: *address.address.ip(), address: ipv6 });
        }
        if let Some(last_port) = last_port {
            description += &format!("; ports up to {last_port}");
            commands.push(Command::SetLastPort { at, group: address, last_port });
        }

        // By itself, the audit log would describe only the first command.
        if commands.len() > 1 {
            audit::note_change(&description);
        }
        for command in commands {
            propose(&self.store, command, self.proposal_deadline).await?;
        }
        Ok(())
    }

    async fn check_group_address(&self, address: GroupAddress) -> Result<(), Status> {
        if self.store.read(|r| r.check_new_group(address)).is_ok() {
            return Ok(());
        }
        // Its prefix may just have been created at another controller.
        backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        self.store.read(|r| r.check_new_group(address)).map_err(Status::failed_precondition)
    }

    async fn wanted_policy(
        &self,
        address: GroupAddress,
        given: Option<v1::GroupPolicy>,
    ) -> Result<GroupPolicy, Status> {
        let Some(policy) = given else {
            // Clients of older releases send no policy, so the present one stays.
            backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
            return Ok(self.store.read(|r| r.group(address).map(|group| group.policy)).unwrap_or_default());
        };
        Ok(GroupPolicy {
            by: policy.by.parse().map_err(Status::invalid_argument)?,
            margin_ms: policy.margin_ms,
            within_ms: policy.within_ms,
            affinity: policy.affinity,
            // The number of members that get each packet. An absent field is 0, and means 1.
            copies: u8::try_from(policy.copies.max(1)).unwrap_or(u8::MAX),
        })
    }

    /// Checks the group's ports, and returns the new end of their range if one is `given`.
    async fn checked_last_port(&self, address: GroupAddress, given: Option<u32>) -> Result<Option<u16>, Status> {
        let mut last_port = None;
        if let Some(given) = given {
            let port = u16::try_from(given).map_err(|_| Status::invalid_argument("a port is 65535 at most"))?;
            backend::require_format(&self.store, Level::V23).await?;
            self.store.read(|r| r.check_last_port(address, port)).map_err(|refusal| status_of(&refusal))?;
            last_port = Some(port);
        }

        let can_be_opened = self.store.read(|r| public_ports::check(r, address, last_port));
        can_be_opened.map_err(|refusal| Status::failed_precondition(refusal.to_string()))?;
        Ok(last_port)
    }

    /// Removes a group. One that does not exist is an error.
    pub(super) async fn remove_group(&self, name: v1::GroupName) -> Result<(), Status> {
        let group = parse_group(&name.address)?;
        let command = Command::RemoveGroup { at: self.wall.unix_ms(), group };
        audit::note_command(&self.store, &command);

        backend::catch_up_with_cluster(&self.store, self.proposal_deadline).await?;
        if self.store.read(|r| r.group(group).is_none()) {
            return Err(status_of(&Refusal::NoSuchGroup));
        }
        propose(&self.store, command, self.proposal_deadline).await?;
        Ok(())
    }

    /// Lets the members of the group `scope.to` serve these clients of a group.
    pub(super) async fn set_scope(&self, scope: v1::GroupScope) -> Result<(), Status> {
        let group = parse_group(&scope.group)?;
        let clients = self.parse_any_prefix(&scope.clients).await?;
        let to = parse_group(&scope.to)?;
        propose(&self.store, scope_command(self.wall.unix_ms(), group, clients, Some(to)), self.proposal_deadline)
            .await?;
        Ok(())
    }

    /// Lets a group's own members serve these clients again.
    pub(super) async fn remove_scope(&self, scope: v1::GroupScope) -> Result<(), Status> {
        let group = parse_group(&scope.group)?;
        let clients = self.parse_any_prefix(&scope.clients).await?;
        propose(&self.store, scope_command(self.wall.unix_ms(), group, clients, None), self.proposal_deadline).await?;
        Ok(())
    }
}

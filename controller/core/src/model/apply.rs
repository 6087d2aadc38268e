//! The state machine: applies one command and returns its reply.
//!
//! The Raft store calls [`Model::apply_command`] for each committed log entry, on every controller. It dispatches to a
//! method in the file of the command's subject, which returns a reply or a refusal. `at` is the proposer's time in ms
//! since the Unix epoch.
//!
//! A command must give the same result on every controller, also on those of an older release. So new behaviour depends
//! on the cluster's *level*: the format version that all its controllers support.

use super::register::{Blame, check_buckets};
use super::{Change, Command, Config, Level, Model, Refusal, Reply};

impl Model {
    /// Applies the command at log index `index`. Pure, deterministic and idempotent.
    pub fn apply_command(&mut self, index: u64, command: &Command) -> Reply {
        self.state.applied = self.state.applied.max(index);

        let outcome = match command {
            // The cluster as a whole.
            Command::PutConfig { at, config } => self.put_config(*at, config),
            Command::RaiseLevel { level } => self.raise_level(*level),
            Command::Peering { at, change } => self.change_peering(*at, change),

            // Gateways.
            Command::PutGateway { at, gateway } => self.put_gateway(*at, gateway),
            Command::RemoveGateway { at, gateway } => self.remove_gateway(*at, *gateway),
            Command::HandOver { gateway, from, to, .. } => self.hand_over(*gateway, *from, *to),
            Command::DrainGateway { gateway, draining, .. } => self.drain_gateway(*gateway, *draining),
            Command::ClaimSwitch { gateway, node, claim, .. } => self.claim_switch(*gateway, *node, *claim),
            Command::RecordLatencies { at, from, samples } => self.record_latencies(*at, *from, samples),
            Command::RecordCoordinate { from, coordinate, .. } => self.record_coordinate(*from, *coordinate),
            Command::PutGatewayHost { gateway, host, .. } => self.put_gateway_host(*gateway, host),

            // Protocol routers. An excused expiry or move costs the router no penalty for flapping.
            Command::Register { at, registration } => self.register(*at, registration),
            Command::RegisterSigned { at, registration, signed } => self.register_signed(*at, registration, signed),
            Command::Deregister { at, key, sequence } => self.deregister(*at, key, *sequence),
            Command::Expire { at, key, gateway, sequence } => self.expire(*at, key, *gateway, *sequence, Blame::Router),
            Command::ExpireExcused { at, key, gateway, sequence } => {
                self.expire(*at, key, *gateway, *sequence, Blame::Excused)
            }
            Command::Adopt { at, key, gateway, sequence } => self.adopt(*at, key, *gateway, *sequence, Blame::Router),
            Command::AdoptExcused { at, key, gateway, sequence } => {
                self.adopt(*at, key, *gateway, *sequence, Blame::Excused)
            }
            Command::Drain { at, key, draining } => self.drain(*at, key, *draining),
            Command::RecordRouterRtts { gateway, samples, .. } => self.record_router_rtts(*gateway, samples),
            Command::ClearPenalty { key, .. } => self.clear_penalty(key),

            // Certificates and joined machines.
            Command::Certified { at, authority, change } => self.apply_certified(*at, *authority, change),
            Command::Revoke { at, fingerprint, note } => self.revoke(*at, *fingerprint, note),
            Command::Unrevoke { at, fingerprint } => self.unrevoke(*at, fingerprint),
            Command::Machines { at, change } => self.change_machines(*at, change),
            Command::InviteMachine { at, id, invitation, maker } => self.invite_machine(*at, *id, invitation, maker),
            Command::RemoveMachine { at, key } => self.remove_machine(*at, *key),
            Command::WithdrawGroup { key, group, .. } => self.withdraw_group(key, *group),

            // Access LANs, the virtual links of their hosts (metalinks), and the networks behind those (metanets).
            Command::PutMetanet { metanet, .. } => self.put_metanet(metanet),
            Command::RemoveMetanet { metanet, .. } => self.remove_metanet(*metanet),
            Command::PutAccessLink { link, .. } => self.put_access_link(link),
            Command::RemoveAccessLink { link, .. } => self.remove_access_link(link),
            Command::SetUplinkCapacity { gateway, capacity, .. } => self.set_uplink_capacity(*gateway, *capacity),
            Command::ClaimMetalink { at, claim } => self.claim_metalink(*at, claim),
            Command::RenewMetalinks { at, metalinks } => self.renew_metalinks(*at, metalinks),
            Command::AdjustMetalink { at, metalink, rate } => self.adjust_metalink(*at, *metalink, *rate),
            Command::ReleaseMetalink { at, metalink } => self.release_metalink(*at, *metalink),
            Command::EndLeases { at, gateway } => self.end_leases(*at, *gateway),
            Command::GiveMetalinkBack { at, metalink, request, rate, held, why } => {
                self.roll_back_metalink(*at, *metalink, *request, *rate, *held, why)
            }

            // Anycast groups, their addresses and their clients.
            Command::PutGroup { group, .. } => self.put_group(group),
            Command::RemoveGroup { group, .. } => self.remove_group(*group),
            Command::SetLastPort { group, last_port, .. } => self.set_last_port(*group, *last_port),
            Command::DrainMember { group, member, draining, .. } => self.drain_member(*group, *member, *draining),
            Command::SetMemberWeight { group, member, weight, .. } => self.set_member_weight(*group, *member, *weight),
            Command::PutPrefix { at, prefix } => self.put_prefix(*at, prefix),
            Command::RemovePrefix { prefix, .. } => self.remove_prefix(*prefix),
            Command::SetIpv6Prefix { prefix, .. } => self.set_ipv6_prefix(*prefix),
            Command::SetIpv6Address { twin, address, .. } => self.set_ipv6_address(*twin, *address),
            Command::PutScope { group, clients, to, .. } => self.put_scope(*group, *clients, *to),
            Command::RemoveScope { group, clients, .. } => self.remove_scope(*group, *clients),
            Command::SetIpv6Scope { group, clients, to, .. } => self.set_ipv6_scope(*group, *clients, *to),
            Command::SetFilter { service, clients, is_allowed, .. } => self.set_filter(*service, *clients, *is_allowed),

            // Users' tables.
            Command::PutUserEntry { id, entry } => self.put_user_entry(id, entry),
            Command::RemoveUserEntry { id } => self.remove_user_entry(id),
            Command::ConfirmEmptied { gateway, resource, revision } => {
                self.confirm_emptied(*gateway, resource, *revision)
            }
        };
        outcome.unwrap_or_else(Reply::Refused)
    }

    fn raise_level(&mut self, level: Level) -> Result<Reply, Refusal> {
        // From this version on, the state records which metalinks a policy has admitted (`policy.rs`).
        if self.level() < Level::V27 && level >= Level::V27 {
            self.find_automatic_metalinks();
        }
        self.state.level = self.state.level.max(level);
        Ok(Reply::Done)
    }

    /// Records a change in the journal, from which the planner learns what to plan again.
    pub(super) fn record_change(&mut self, change: Change) {
        self.journal.push(self.state.applied, change);
    }

    fn put_config(&mut self, at: u64, config: &Config) -> Result<Reply, Refusal> {
        if self.state.config == *config {
            return Ok(Reply::Done);
        }
        let have = self.state.config.version;
        if have.checked_add(1) != Some(config.version) {
            return Err(Refusal::ConfigVersion { have, got: config.version });
        }

        config.check().map_err(Refusal::BadConfig)?;
        // The configuration sets the number of hash buckets of each protocol, and all must fit the switches.
        check_buckets(self.total_buckets(config))?;
        if let Some(inside) = self.state.gateways.values().find(|gateway| config.dmux_prefix.contains(gateway.unicast))
        {
            return Err(Refusal::BadConfig(format!(
                "the anycast prefix {} holds {}, the unicast address of gateway {}",
                config.dmux_prefix, inside.unicast, inside.id.0
            )));
        }
        self.check_prefixes(config)?;

        self.state.config = config.clone();
        self.record_change(Change::Config);
        // A gateway or router of another operator's cluster may have an address in the new anycast prefix.
        self.recheck_addresses_of_peers(at);
        Ok(Reply::Done)
    }
}

//! Conversion of multicast groups and digest subscriptions from and to P4Runtime (§9.5.1, §9.8), for `io`.
//!
//! They are the parts of a plan that are no table entries. The plan calls them static entities, or *fixtures*.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_p4rt::bytestring;
use dmux_p4rt::client::{Session, SessionError};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::p4::v1::packet_replication_engine_entry::Type;
use dmux_p4rt::p4::v1::replica::PortKind;
use dmux_p4rt::p4::v1::{
    DigestEntry, Entity, MulticastGroupEntry, PacketReplicationEngineEntry, Replica, digest_entry,
};
use dmux_tables::{MulticastGroup, PortId, SuspicionDigest, Value};

use crate::internal::plan::{DIGESTS, DigestRate, FixtureKey, StaticEntity};
use crate::internal::user_tables::USER_MULTICAST_GROUPS;

/// The instance of all replicas, which the program ignores.
const INSTANCE: u32 = 1;

/// Reads the multicast groups of a switch, except those of users, and the digests that controllers enable.
pub(crate) async fn read(
    session: &Session,
    has_suspicions: bool,
) -> Result<BTreeMap<FixtureKey, StaticEntity>, SessionError> {
    let mut fixtures = Vec::new();
    for entity in session.read(vec![group_entity(MulticastGroupEntry::default())]).await? {
        if let Some(Kind::PacketReplicationEngineEntry(entry)) = entity.entity
            && let Some(Type::MulticastGroupEntry(group)) = entry.r#type
            && !USER_MULTICAST_GROUPS.contains(&group.multicast_group_id)
        {
            fixtures.extend(decode_group(&group));
        }
    }

    let mut digest_ids = DIGESTS.to_vec();
    if has_suspicions {
        digest_ids.push(SuspicionDigest::ID);
    }
    for digest_id in digest_ids {
        // One at a time, because BMv2's P4Runtime server (PI) has no wildcard for digests.
        let configured = session.read_digest(digest_id).await?;
        fixtures.extend(configured.map(|config| StaticEntity::Digest(digest_id, decode_rate(config))));
    }
    Ok(fixtures.into_iter().map(|fixture| (fixture.key(), fixture)).collect())
}

/// The entity for an update.
pub(crate) fn encode(fixture: &StaticEntity) -> Entity {
    match fixture {
        StaticEntity::Group(id, ports) => group_entity(MulticastGroupEntry {
            multicast_group_id: id.0.into(),
            replicas: ports.iter().map(|&port| replica(port)).collect(),
            ..Default::default()
        }),
        StaticEntity::Digest(digest_id, rate) => {
            Kind::DigestEntry(DigestEntry { digest_id: *digest_id, config: rate.map(encode_rate) }).into()
        }
    }
}

fn group_entity(entry: MulticastGroupEntry) -> Entity {
    let r#type = Some(Type::MulticastGroupEntry(entry));
    Kind::PacketReplicationEngineEntry(PacketReplicationEngineEntry { r#type }).into()
}

#[expect(deprecated, reason = "switches of P4Runtime 1.3 and before support port numbers only")]
fn replica(port: PortId) -> Replica {
    let port_kind = Some(PortKind::EgressPort(port.get().into()));
    Replica { port_kind, instance: INSTANCE, backup_replicas: Vec::new() }
}

/// `None` for ids above 16 bits: no entry can refer to such a group.
fn decode_group(entry: &MulticastGroupEntry) -> Option<StaticEntity> {
    let id = MulticastGroup(u16::try_from(entry.multicast_group_id).ok()?);
    // A group with a foreign or repeated replica is read as empty, so that it differs from every plan.
    let ports: Option<BTreeSet<_>> = entry.replicas.iter().map(port_of).collect();
    let ports = ports.filter(|ports| ports.len() == entry.replicas.len());
    Some(StaticEntity::Group(id, ports.unwrap_or_default()))
}

/// `None` for a replica that this controller cannot have written.
#[expect(deprecated, reason = "a switch returns the port as it was written")]
fn port_of(replica: &Replica) -> Option<PortId> {
    let number = match replica.port_kind.as_ref()? {
        PortKind::EgressPort(port) => u128::from(*port),
        PortKind::Port(bytes) => bytestring::decode(bytes, PortId::BITS).ok()?,
    };
    if replica.instance != INSTANCE || !replica.backup_replicas.is_empty() {
        return None;
    }
    PortId::from_bits(number)
}

fn encode_rate(rate: DigestRate) -> digest_entry::Config {
    let nanos = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
    digest_entry::Config {
        max_timeout_ns: nanos(rate.wait),
        max_list_size: rate.list.into(),
        ack_timeout_ns: nanos(rate.ack),
    }
}

/// `None` for a configuration without a list size, which this controller never writes. Stratum reports a timeout for
/// every digest of the program, whether it is enabled or not.
fn decode_rate(config: digest_entry::Config) -> Option<DigestRate> {
    let time = |nanos| u64::try_from(nanos).ok().map(Duration::from_nanos);
    Some(DigestRate {
        list: u16::try_from(config.max_list_size).ok().filter(|&list| list > 0)?,
        wait: time(config.max_timeout_ns)?,
        ack: time(config.ack_timeout_ns)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::plan::MAC_LEARNING_DIGESTS;

    fn entry_of(entity: Entity) -> MulticastGroupEntry {
        match entity.entity {
            Some(Kind::PacketReplicationEngineEntry(PacketReplicationEngineEntry {
                r#type: Some(Type::MulticastGroupEntry(entry)),
            })) => entry,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn groups_read_back_as_they_were_written() {
        let ours = StaticEntity::Group(MulticastGroup(7), [PortId::of::<3>(), PortId::of::<300>()].into());
        let entry = entry_of(encode(&ours));
        assert_eq!(decode_group(&entry), Some(ours.clone()));
        let mut as_bytes = entry.clone();
        as_bytes.replicas[1].port_kind = Some(PortKind::Port(vec![1, 44]));
        assert_eq!(decode_group(&as_bytes), Some(ours));
    }

    #[test]
    fn a_multicast_group_of_another_client_differs_from_every_plan() {
        let entry = entry_of(encode(&StaticEntity::Group(MulticastGroup(7), [PortId::of::<3>()].into())));
        let unlike = Some(StaticEntity::Group(MulticastGroup(7), BTreeSet::new()));
        let mut other = entry.clone();
        other.replicas[0].instance = 2;
        assert_eq!(decode_group(&other), unlike);
        let mut twice = entry.clone();
        twice.replicas.push(twice.replicas[0].clone());
        assert_eq!(decode_group(&twice), unlike);
        let mut portless = entry.clone();
        portless.replicas[0].port_kind = None;
        assert_eq!(decode_group(&portless), unlike);
        assert_eq!(decode_group(&MulticastGroupEntry { multicast_group_id: 1 << 16, ..entry }), None);
    }

    #[test]
    fn digest_configurations_round_trip() {
        assert_eq!(decode_rate(encode_rate(MAC_LEARNING_DIGESTS)), Some(MAC_LEARNING_DIGESTS));
        for max_list_size in [-1, 0] {
            assert_eq!(decode_rate(digest_entry::Config { max_list_size, ..encode_rate(MAC_LEARNING_DIGESTS) }), None);
        }
    }
}

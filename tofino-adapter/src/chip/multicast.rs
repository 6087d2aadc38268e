//! Multicast groups.
//!
//! In the driver, a group is a list of *nodes*, and a node has one instance number and a set of ports. So a group gets one
//! node for each instance of its replicas. A node's id has the group's id in its upper half, and the instance in its lower.

use std::collections::{BTreeMap, BTreeSet};

use dmux_p4rt::bytestring;
use dmux_p4rt::p4::v1::{self, replica::PortKind, update::Type};
use dmux_softswitch::server::error::Refused;
use tonic::Code;

use super::Chip;
use crate::bfrt::proto::update::Type as DriverType;
use crate::bfrt::{self, DriverError, Value, proto};

const GROUPS: &str = "$pre.mgid";
const NODES: &str = "$pre.node";
const GROUP_ID: &str = "$MGID";
/// A node's key, and a group's list of nodes.
const NODE_ID: &str = "$MULTICAST_NODE_ID";
const PORT_BITS: u32 = 9;

/// The ports of a group, by instance.
type Replicas = BTreeMap<u16, BTreeSet<u32>>;

impl Chip {
    pub(super) async fn write_group(&self, kind: Type, group: &v1::MulticastGroupEntry) -> Result<(), Refused> {
        let id = group_id(group.multicast_group_id)?;
        if !group.metadata.is_empty() {
            return Err(Refused::unimplemented("this switch stores no metadata with a multicast group"));
        }
        let replicas = if kind == Type::Delete { Replicas::new() } else { replicas_of(group)? };

        let old_nodes = self.nodes_of(id).await?;
        check_existence(kind, old_nodes.is_some(), &format!("multicast group {id}"))?;

        // The order keeps the ports that stay in the group from missing a frame.
        let mut nodes = Vec::new();
        for (&instance, ports) in &replicas {
            nodes.push(self.write_node(id, instance, ports).await?);
        }
        self.driver.write(&[self.group_update(kind, id, &nodes)?]).await?;
        for unused in old_nodes.unwrap_or_default().into_iter().filter(|node| !nodes.contains(node)) {
            self.driver.write(&[bfrt::update(DriverType::Delete, self.node_key(unused)?)]).await?;
        }
        Ok(())
    }

    /// The ids of a group's nodes. `None` if the group does not exist.
    async fn nodes_of(&self, id: u16) -> Result<Option<Vec<u32>>, DriverError> {
        let Some(entry) = self.driver.read(self.group_key(id)?).await? else { return Ok(None) };
        Ok(Some(self.fixed.table(GROUPS)?.row(entry).numbers(NODE_ID)?.to_vec()))
    }

    /// Returns the node's id.
    async fn write_node(&self, group: u16, instance: u16, ports: &BTreeSet<u32>) -> Result<u32, DriverError> {
        let id = u32::from(group) << u16::BITS | u32::from(instance);
        let key = self.node_key(id)?;
        // An interrupted write may have left a node without a group.
        let exists = self.driver.read(key.clone()).await?.is_some();
        let kind = if exists { DriverType::Modify } else { DriverType::Insert };

        let ports: Vec<u32> = ports.iter().copied().collect();
        let data = [
            ("$MULTICAST_RID", Value::Number(instance.into())),
            ("$MULTICAST_LAG_ID", Value::Numbers(&[])),
            ("$DEV_PORT", Value::Numbers(&ports)),
        ];
        self.driver.write(&[bfrt::update(kind, self.fixed.table(NODES)?.with_data(key, None, &data)?)]).await?;
        Ok(id)
    }

    fn group_update(&self, kind: Type, id: u16, nodes: &[u32]) -> Result<proto::Update, DriverError> {
        let key = self.group_key(id)?;
        let kind = match kind {
            Type::Delete => return Ok(bfrt::update(DriverType::Delete, key)),
            Type::Insert => DriverType::Insert,
            Type::Modify | Type::Unspecified => DriverType::Modify,
        };
        // The driver demands an exclusion id for each node, also an unused one.
        let unused = vec![false; nodes.len()];
        let exclusion_ids = vec![0; nodes.len()];
        let data = [
            (NODE_ID, Value::Numbers(nodes)),
            ("$MULTICAST_NODE_L1_XID_VALID", Value::Flags(&unused)),
            ("$MULTICAST_NODE_L1_XID", Value::Numbers(&exclusion_ids)),
        ];
        Ok(bfrt::update(kind, self.fixed.table(GROUPS)?.with_data(key, None, &data)?))
    }

    /// Reads one group, or all with the id 0.
    pub(super) async fn read_groups(&self, wanted: u32) -> Result<Vec<v1::MulticastGroupEntry>, DriverError> {
        let nodes = self.fixed.table(NODES)?;
        let mut replicas_by_node = BTreeMap::new();
        for entry in self.driver.read_all(nodes.all()).await? {
            let node = nodes.row(entry);
            let instance = node.number("$MULTICAST_RID")?;
            let replicas: Vec<_> = node.numbers("$DEV_PORT")?.iter().map(|&port| replica(port, instance)).collect();
            replicas_by_node.insert(node.key(NODE_ID)?, replicas);
        }

        let groups = self.fixed.table(GROUPS)?;
        let mut found = Vec::new();
        for entry in self.driver.read_all(groups.all()).await? {
            let group = groups.row(entry);
            let multicast_group_id = group.key(GROUP_ID)?;
            if wanted == 0 || wanted == multicast_group_id {
                let own_nodes = group.numbers(NODE_ID)?.iter().filter_map(|node| replicas_by_node.get(node));
                let replicas = own_nodes.flatten().cloned().collect();
                found.push(v1::MulticastGroupEntry { multicast_group_id, replicas, ..Default::default() });
            }
        }
        Ok(found)
    }

    fn group_key(&self, id: u16) -> Result<proto::TableEntry, DriverError> {
        self.fixed.table(GROUPS)?.keyed(&[(GROUP_ID, Value::Number(id.into()))])
    }

    fn node_key(&self, id: u32) -> Result<proto::TableEntry, DriverError> {
        self.fixed.table(NODES)?.keyed(&[(NODE_ID, Value::Number(id))])
    }
}

fn group_id(id: u32) -> Result<u16, Refused> {
    match u16::try_from(id) {
        Ok(id) if id != 0 => Ok(id),
        _ => Err(Refused::invalid(format!("the id of a multicast group is 1 to {}, not {id}", u16::MAX))),
    }
}

fn replicas_of(group: &v1::MulticastGroupEntry) -> Result<Replicas, Refused> {
    let mut replicas = Replicas::new();
    for replica in &group.replicas {
        let Ok(instance) = u16::try_from(replica.instance) else {
            return Err(Refused::invalid(format!("the instance of a replica is at most {}", u16::MAX)));
        };
        let port = port_of(replica)?;
        if !replicas.entry(instance).or_default().insert(port) {
            return Err(Refused::invalid(format!(
                "the group has the replica for port {port}, instance {instance} twice"
            )));
        }
    }
    Ok(replicas)
}

/// An insertion needs an object that does not exist, and other updates one that does.
pub(super) fn check_existence(kind: Type, exists: bool, object: &str) -> Result<(), Refused> {
    if kind == Type::Insert && exists {
        return Err(Refused::new(Code::AlreadyExists, format!("{object} exists already: modify it")));
    }
    if kind != Type::Insert && !exists {
        return Err(Refused::new(Code::NotFound, format!("there is no {object}")));
    }
    Ok(())
}

#[expect(deprecated, reason = "dmux's controller gives ports as numbers, as BMv2 needs")]
pub(super) fn port_of(replica: &v1::Replica) -> Result<u32, Refused> {
    if !replica.backup_replicas.is_empty() {
        return Err(Refused::unimplemented("this switch has no backup replicas"));
    }
    let number = match &replica.port_kind {
        Some(PortKind::EgressPort(port)) => Some(u128::from(*port)),
        Some(PortKind::Port(bytes)) => bytestring::decode(bytes, PORT_BITS).ok(),
        None => None,
    };
    let port = number.filter(|number| *number < 1 << PORT_BITS).and_then(|number| number.try_into().ok());
    port.ok_or_else(|| Refused::invalid(format!("a replica needs a port of {PORT_BITS} bits")))
}

#[expect(deprecated, reason = "dmux's controller gives ports as numbers, as BMv2 needs")]
pub(super) fn replica(port: u32, instance: u32) -> v1::Replica {
    v1::Replica { port_kind: Some(PortKind::EgressPort(port)), instance, backup_replicas: Vec::new() }
}

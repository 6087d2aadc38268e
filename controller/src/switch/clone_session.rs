//! The Tofino program's port to the controller, which depends on the chip's number of pipes. Ingress has it as a default
//! action. Programs of earlier releases also punt in egress, by a clone session (P4Runtime §9.5.2).

use dmux_p4rt::client::{Session, insert, modify};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::p4::v1::packet_replication_engine_entry::Type;
use dmux_p4rt::p4::v1::replica::PortKind;
use dmux_p4rt::p4::v1::table_action::Type as ActionType;
use dmux_p4rt::p4::v1::{
    self, CloneSessionEntry, Entity, PacketReplicationEngineEntry, Replica, TableAction, TableEntry,
};
use dmux_p4rt::{P4Info, bytestring};

/// `CPU_SESSION` of those programs.
const SESSION: u32 = 1;
/// The table without a key whose default action has the port as its parameter.
const TABLE: &str = "cpu_port";

/// Sets both to `port`, if the switch has another one.
///
/// # Errors
/// The switch's reason for refusing it.
pub(super) async fn set_up(session: &Session, p4info: &P4Info, port: u16) -> Result<(), String> {
    let sessions = session.read(vec![clone_session(CloneSessionEntry::default())]).await.map_err(|e| e.to_string())?;
    let held = sessions.into_iter().find_map(|entity| match entity.entity {
        Some(Kind::PacketReplicationEngineEntry(PacketReplicationEngineEntry {
            r#type: Some(Type::CloneSessionEntry(held)),
        })) if held.session_id == SESSION => Some(held),
        _ => None,
    });
    let wanted = to_cpu(port);
    let mut updates: Vec<_> = default_action(p4info, port).map(modify).into_iter().collect();
    match held {
        Some(held) if held == wanted => {}
        Some(_) => updates.push(modify(clone_session(wanted))),
        None => updates.push(insert(clone_session(wanted))),
    }
    let results = session.write(updates).await.map_err(|e| e.to_string())?;
    results.into_iter().find_map(Result::err).map_or(Ok(()), |refused| Err(refused.to_string()))
}

#[expect(deprecated, reason = "Stratum supports port numbers only")]
fn to_cpu(port: u16) -> CloneSessionEntry {
    let port_kind = Some(PortKind::EgressPort(port.into()));
    // Whole packets and instance 0, because Stratum accepts nothing else.
    let replicas = vec![Replica { port_kind, instance: 0, backup_replicas: Vec::new() }];
    CloneSessionEntry { session_id: SESSION, replicas, class_of_service: 0, packet_length_bytes: 0 }
}

fn clone_session(entry: CloneSessionEntry) -> Entity {
    let r#type = Some(Type::CloneSessionEntry(entry));
    Kind::PacketReplicationEngineEntry(PacketReplicationEngineEntry { r#type }).into()
}

/// The default action of [`TABLE`]. `None` for a program of an earlier release, where the port is a constant.
fn default_action(p4info: &P4Info, port: u16) -> Option<TableEntry> {
    let table = p4info.table_named(TABLE)?;
    let action_id = table.actions.first()?.id;
    let param_id = p4info.action(action_id)?.params.first()?.id;
    let params = vec![v1::action::Param { param_id, value: bytestring::encode(port.into()) }];
    let action = TableAction { r#type: Some(ActionType::Action(v1::Action { action_id, params })) };
    Some(TableEntry { table_id: table.id, action: Some(action), is_default_action: true, ..Default::default() })
}

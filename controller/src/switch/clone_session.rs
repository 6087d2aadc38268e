//! Tells the Tofino program the number of its CPU port, by which it sends (*punts*) packets to the controller. The
//! number depends on the chip's number of pipes, so it is not compiled in. `session` sets it each time before it reads
//! the switch's entries.
//!
//! Ingress has the port as the parameter of a table's default action. Programs of earlier releases also punt in egress,
//! by a clone session (P4Runtime §9.5.2).

use dmux_p4rt::client::{Session, SessionError, insert, modify};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::p4::v1::packet_replication_engine_entry::Type;
use dmux_p4rt::p4::v1::replica::PortKind;
use dmux_p4rt::p4::v1::table_action::Type as ActionType;
use dmux_p4rt::p4::v1::{
    self, CloneSessionEntry, Entity, PacketReplicationEngineEntry, Replica, TableAction, TableEntry,
};
use dmux_p4rt::{P4Info, bytestring};
use tonic::Status;

/// The id of the clone session: `CPU_SESSION` of those programs.
const CLONE_SESSION_ID: u32 = 1;
/// The table without a key whose default action has the port as its parameter.
const CPU_PORT_TABLE: &str = "cpu_port";

/// Sets the default action and the clone session to `port`.
pub(super) async fn set_up(session: &Session, p4info: &P4Info, port: u16) -> Result<(), SessionError> {
    let held = read_clone_session(session).await?;
    let wanted = to_cpu(port);

    let mut updates = Vec::new();
    if let Some(entry) = default_action(p4info, port) {
        updates.push(modify(entry));
    }
    match held {
        Some(held) if held == wanted => {}
        Some(_) => updates.push(modify(clone_session(wanted))),
        None => updates.push(insert(clone_session(wanted))),
    }

    for result in session.write(updates).await.map_err(|error| error.source)? {
        if let Err(error) = result {
            let status = Box::new(Status::new(error.code, error.message));
            return Err(SessionError::Refused { call: "Write", status });
        }
    }
    Ok(())
}

/// The switch's clone session with the id [`CLONE_SESSION_ID`], if it has one.
async fn read_clone_session(session: &Session) -> Result<Option<CloneSessionEntry>, SessionError> {
    let all_sessions = clone_session(CloneSessionEntry::default());
    for entity in session.read(vec![all_sessions]).await? {
        if let Some(Kind::PacketReplicationEngineEntry(entry)) = entity.entity
            && let Some(Type::CloneSessionEntry(held)) = entry.r#type
            && held.session_id == CLONE_SESSION_ID
        {
            return Ok(Some(held));
        }
    }
    Ok(None)
}

/// The clone session that sends one copy to the controller's port.
#[expect(deprecated, reason = "Stratum supports port numbers only")]
fn to_cpu(port: u16) -> CloneSessionEntry {
    let port_kind = Some(PortKind::EgressPort(port.into()));
    // Whole packets and instance 0, because Stratum accepts nothing else.
    let replicas = vec![Replica { port_kind, instance: 0, backup_replicas: Vec::new() }];
    CloneSessionEntry { session_id: CLONE_SESSION_ID, replicas, class_of_service: 0, packet_length_bytes: 0 }
}

fn clone_session(entry: CloneSessionEntry) -> Entity {
    let r#type = Some(Type::CloneSessionEntry(entry));
    Kind::PacketReplicationEngineEntry(PacketReplicationEngineEntry { r#type }).into()
}

/// The default action of [`CPU_PORT_TABLE`]. `None` for a program of an earlier release, where the port is a constant.
fn default_action(p4info: &P4Info, port: u16) -> Option<TableEntry> {
    let table = p4info.table_named(CPU_PORT_TABLE)?;
    let action_id = table.actions.first()?.id;
    let param_id = p4info.action(action_id)?.params.first()?.id;
    let params = vec![v1::action::Param { param_id, value: bytestring::encode(port.into()) }];
    let action = TableAction { r#type: Some(ActionType::Action(v1::Action { action_id, params })) };
    Some(TableEntry { table_id: table.id, action: Some(action), is_default_action: true, ..Default::default() })
}

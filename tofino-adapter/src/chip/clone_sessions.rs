//! Clone sessions, which the driver calls mirror sessions. The adapter supports those that copy whole frames to one port.

use dmux_p4rt::p4::v1::{self, update::Type};
use dmux_softswitch::server::error::Refused;

use super::Chip;
use super::multicast::{check_existence, port_of, replica};
use crate::bfrt::proto::update::Type as DriverType;
use crate::bfrt::{self, DriverError, Value};

const SESSIONS: &str = "$mirror.cfg";
const SESSION_ID: &str = "$sid";
const PORT: &str = "$ucast_egress_port";
/// The ids above are for sessions that coalesce frames.
const MAX_SESSION_ID: u32 = 1015;

impl Chip {
    pub(super) async fn write_clone_session(&self, kind: Type, session: &v1::CloneSessionEntry) -> Result<(), Refused> {
        let id = session.session_id;
        if !(1..=MAX_SESSION_ID).contains(&id) {
            return Err(Refused::invalid(format!("the id of a clone session is 1 to {MAX_SESSION_ID}, not {id}")));
        }
        // The driver answers both mistakes with INVALID_ARGUMENT.
        let exists = !self.read_clone_sessions(id).await?.is_empty();
        check_existence(kind, exists, &format!("clone session {id}"))?;

        let table = self.fixed.table(SESSIONS)?;
        let key = table.keyed(&[(SESSION_ID, Value::Number(id))])?;
        if kind == Type::Delete {
            return Ok(self.driver.write(&[bfrt::update(DriverType::Delete, key)]).await?);
        }

        let data = [
            ("$session_enable", Value::Flag(true)),
            ("$direction", Value::Text("BOTH")),
            (PORT, Value::Number(only_port(session)?)),
            ("$ucast_egress_port_valid", Value::Flag(true)),
        ];
        let kind = if exists { DriverType::Modify } else { DriverType::Insert };
        Ok(self.driver.write(&[bfrt::update(kind, table.with_data(key, Some("$normal"), &data)?)]).await?)
    }

    /// Reads one session, or all with the id 0.
    pub(super) async fn read_clone_sessions(&self, wanted: u32) -> Result<Vec<v1::CloneSessionEntry>, DriverError> {
        let table = self.fixed.table(SESSIONS)?;
        let mut found = Vec::new();
        for entry in self.driver.read_all(table.all()).await? {
            let session = table.row(entry);
            let session_id = session.key(SESSION_ID)?;
            if wanted == 0 || wanted == session_id {
                let replicas = vec![replica(session.number(PORT)?, 0)];
                found.push(v1::CloneSessionEntry { session_id, replicas, ..Default::default() });
            }
        }
        Ok(found)
    }
}

fn only_port(session: &v1::CloneSessionEntry) -> Result<u32, Refused> {
    let copies_whole_frames = session.class_of_service == 0 && session.packet_length_bytes == 0;
    match &session.replicas[..] {
        [replica] if replica.instance == 0 && copies_whole_frames => port_of(replica),
        _ => Err(Refused::unimplemented(
            "on this switch a clone session has one replica of instance 0, and neither a class of service nor a length",
        )),
    }
}

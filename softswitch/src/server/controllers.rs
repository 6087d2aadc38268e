//! The controllers of one device: their streams, and which of them may write. The embedded switch and the adapter for
//! Tofino share this module.
//!
//! ```text
//!  StreamChannel ──▶ Controllers ──▶ Arbitration (state machine)
//!                        ├─▶ StreamHandler: the primaries' packet-outs and acknowledgements
//!                        └─▶ primaries: the streams for packet-ins and notifications
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::stream_message_request::Update as RequestUpdate;
use dmux_p4rt::p4::v1::stream_message_response::Update as ResponseUpdate;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{RwLock, watch};
use tonic::{Code, Status, Streaming};

use super::arbitration::{Arbitration, ArbitrationError, Denied, ElectionId, Notice, Request, Standing, StreamId};
use crate::entities::error::Refused;
use crate::entities::role::{self, Access};
use crate::shared::stream::{Primaries, PrimaryStream, StreamReceiver, StreamSender, channel};

/// Maximum open streams, with or without arbitration.
pub const MAX_STREAMS: usize = 128;

/// The version of the specification that Capabilities reports.
const API_VERSION: &str = "1.4.0";

/// The device's part of a stream. It gets only the messages of primaries.
pub trait StreamHandler: Send + Sync + 'static {
    /// Sends a packet through the CPU port.
    fn packet_out(&self, packet: &v1::PacketOut) -> Result<(), Refused>;
    /// Handles the acknowledgement of a digest list.
    fn acknowledge(&self, ack: &v1::DigestListAck) -> Result<(), Refused>;
}

/// The streams and the arbitration of one device.
pub struct Controllers {
    pub(crate) device_id: u64,
    /// Locked exclusively by requests that change state and by changes of the primary, and shared by reads (§13.4).
    /// Packets do not use it.
    pub gate: Arc<RwLock<()>>,
    primaries: Arc<Primaries>,
    streams: Mutex<Streams>,
}

struct Streams {
    arbitration: Arbitration,
    open: HashMap<StreamId, OpenStream>,
    next: u64,
    /// Whether the server is shutting down, so that no stream may be opened.
    closing: bool,
}

struct OpenStream {
    sender: StreamSender,
    /// The role's number, for clients of P4Runtime 1.0; 0 for clients that use names.
    role_id: u64,
    /// Dropped with the entry, which ends the stream's task.
    _alive: watch::Sender<()>,
}

impl Streams {
    fn sender(&self, id: StreamId) -> Option<&StreamSender> {
        self.open.get(&id).map(|stream| &stream.sender)
    }

    /// The role in messages to a stream: its name or number as used by the controller, with the last primary's
    /// configuration (§5.4).
    #[expect(deprecated, reason = "a client of P4Runtime 1.0 names its role by number")]
    fn role_message(&self, id: StreamId) -> Option<v1::Role> {
        let (name, config) = self.arbitration.role_of(id)?;
        if name.is_empty() {
            return None;
        }
        let number = self.open.get(&id).map_or(0, |stream| stream.role_id);
        let named_by_number = number != 0 && name == number.to_string();
        Some(v1::Role {
            id: if named_by_number { number } else { 0 },
            name: if named_by_number { String::new() } else { name.to_owned() },
            config: config.map(|config| config.to_any()),
        })
    }
}

fn election_id(id: Option<v1::Uint128>) -> Option<ElectionId> {
    id.map(|id| u128::from(id.high) << 64 | u128::from(id.low))
}

fn wire_id(id: ElectionId) -> v1::Uint128 {
    // The two halves of a 128-bit number.
    v1::Uint128 { high: (id >> 64) as u64, low: id as u64 }
}

impl Controllers {
    /// A device without controllers. It keeps `primaries` up to date.
    pub fn new(device_id: u64, primaries: Arc<Primaries>) -> Self {
        let streams =
            Streams { arbitration: Arbitration::new(device_id), open: HashMap::new(), next: 0, closing: false };
        Self { device_id, gate: Arc::default(), primaries, streams: Mutex::new(streams) }
    }

    fn streams(&self) -> MutexGuard<'_, Streams> {
        // No code under the lock can panic in the middle of a change.
        self.streams.lock()
    }

    /// Checks that a Write is the primary's, in the order of §12. Returns the caller's access rights. The caller must
    /// hold the gate.
    pub fn authorize_write(&self, request: &v1::WriteRequest) -> Result<Access, Status> {
        #[expect(deprecated, reason = "a client of P4Runtime 1.0 names its role by number")]
        let role = role_name(request.role.clone(), request.role_id);
        self.authorize(request.device_id, &role, request.election_id)
    }

    /// Checks that a SetForwardingPipelineConfig is from a primary that may send it. The caller must hold the gate.
    pub fn authorize_load(&self, request: &v1::SetForwardingPipelineConfigRequest) -> Result<(), Status> {
        #[expect(deprecated, reason = "a client of P4Runtime 1.0 names its role by number")]
        let role = role_name(request.role.clone(), request.role_id);
        let access = self.authorize(request.device_id, &role, request.election_id)?;
        if !access.may_set_pipeline() {
            return Err(Status::permission_denied("this role's configuration does not permit it to set a pipeline"));
        }
        Ok(())
    }

    fn authorize(&self, device_id: u64, role: &str, id: Option<v1::Uint128>) -> Result<Access, Status> {
        self.check_device(device_id)?;
        self.streams().arbitration.authorize(role, election_id(id)).map_err(denied_status)
    }

    /// The answer to Capabilities.
    pub fn capabilities(&self, request: &v1::CapabilitiesRequest) -> Result<v1::CapabilitiesResponse, Status> {
        // 0 requests the capabilities common to all devices (§17).
        if request.device_id != 0 {
            self.check_device(request.device_id)?;
        }
        Ok(v1::CapabilitiesResponse { p4runtime_api_version: API_VERSION.to_owned(), ..Default::default() })
    }

    /// The filter for a read with this role; no filter without a role.
    pub fn read_filter(&self, role: &str) -> Result<Access, Status> {
        if role.is_empty() {
            return Ok(Access::default());
        }
        self.streams().arbitration.access_of_role(role).map_err(denied_status)
    }

    /// NOT_FOUND for the id of another device.
    pub fn check_device(&self, device_id: u64) -> Result<(), Status> {
        if device_id == self.device_id {
            return Ok(());
        }
        let unknown = ArbitrationError::UnknownDevice { asked: device_id, here: self.device_id };
        Err(Status::not_found(unknown.to_string()))
    }

    /// Numbers of open streams, and of streams since the start.
    pub(crate) fn stream_counts(&self) -> (usize, u64) {
        let streams = self.streams();
        (streams.open.len(), streams.next)
    }

    /// Starts the task of a new StreamChannel. Returns the messages to the controller.
    pub fn accept_stream(
        self: &Arc<Self>,
        handler: Arc<dyn StreamHandler>,
        requests: Streaming<v1::StreamMessageRequest>,
    ) -> Result<StreamReceiver, Status> {
        let (id, receiver, ended) = self.open_stream()?;
        tokio::spawn(Arc::clone(self).run_stream(handler, id, ended, requests));
        Ok(receiver)
    }

    /// Handles the controller's messages until either side closes the stream.
    async fn run_stream(
        self: Arc<Self>,
        handler: Arc<dyn StreamHandler>,
        id: StreamId,
        mut ended: watch::Receiver<()>,
        mut requests: Streaming<v1::StreamMessageRequest>,
    ) {
        loop {
            let message = tokio::select! {
                message = requests.message() => message,
                _ = ended.changed() => break,
            };
            match message {
                Ok(Some(request)) => {
                    if let Err(status) = self.handle(&*handler, id, request).await {
                        self.end_stream(id, status);
                        break;
                    }
                }
                // The controller has closed its side, or the connection has failed. Both count as a disconnect (§5).
                Ok(None) | Err(_) => break,
            }
        }
        self.close_stream(id).await;
    }

    /// Registers a stream. Returns its id, its outgoing messages, and a receiver that fails when the stream must end.
    pub(crate) fn open_stream(&self) -> Result<(StreamId, StreamReceiver, watch::Receiver<()>), Status> {
        let mut streams = self.streams();
        if streams.closing {
            return Err(Status::unavailable("the switch is shutting down"));
        }
        if streams.open.len() >= MAX_STREAMS {
            return Err(Status::resource_exhausted(format!("{MAX_STREAMS} streams are open already: close one first")));
        }
        let id = StreamId(streams.next);
        streams.next += 1;
        let (sender, receiver) = channel();
        let (alive, ended) = watch::channel(());
        streams.open.insert(id, OpenStream { sender, role_id: 0, _alive: alive });
        Ok((id, receiver, ended))
    }

    fn end_stream(&self, id: StreamId, status: Status) {
        if let Some(sender) = self.streams().sender(id) {
            sender.end(status);
        }
    }

    /// Removes a stream. If it was the primary's, the role's other controllers are notified.
    async fn close_stream(&self, id: StreamId) {
        // Waits until a running Write of the primary is complete (§5.3).
        let _gate = self.gate.write().await;
        let mut streams = self.streams();
        streams.open.remove(&id);
        let notices = streams.arbitration.disconnected(id);
        self.send_notices(&mut streams, &notices);
    }

    /// Ends all open streams with this status. Controllers then connect again, and read the device anew.
    pub fn end_all(&self, status: &Status) {
        let mut streams = self.streams();
        for stream in streams.open.values() {
            stream.sender.end(status.clone());
        }
        streams.open.clear();
        self.primaries.store(Arc::default());
    }

    /// Ends all streams, and prevents new ones.
    pub(crate) fn close_all(&self) {
        self.streams().closing = true;
        self.end_all(&Status::unavailable("the switch is shutting down"));
    }

    /// Handles one message of a stream. After an error, the stream must be closed.
    pub(crate) async fn handle(
        &self,
        handler: &dyn StreamHandler,
        id: StreamId,
        request: v1::StreamMessageRequest,
    ) -> Result<(), Status> {
        let refused = match request.update {
            Some(RequestUpdate::Arbitration(update)) => return self.arbitrate(id, update).await,
            Some(RequestUpdate::Packet(packet)) => match self.packet_out(handler, id, &packet) {
                Ok(()) => return Ok(()),
                Err(refused) => {
                    // The payload is omitted, because the metadata identifies the packet and is the only part that can
                    // be invalid.
                    let packet = v1::PacketOut { metadata: packet.metadata, ..v1::PacketOut::default() };
                    let details = v1::PacketOutError { packet_out: Some(packet) };
                    (refused, v1::stream_error::Details::PacketOut(details))
                }
            },
            Some(RequestUpdate::DigestAck(ack)) => match self.acknowledge(handler, id, &ack) {
                Ok(()) => return Ok(()),
                Err(refused) => {
                    let details = v1::DigestListAckError { digest_list_ack: Some(ack) };
                    (refused, v1::stream_error::Details::DigestListAck(details))
                }
            },
            Some(RequestUpdate::Other(_)) | None => {
                let refused = Refused::unimplemented("this kind of stream message is not supported");
                (refused, v1::stream_error::Details::Other(v1::StreamOtherError::default()))
            }
        };
        let (refused, details) = refused;
        let error = v1::StreamError {
            canonical_code: refused.code as i32,
            message: refused.message,
            details: Some(details),
            ..v1::StreamError::default()
        };
        if let Some(sender) = self.streams().sender(id) {
            // The specification allows error reports to be lost (§16.6).
            sender.try_send(ResponseUpdate::Error(error));
        }
        Ok(())
    }

    async fn arbitrate(&self, id: StreamId, update: v1::MasterArbitrationUpdate) -> Result<(), Status> {
        let asked = update.role.unwrap_or_default();
        #[expect(deprecated, reason = "a client of P4Runtime 1.0 names its role by number")]
        let (role, role_id) = (role_name(asked.name, asked.id), asked.id);
        let request = Request {
            device_id: update.device_id,
            role,
            config: asked.config.as_ref().map(role::parse),
            election_id: election_id(update.election_id),
        };
        // Waits until running writes of the old primary are complete, before the new one is notified.
        let _gate = self.gate.write().await;
        let mut streams = self.streams();
        let notices = streams.arbitration.update(id, &request).map_err(arbitration_status)?;
        if let Some(stream) = streams.open.get_mut(&id) {
            stream.role_id = role_id;
        }
        self.send_notices(&mut streams, &notices);
        Ok(())
    }

    /// Sends arbitration messages, and updates the streams that receive packet-ins. A controller that does not read its
    /// stream is disconnected.
    fn send_notices(&self, streams: &mut Streams, notices: &[Notice]) {
        for notice in notices {
            let Some(sender) = streams.sender(notice.stream) else { continue };
            if !sender.send_notice(ResponseUpdate::Arbitration(self.arbitration_message(streams, notice))) {
                tracing::warn!(stream = notice.stream.0, "a controller does not read its stream and is disconnected");
                streams.open.remove(&notice.stream);
            }
        }
        let listener = |(id, access)| Some(PrimaryStream { sender: streams.sender(id)?.clone(), access });
        let listeners: Vec<_> = streams.arbitration.primaries().filter_map(listener).collect();
        self.primaries.store(Arc::new(listeners));
    }

    /// The advisory message of §5.4.
    fn arbitration_message(&self, streams: &Streams, notice: &Notice) -> v1::MasterArbitrationUpdate {
        let (code, message) = match notice.standing {
            Standing::Primary => (Code::Ok, "you are the primary"),
            Standing::Backup => (Code::AlreadyExists, "you are a backup: another controller is the primary"),
            Standing::NoPrimary => (Code::NotFound, "you are a backup: there is no primary"),
        };
        v1::MasterArbitrationUpdate {
            device_id: self.device_id,
            role: streams.role_message(notice.stream),
            election_id: notice.highest.map(wire_id),
            status: Some(tonic_types::pb::Status {
                code: code as i32,
                message: message.to_owned(),
                details: Vec::new(),
            }),
        }
    }

    fn acknowledge(&self, handler: &dyn StreamHandler, id: StreamId, ack: &v1::DigestListAck) -> Result<(), Refused> {
        if !self.streams().arbitration.access(id).is_some_and(|access| access.covers(ack.digest_id)) {
            return Err(Refused::new(
                Code::PermissionDenied,
                "only the primary of a role that includes the digest may acknowledge it",
            ));
        }
        handler.acknowledge(ack)
    }

    fn packet_out(&self, handler: &dyn StreamHandler, id: StreamId, packet: &v1::PacketOut) -> Result<(), Refused> {
        if self.streams().arbitration.access(id).is_none() {
            return Err(Refused::new(Code::PermissionDenied, "only the primary of a role may send packets"));
        }
        handler.packet_out(packet)
    }
}

/// A role's name. Clients of P4Runtime 1.0 use a number instead.
fn role_name(name: String, id: u64) -> String {
    if name.is_empty() && id != 0 { id.to_string() } else { name }
}

fn arbitration_status(error: ArbitrationError) -> Status {
    let code = match error {
        ArbitrationError::UnknownDevice { .. } => Code::NotFound,
        ArbitrationError::DeviceChanged { .. } | ArbitrationError::RoleChanged { .. } => Code::FailedPrecondition,
        ArbitrationError::RoleName | ArbitrationError::RoleConfig(_) | ArbitrationError::DuplicateElectionId(_) => {
            Code::InvalidArgument
        }
        ArbitrationError::TooManyControllers | ArbitrationError::TooManyRoles => Code::ResourceExhausted,
    };
    Status::new(code, error.to_string())
}

fn denied_status(denied: Denied) -> Status {
    let code = match denied {
        Denied::UnknownRole(_) => Code::NotFound,
        Denied::NoElectionId | Denied::NotPrimary(_) => Code::PermissionDenied,
    };
    Status::new(code, denied.to_string())
}

//! The client of the driver.
//!
//! The driver gives each client one session, which must not have two calls at once. A [`Driver`] is two clients: one for
//! all work, and one for polls. So a long read does not hide a link's failure, and is not taken for a hanging driver.

use std::error::Error;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};

use super::proto::bf_runtime_client::BfRuntimeClient;
use super::proto::set_forwarding_pipeline_config_request::Action;
use super::proto::{stream_message_request, stream_message_response};
use super::{ALL_PIPES, DEVICE, DriverError, entity, pipe, proto};

/// Timeout of a connection and of a poll. A driver that misses it hangs.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of other calls. Intel's model of the chip takes half a minute to refresh the counters of a large table.
const CALL_TIMEOUT: Duration = Duration::from_mins(2);
/// Maximum updates or keys of one call. The errors of a Write must fit into one HTTP/2 header.
const MAX_BATCH: usize = 1024;
const MAX_HEADER_BYTES: u32 = 1 << 20;
/// The driver answers each call with one message, which may hold a whole table or a program.
const MAX_MESSAGE_BYTES: usize = 256 << 20;

/// A connection to the driver.
#[derive(Debug)]
pub struct Driver {
    address: SocketAddr,
    client: BfRuntimeClient<Channel>,
    work: Session,
    polls: Session,
    /// The name of the loaded program, which every read and write must give.
    p4_name: Mutex<String>,
    is_bound: AtomicBool,
    /// The error of all calls, once the connection is given up.
    failure: watch::Sender<Option<DriverError>>,
}

#[derive(Debug)]
struct Session {
    client_id: u32,
    timeout: Duration,
    /// Held during a call.
    turn: tokio::sync::Mutex<()>,
}

/// The streams of a [`Driver`]. Its sessions end when they are dropped.
#[derive(Debug)]
pub struct Notifications {
    address: SocketAddr,
    work: Subscription,
    _polls: Subscription,
}

#[derive(Debug)]
struct Subscription {
    responses: Streaming<proto::StreamMessageResponse>,
    /// The driver ends the session when the requests end, and only then.
    _requests: mpsc::UnboundedSender<proto::StreamMessageRequest>,
}

impl Driver {
    /// Connects as the clients `client_id` and `client_id + 1`. The driver refuses ids that are in use.
    pub async fn connect(address: SocketAddr, client_id: u32) -> Result<(Self, Notifications), DriverError> {
        let unreachable = |error: tonic::transport::Error| unreachable(address, &error);
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(unreachable)?;
        let endpoint = endpoint.connect_timeout(POLL_TIMEOUT).http2_max_header_list_size(MAX_HEADER_BYTES);
        let channel = endpoint.connect().await.map_err(unreachable)?;

        let driver = Self {
            address,
            client: BfRuntimeClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES),
            work: Session::new(client_id, CALL_TIMEOUT),
            polls: Session::new(client_id + 1, POLL_TIMEOUT),
            p4_name: Mutex::default(),
            is_bound: AtomicBool::new(false),
            failure: watch::Sender::new(None),
        };
        let work = driver.subscribe(driver.work.client_id).await?;
        let polls = driver.subscribe(driver.polls.client_id).await?;
        Ok((driver, Notifications { address, work, _polls: polls }))
    }

    async fn subscribe(&self, client_id: u32) -> Result<Subscription, DriverError> {
        let notifications = Some(proto::subscribe::Notifications { enable_learn_notifications: true });
        let update = stream_message_request::Update::Subscribe(proto::Subscribe { device_id: DEVICE, notifications });
        let request = proto::StreamMessageRequest { client_id, update: Some(update) };
        let (sender, later_requests) = mpsc::unbounded_channel();
        let requests = tokio_stream::once(request).chain(UnboundedReceiverStream::new(later_requests));

        let subscribed = async {
            let mut responses = self.client.clone().stream_channel(requests).await?.into_inner();
            responses.message().await?;
            Ok(Subscription { responses, _requests: sender })
        };
        match self.call(&self.polls, subscribed).await {
            Err(DriverError::Refused { code: Code::InvalidArgument, message }) => Err(DriverError::InUse(message)),
            result => result,
        }
    }

    /// Gives the connection up: running and later calls fail with this error.
    pub fn abandon(&self, error: DriverError) {
        self.failure.send_replace(Some(error));
    }

    /// The loaded programs and the schema of the fixed tables. It must be called before reads and writes, and after a
    /// load.
    pub async fn configuration(&self) -> Result<proto::GetForwardingPipelineConfigResponse, DriverError> {
        let request = proto::GetForwardingPipelineConfigRequest { device_id: DEVICE, client_id: self.work.client_id };
        let response = self.call(&self.work, self.client.clone().get_forwarding_pipeline_config(request)).await?;
        let response = response.into_inner();
        if let Some(program) = response.config.first() {
            self.p4_name.lock().clone_from(&program.p4_name);
        }
        Ok(response)
    }

    /// Becomes the owner of the loaded program, who receives its digests. That lasts through loads under the same name, so
    /// further calls do nothing.
    pub async fn bind(&self) -> Result<(), DriverError> {
        if self.is_bound.load(Ordering::Relaxed) {
            return Ok(());
        }
        let program = proto::ForwardingPipelineConfig { p4_name: self.p4_name(), ..Default::default() };
        match self.set_configuration(Action::Bind, String::new(), program).await {
            Err(DriverError::Refused { code: Code::AlreadyExists, message }) => {
                return Err(DriverError::InUse(message));
            }
            result => result?,
        }
        self.is_bound.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Resets the chip and loads a program. The driver saves its files under `directory`.
    pub async fn load(&self, directory: String, program: proto::ForwardingPipelineConfig) -> Result<(), DriverError> {
        self.set_configuration(Action::VerifyAndWarmInitBeginAndEnd, directory, program).await
    }

    async fn set_configuration(
        &self,
        action: Action,
        base_path: String,
        program: proto::ForwardingPipelineConfig,
    ) -> Result<(), DriverError> {
        let request = proto::SetForwardingPipelineConfigRequest {
            device_id: DEVICE,
            client_id: self.work.client_id,
            action: action.into(),
            base_path,
            config: vec![program],
        };
        self.call(&self.work, self.client.clone().set_forwarding_pipeline_config(request)).await.map(drop)
    }

    /// Writes all updates in order, also those after a failed one. Returns the result of each.
    pub async fn write_each(&self, updates: &[proto::Update]) -> Result<Vec<Result<(), DriverError>>, DriverError> {
        let mut results = Vec::with_capacity(updates.len());
        for batch in updates.chunks(MAX_BATCH) {
            let request = proto::WriteRequest {
                target: Some(pipe(ALL_PIPES)),
                client_id: self.work.client_id,
                updates: batch.to_vec(),
                p4_name: self.p4_name(),
            };
            let written = async {
                match self.client.clone().write(request).await {
                    Ok(_) => Ok(Vec::new()),
                    Err(status) => errors_of_updates(&status).ok_or(status),
                }
            };
            let mut errors = self.call(&self.work, written).await?;
            // The driver leaves out the updates after the last failure.
            errors.resize(batch.len(), proto::Error::default());
            results.extend(errors.into_iter().map(check));
        }
        Ok(results)
    }

    /// Like [`write_each`](Self::write_each), but returns the first error.
    pub async fn write(&self, updates: &[proto::Update]) -> Result<(), DriverError> {
        self.write_each(updates).await?.into_iter().collect()
    }

    /// Refreshes the driver's copy of a table's counters or registers. `operation` is its name in the schema.
    pub async fn synchronise(&self, table_id: u32, operation: &str) -> Result<(), DriverError> {
        let operation = proto::TableOperation { table_id, table_operations_type: operation.to_owned() };
        let entity = proto::Entity { entity: Some(proto::entity::Entity::TableOperation(operation)) };
        self.write(&[proto::Update { r#type: proto::update::Type::Insert.into(), entity: Some(entity) }]).await
    }

    /// Reads the entries of a table, without its default entry.
    pub async fn read_all(&self, table: proto::TableEntry) -> Result<Vec<proto::TableEntry>, DriverError> {
        let answer = self.request(&self.work, vec![table]).await?;
        answer.errors.into_iter().try_for_each(check)?;
        Ok(answer.entries.into_iter().filter(|entry| !entry.is_default_entry).collect())
    }

    /// Reads one entry by its key, or a default entry. `None` if it does not exist.
    pub async fn read(&self, key: proto::TableEntry) -> Result<Option<proto::TableEntry>, DriverError> {
        self.read_each(&[key]).await?.pop().unwrap_or(Ok(None))
    }

    /// Like [`read`](Self::read) for many keys. Returns the result of each.
    pub async fn read_each(&self, keys: &[proto::TableEntry]) -> Result<Vec<Found>, DriverError> {
        self.read_keys(&self.work, keys).await
    }

    /// Like [`read_each`](Self::read_each), but with a short timeout, and without waiting for other calls.
    pub async fn poll(&self, keys: &[proto::TableEntry]) -> Result<Vec<Found>, DriverError> {
        self.read_keys(&self.polls, keys).await
    }

    async fn read_keys(&self, session: &Session, keys: &[proto::TableEntry]) -> Result<Vec<Found>, DriverError> {
        let mut results = Vec::with_capacity(keys.len());
        for batch in keys.chunks(MAX_BATCH) {
            let answer = self.request(session, batch.to_vec()).await?;
            let mut entries = answer.entries.into_iter();
            for error in answer.errors {
                results.push(match check(error) {
                    Ok(()) => Ok(entries.next()),
                    Err(DriverError::Refused { code: Code::NotFound, .. }) => Ok(None),
                    Err(error) => Err(error),
                });
            }
        }
        Ok(results)
    }

    async fn request(&self, session: &Session, wanted: Vec<proto::TableEntry>) -> Result<Answer, DriverError> {
        let count = wanted.len();
        let mut request = Request::new(proto::ReadRequest {
            target: Some(pipe(ALL_PIPES)),
            client_id: session.client_id,
            entities: wanted.into_iter().map(entity).collect(),
            p4_name: self.p4_name(),
        });
        // Otherwise one missing entry fails the whole call.
        request.metadata_mut().insert("error_in_resp", MetadataValue::from_static("1"));

        let collected = async {
            let mut answer = Answer::default();
            let mut responses = self.client.clone().read(request).await?.into_inner();
            while let Some(response) = responses.message().await? {
                answer.add(response);
            }
            Ok(answer)
        };
        let answer = self.call(session, collected).await?;
        if answer.errors.len() != count {
            return Err(DriverError::Lacks("a status for each entry of a read".to_owned()));
        }
        Ok(answer)
    }

    async fn call<T>(
        &self,
        session: &Session,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, DriverError> {
        let answered = async {
            let _turn = session.turn.lock().await;
            tokio::time::timeout(session.timeout, call).await
        };
        let answer = tokio::select! {
            biased;
            error = self.abandoned() => return Err(error),
            answer = answered => answer,
        };
        let Ok(answer) = answer else {
            // The driver may still be working on the call, so the session cannot take another one.
            let silent = DriverError::Silent { address: self.address, after: session.timeout };
            self.abandon(silent.clone());
            return Err(silent);
        };
        answer.map_err(|status| failure(self.address, &status))
    }

    async fn abandoned(&self) -> DriverError {
        let mut failure = self.failure.subscribe();
        loop {
            if let Some(error) = failure.borrow_and_update().clone() {
                return error;
            }
            // It cannot fail, because `self` has the sender.
            let _ = failure.changed().await;
        }
    }

    fn p4_name(&self) -> String {
        self.p4_name.lock().clone()
    }
}

/// The result of a read by key.
type Found = Result<Option<proto::TableEntry>, DriverError>;

impl Session {
    fn new(client_id: u32, timeout: Duration) -> Self {
        Self { client_id, timeout, turn: tokio::sync::Mutex::default() }
    }
}

#[derive(Default)]
struct Answer {
    entries: Vec<proto::TableEntry>,
    /// One for each entity of the request.
    errors: Vec<proto::Error>,
}

impl Answer {
    fn add(&mut self, response: proto::ReadResponse) {
        for entity in response.entities {
            if let Some(proto::entity::Entity::TableEntry(entry)) = entity.entity {
                self.entries.push(entry);
            }
        }
        self.errors.extend(response.status);
    }
}

impl Notifications {
    /// The next digests. An error means that the session has ended.
    pub async fn next_digests(&mut self) -> Result<proto::DigestList, DriverError> {
        loop {
            let message = match self.work.responses.message().await {
                Ok(Some(message)) => message,
                Ok(None) => return Err(self.ended("it has ended the session".to_owned())),
                Err(status) => return Err(self.ended(innermost(&status))),
            };
            if let Some(stream_message_response::Update::Digest(list)) = message.update {
                return Ok(list);
            }
        }
    }

    fn ended(&self, cause: String) -> DriverError {
        DriverError::Unreachable { address: self.address, cause }
    }
}

/// The results in the details of a failed Write. `None` if the call has failed as a whole.
fn errors_of_updates(status: &Status) -> Option<Vec<proto::Error>> {
    let details = tonic_types::pb::Status::decode(status.details()).ok()?.details;
    if details.is_empty() {
        return None;
    }
    details.iter().map(|any| proto::Error::decode(any.value.as_slice()).ok()).collect()
}

fn check(error: proto::Error) -> Result<(), DriverError> {
    match Code::from(error.canonical_code) {
        Code::Ok => Ok(()),
        code => Err(DriverError::Refused { code, message: error.message }),
    }
}

fn failure(address: SocketAddr, status: &Status) -> DriverError {
    // Only a status that tonic has made from a broken connection has a source.
    if status.source().is_some() {
        return unreachable(address, status);
    }
    DriverError::Refused { code: status.code(), message: status.message().to_owned() }
}

fn unreachable(address: SocketAddr, error: &dyn Error) -> DriverError {
    DriverError::Unreachable { address, cause: innermost(error) }
}

/// The text of the first cause, such as "Connection refused". The errors around it only name layers of the client.
fn innermost(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

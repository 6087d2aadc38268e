//! The P4Runtime service, with one short method for each RPC.
//!
//! The driver finishes a call even if the controller has cancelled its own. So each RPC that calls the driver runs in a
//! task, which keeps the gate until the driver is done. Otherwise an old primary's write could follow a new primary's.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::get_forwarding_pipeline_config_request::ResponseType;
use dmux_p4rt::p4::v1::p4_runtime_server::P4Runtime;
use dmux_p4rt::p4::v1::set_forwarding_pipeline_config_request::Action;
use dmux_p4rt::p4::v1::write_request::Atomicity;
use dmux_softswitch::server::MAX_READS;
use dmux_softswitch::server::error::batch_status;
use dmux_softswitch::server::stream::StreamReceiver;
use tokio::sync::Semaphore;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use crate::chip::is_known_without_driver;
use crate::connection::Adapter;
use crate::program::Program;

/// Maximum entities in one message of an answer, which keeps it far below gRPC's usual limit of 4 MiB.
const ENTITIES_PER_MESSAGE: usize = 1024;

/// The messages of an answer, and then the errors of its reads, if any.
type Messages = Vec<Result<v1::ReadResponse, Status>>;

pub(crate) struct Service {
    adapter: Arc<Adapter>,
    /// Permits for Reads that wait for the driver, or whose answers wait for their clients.
    reads: Arc<Semaphore>,
}

impl Service {
    pub(crate) fn new(adapter: Arc<Adapter>) -> Self {
        Self { adapter, reads: Arc::new(Semaphore::new(MAX_READS)) }
    }
}

#[tonic::async_trait]
impl P4Runtime for Service {
    async fn write(&self, request: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let adapter = Arc::clone(&self.adapter);
        let gate = Arc::clone(&adapter.controllers.gate).write_owned().await;
        uncancelled(gate, write(adapter, request.into_inner())).await?;
        Ok(Response::new(v1::WriteResponse {}))
    }

    type ReadStream = Pin<Box<dyn Stream<Item = Result<v1::ReadResponse, Status>> + Send>>;

    async fn read(&self, request: Request<v1::ReadRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let permit = Arc::clone(&self.reads).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!("{MAX_READS} reads are running, which is the maximum: finish one first"))
        })?;
        let permit = Arc::new(permit);
        let request = request.into_inner();
        let adapter = Arc::clone(&self.adapter);

        // The news of a failed link must not wait behind a long write.
        let messages = if request.entities.iter().all(is_known_without_driver) {
            read(adapter, request).await?
        } else {
            let gate = Arc::clone(&adapter.controllers.gate).read_owned().await;
            uncancelled((gate, Arc::clone(&permit)), read(adapter, request)).await?
        };

        let answer = tokio_stream::iter(messages).map(move |message| {
            let _kept_until_the_end = &permit;
            message
        });
        Ok(Response::new(Box::pin(answer)))
    }

    async fn set_forwarding_pipeline_config(
        &self,
        request: Request<v1::SetForwardingPipelineConfigRequest>,
    ) -> Result<Response<v1::SetForwardingPipelineConfigResponse>, Status> {
        let adapter = Arc::clone(&self.adapter);
        let gate = Arc::clone(&adapter.controllers.gate).write_owned().await;
        uncancelled(gate, set_pipeline(adapter, request.into_inner())).await?;
        Ok(Response::new(v1::SetForwardingPipelineConfigResponse {}))
    }

    async fn get_forwarding_pipeline_config(
        &self,
        request: Request<v1::GetForwardingPipelineConfigRequest>,
    ) -> Result<Response<v1::GetForwardingPipelineConfigResponse>, Status> {
        let request = request.into_inner();
        self.adapter.controllers.check_device(request.device_id)?;
        // A running load may replace the configuration, also one whose caller has gone.
        let _gate = self.adapter.controllers.gate.read().await;
        let chip = self.adapter.chip().await?;
        // Without a pipeline the answer is an empty message, not an error (§15).
        let config = chip.program().ok().map(|program| wanted_parts(&program.config, request.response_type()));
        Ok(Response::new(v1::GetForwardingPipelineConfigResponse { config }))
    }

    type StreamChannelStream = StreamReceiver;

    async fn stream_channel(
        &self,
        request: Request<Streaming<v1::StreamMessageRequest>>,
    ) -> Result<Response<Self::StreamChannelStream>, Status> {
        self.adapter.chip().await?;
        self.adapter.controllers.accept_stream(self.adapter.clone(), request.into_inner()).map(Response::new)
    }

    async fn capabilities(
        &self,
        request: Request<v1::CapabilitiesRequest>,
    ) -> Result<Response<v1::CapabilitiesResponse>, Status> {
        self.adapter.controllers.capabilities(request.get_ref()).map(Response::new)
    }
}

/// Runs `work` to its end, and only then drops `guard`.
async fn uncancelled<T: Send + 'static>(
    guard: impl Send + 'static,
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    let task = tokio::spawn(async move {
        let _guard = guard;
        work.await
    });
    task.await.map_err(|_| Status::internal("the request was not completed: see the switch's log"))?
}

async fn write(adapter: Arc<Adapter>, request: v1::WriteRequest) -> Result<(), Status> {
    let access = adapter.controllers.authorize_write(&request)?;
    if request.atomicity != i32::from(Atomicity::ContinueOnError) {
        return Err(Status::unimplemented("this switch has no atomic writes: use CONTINUE_ON_ERROR"));
    }
    let results = adapter.chip().await?.write(&access, &request.updates).await?;
    batch_status("update", &results)
}

async fn read(adapter: Arc<Adapter>, request: v1::ReadRequest) -> Result<Messages, Status> {
    adapter.controllers.check_device(request.device_id)?;
    let access = adapter.controllers.read_filter(&request.role)?;
    let answer = adapter.chip().await?.read(&request.entities).await?;

    let mut entities = answer.entities.into_iter().map(v1::Entity::from).filter(|e| access.covers_entity(e)).peekable();
    let mut messages = Messages::new();
    while entities.peek().is_some() {
        messages.push(Ok(v1::ReadResponse { entities: entities.by_ref().take(ENTITIES_PER_MESSAGE).collect() }));
    }
    if let Err(status) = batch_status("read", &answer.results) {
        messages.push(Err(status));
    }
    Ok(messages)
}

async fn set_pipeline(adapter: Arc<Adapter>, request: v1::SetForwardingPipelineConfigRequest) -> Result<(), Status> {
    adapter.controllers.authorize_load(&request)?;
    let action = request.action();
    match action {
        Action::Verify | Action::VerifyAndCommit => {}
        Action::VerifyAndSave | Action::Commit | Action::ReconcileAndCommit => {
            return Err(Status::unimplemented("a Tofino keeps no entries through a load: use VERIFY_AND_COMMIT"));
        }
        Action::Unspecified => return Err(Status::invalid_argument("the request has no action")),
    }

    let config = request.config.ok_or_else(|| Status::invalid_argument("the request has no configuration"))?;
    // Megabytes of JSON would delay the packet-ins.
    let checked = tokio::task::spawn_blocking(|| Program::new(config)).await;
    let program = checked.map_err(|_| Status::internal("the program was not checked: see the switch's log"))??;
    if action == Action::VerifyAndCommit {
        adapter.load(&program.config).await?;
    }
    Ok(())
}

fn wanted_parts(config: &v1::ForwardingPipelineConfig, wanted: ResponseType) -> v1::ForwardingPipelineConfig {
    let mut parts = v1::ForwardingPipelineConfig { cookie: config.cookie, ..Default::default() };
    if matches!(wanted, ResponseType::All | ResponseType::P4infoAndCookie) {
        parts.p4info.clone_from(&config.p4info);
    }
    if matches!(wanted, ResponseType::All | ResponseType::DeviceConfigAndCookie) {
        parts.p4_device_config.clone_from(&config.p4_device_config);
    }
    parts
}

//! The gRPC service, with one short method for each RPC.
//!
//! A cancelled call drops its method's future at an `await`, but does not stop a task that the method has started. So
//! a method changes nothing before its last `await`, or it moves the gate and its permits into the task.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::p4_runtime_server::{P4Runtime, P4RuntimeServer};
use dmux_p4rt::p4::v1::set_forwarding_pipeline_config_request::Action;
use dmux_p4rt::p4::v1::write_request::Atomicity;
use dmux_tls::Acceptor;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio_stream::Stream;
use tonic::{Code, Request, Response, Status, Streaming};

use super::answer::{Answer, MAX_READS, answer};
use super::arbitration::StreamId;
use super::control::{Control, role_name};
use super::idle;
use super::listener::{Connection, connections};
use crate::entities::error::{Refused, batch_status};
use crate::pipeline::internal::share_registers;

/// The version of the specification that Capabilities reports.
const API_VERSION: &str = "1.4.0";

/// Maximum length of a received message, enough for the JSON and P4Info of a large program.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// Interval and timeout of HTTP/2 keepalives. A controller whose machine has failed loses its role as primary after
/// both.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum duration of running RPCs after a shutdown request.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Maximum concurrent RPCs of one connection. Further ones wait in the client.
const MAX_RPCS_PER_CONNECTION: u32 = 256;

/// Reason why the server stopped without a shutdown request.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("the P4Runtime server failed: {0}")]
    Transport(#[from] tonic::transport::Error),
    /// An invalid certificate or key.
    #[error("TLS cannot be set up: {0} (certificates and the key are PEM files, and the key is the certificate's)")]
    Tls(String),
    /// A packet thread has ended. The switch would accept writes but forward no packets.
    #[error("a packet thread has ended: restart the switch (the log has the reason)")]
    PacketThread,
}

struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

type Boxed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[derive(Clone)]
struct Service(Arc<Control>);

/// Serves until `shutdown` completes, then ends the streams and waits for running RPCs.
pub(crate) async fn serve(
    control: Arc<Control>,
    listener: TcpListener,
    acceptor: Option<Acceptor>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let service = P4RuntimeServer::new(Service(Arc::clone(&control))).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let idle = tokio::spawn(idle::run(Arc::clone(&control.shared)));
    let _idle = AbortOnDrop(idle.abort_handle());
    let (order, ordered) = oneshot::channel::<()>();
    let router = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(MAX_RPCS_PER_CONNECTION)
        .add_service(service);
    let ordered = async {
        // A dropped sender has the same meaning.
        let _ = ordered.await;
    };
    let server = async move {
        let connections = connections(listener);
        match acceptor {
            Some(acceptor) => {
                let connections = acceptor.connections(connections, Connection::source);
                router.serve_with_incoming_shutdown(connections, ordered).await
            }
            None => router.serve_with_incoming_shutdown(connections, ordered).await,
        }
    };
    tokio::pin!(server);
    tokio::select! {
        result = &mut server => return Ok(result?),
        () = control.shared.packet_thread_ended() => return Err(ServeError::PacketThread),
        () = shutdown => {}
    }
    control.close_all();
    let _ = order.send(());
    match tokio::time::timeout(SHUTDOWN_GRACE, server).await {
        Ok(result) => Ok(result?),
        // Open client connections do not prevent the shutdown.
        Err(_) => Ok(()),
    }
}

#[tonic::async_trait]
impl P4Runtime for Service {
    async fn write(&self, request: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let request = request.into_inner();
        let _gate = self.0.gate.write().await;
        let written = write(&self.0, request);
        self.0.shared.entries_changed.notify_one();
        self.0.writes.add(written.as_ref().map_or_else(Status::code, |()| Code::Ok), 1);
        written.map(|()| Response::new(v1::WriteResponse {}))
    }

    type ReadStream = Answer;

    async fn read(&self, request: Request<v1::ReadRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let request = request.into_inner();
        self.0.check_device(request.device_id)?;
        let room = Arc::clone(&self.0.reads).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!("{MAX_READS} reads are running, which is the maximum: finish one first"))
        })?;
        let gate = Arc::clone(&self.0.gate).read_owned().await;
        let pipeline = self.0.pipeline()?;
        let filter = self.0.read_filter(&request.role)?;
        self.0.shared.collect_from_kernel();
        Ok(Response::new(answer(pipeline, filter, request.entities, gate, room, Arc::clone(&self.0.waiting_bytes))))
    }

    async fn set_forwarding_pipeline_config(
        &self,
        request: Request<v1::SetForwardingPipelineConfigRequest>,
    ) -> Result<Response<v1::SetForwardingPipelineConfigResponse>, Status> {
        let keeps_registers = request.metadata().contains_key(dmux_p4rt::register_cells::KEEP_REGISTERS);
        let request = request.into_inner();
        let gate = Arc::clone(&self.0.gate).write_owned().await;
        #[expect(deprecated, reason = "a client of P4Runtime 1.0 names its role by number")]
        let role = role_name(request.role.clone(), request.role_id);
        let access = self.0.authorize(request.device_id, &role, request.election_id)?;
        if !access.may_set_pipeline() {
            return Err(Status::permission_denied("this role's configuration does not permit it to set a pipeline"));
        }
        let control = Arc::clone(&self.0);
        let (reply, replied) = oneshot::channel();
        // Compiling and copying state take long, so they run on a blocking thread. A cancelled load is completed,
        // because a controller whose timeout is shorter than the load would otherwise never get its program.
        tokio::task::spawn_blocking(move || {
            let action = request.action();
            let result = set_pipeline(&control, action, request.config, keeps_registers);
            drop(gate);
            if let Err(result) = reply.send(result) {
                let action = action.as_str_name();
                let result = result.as_ref().map_or_else(Status::message, |()| "done");
                tracing::warn!(action, result, "a pipeline request was completed after its caller had cancelled it");
            }
        });
        replied.await.map_err(|_| Status::internal("the configuration was not set: see the switch's log"))??;
        Ok(Response::new(v1::SetForwardingPipelineConfigResponse {}))
    }

    async fn get_forwarding_pipeline_config(
        &self,
        request: Request<v1::GetForwardingPipelineConfigRequest>,
    ) -> Result<Response<v1::GetForwardingPipelineConfigResponse>, Status> {
        let request = request.into_inner();
        self.0.check_device(request.device_id)?;
        // A running load may replace the configuration, also one whose caller has gone.
        let _gate = self.0.gate.read().await;
        // Without a pipeline the answer is an empty message, not an error (§15).
        let config = self.0.pipeline().ok().map(|pipeline| pipeline.config(request.response_type()));
        Ok(Response::new(v1::GetForwardingPipelineConfigResponse { config }))
    }

    type StreamChannelStream = Boxed<v1::StreamMessageResponse>;

    async fn stream_channel(
        &self,
        request: Request<Streaming<v1::StreamMessageRequest>>,
    ) -> Result<Response<Self::StreamChannelStream>, Status> {
        let (id, receiver, ended) = self.0.open_stream()?;
        tokio::spawn(run_stream(Arc::clone(&self.0), id, ended, request.into_inner()));
        Ok(Response::new(Box::pin(receiver)))
    }

    async fn capabilities(
        &self,
        request: Request<v1::CapabilitiesRequest>,
    ) -> Result<Response<v1::CapabilitiesResponse>, Status> {
        // 0 requests the capabilities common to all devices (§17).
        match request.get_ref().device_id {
            0 => {}
            device_id => self.0.check_device(device_id)?,
        }
        Ok(Response::new(v1::CapabilitiesResponse {
            p4runtime_api_version: API_VERSION.to_owned(),
            ..v1::CapabilitiesResponse::default()
        }))
    }
}

/// The task of one stream: handles the controller's messages until either side closes the stream.
async fn run_stream(
    control: Arc<Control>,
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
                if let Err(status) = control.handle(id, request).await {
                    control.end_stream(id, status);
                    break;
                }
            }
            // The controller has closed its side, or the connection has failed. Both count as a disconnect (§5).
            Ok(None) | Err(_) => break,
        }
    }
    control.close_stream(id).await;
}

/// Performs a Write request (§12). The caller must hold the gate.
fn write(control: &Control, request: v1::WriteRequest) -> Result<(), Status> {
    #[expect(deprecated, reason = "a client of P4Runtime 1.0 names its role by number")]
    let role = role_name(request.role, request.role_id);
    let access = control.authorize(request.device_id, &role, request.election_id)?;
    let pipeline = control.pipeline()?;
    let atomicity = Atomicity::try_from(request.atomicity)
        .map_err(|_| Status::invalid_argument("the atomicity is not a value of P4Runtime"))?;
    let _pause = control.shared.pause_kernel();
    let results = pipeline.write(&access, &request.updates, atomicity)?;
    control.updates.add_all(&results);
    batch_status("update", &results)
}

/// Performs a SetForwardingPipelineConfig request (§14). The caller must hold the gate and have checked the primary.
fn set_pipeline(
    control: &Control,
    action: Action,
    mut config: Option<v1::ForwardingPipelineConfig>,
    keeps_registers: bool,
) -> Result<(), Status> {
    if let (Some(config), Some(live)) = (&mut config, control.shared.live.load_full()) {
        live.add_missing_program(config);
    }
    let saved = || control.saved.lock();
    let verified = || {
        let config = config.clone().ok_or_else(|| Refused::invalid("the request has no configuration"))?;
        let pipeline = control.shared.load(config)?;
        // Entries written before the commit may refer to ports, too.
        pipeline.dataplane.set_ports(control.shared.ports());
        Ok::<_, Refused>(pipeline)
    };
    match action {
        Action::Verify => {
            verified()?;
        }
        Action::VerifyAndSave => *saved() = Some(Arc::new(verified()?)),
        Action::VerifyAndCommit => {
            let pipeline = Arc::new(verified()?);
            // Otherwise this action clears the forwarding state (§14).
            if keeps_registers {
                control.shared.restore_registers(&pipeline);
            }
            *saved() = None;
            control.shared.commit(pipeline);
        }
        Action::Commit => {
            if config.is_some() {
                return Err(Status::invalid_argument("COMMIT applies the saved configuration: send it without one"));
            }
            let Some(pipeline) = saved().take() else {
                return Err(Status::not_found("no configuration is saved: use VERIFY_AND_SAVE first"));
            };
            control.shared.commit(pipeline);
        }
        Action::ReconcileAndCommit => {
            let adopted = control.shared.live.load_full().zip(config.as_ref());
            if !adopted.is_some_and(|(live, config)| live.adopt(config)) {
                let mut pipeline = verified()?;
                if let Some(live) = control.shared.live.load_full() {
                    control.shared.collect_from_kernel();
                    share_registers(&mut pipeline.dataplane, &live.dataplane);
                    let kept = pipeline.take_over(&live)?;
                    tracing::info!(entries = kept.entries, others = kept.others, "state carried over");
                }
                control.shared.restore_registers(&pipeline);
                control.shared.commit(Arc::new(pipeline));
            }
            *saved() = None;
        }
        Action::Unspecified => return Err(Status::invalid_argument("the request has no action")),
    }
    Ok(())
}

#[cfg(test)]
mod tests;

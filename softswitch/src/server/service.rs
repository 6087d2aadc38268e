//! The gRPC service, with one short method for each RPC.
//!
//! A cancelled call drops its method's future at an `await`, but does not stop a task that the method has started. So
//! a method changes nothing before its last `await`, or it moves the gate and its permits into the task.

use std::future::Future;
use std::sync::Arc;

use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::p4_runtime_server::P4Runtime;
use dmux_p4rt::p4::v1::set_forwarding_pipeline_config_request::Action;
use dmux_p4rt::p4::v1::write_request::Atomicity;
use dmux_tls::Acceptor;
use tokio::sync::oneshot;
use tonic::{Code, Request, Response, Status, Streaming};

use super::answer::{Answer, MAX_READS, answer};
use super::control::Control;
use super::idle;
use super::listener::Listener;
use super::transport::{ServeError, serve_p4runtime};
use crate::entities::error::{Refused, batch_status};
use crate::pipeline::internal::share_registers;
use crate::shared::stream::StreamReceiver;

struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Clone)]
struct Service(Arc<Control>);

/// Serves until `shutdown` completes, then ends the streams and waits for running RPCs.
pub(crate) async fn serve(
    control: Arc<Control>,
    listener: Listener,
    acceptor: Option<Acceptor>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let idle = tokio::spawn(idle::run(Arc::clone(&control.shared)));
    let _idle = AbortOnDrop(idle.abort_handle());
    let service = Service(Arc::clone(&control));
    tokio::select! {
        result = serve_p4runtime(service, &control.controllers, listener, acceptor, shutdown) => result,
        () = control.shared.packet_thread_ended() => Err(ServeError::PacketThread),
    }
}

#[tonic::async_trait]
impl P4Runtime for Service {
    async fn write(&self, request: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let request = request.into_inner();
        let _gate = self.0.controllers.gate.write().await;
        let written = write(&self.0, request);
        self.0.shared.entries_changed.notify_one();
        self.0.writes.add(written.as_ref().map_or_else(Status::code, |()| Code::Ok), 1);
        written.map(|()| Response::new(v1::WriteResponse {}))
    }

    type ReadStream = Answer;

    async fn read(&self, request: Request<v1::ReadRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let request = request.into_inner();
        self.0.controllers.check_device(request.device_id)?;
        let room = Arc::clone(&self.0.reads).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!("{MAX_READS} reads are running, which is the maximum: finish one first"))
        })?;
        let gate = Arc::clone(&self.0.controllers.gate).read_owned().await;
        let pipeline = self.0.pipeline()?;
        let filter = self.0.controllers.read_filter(&request.role)?;
        self.0.shared.collect_from_kernel();
        Ok(Response::new(answer(pipeline, filter, request.entities, gate, room, Arc::clone(&self.0.waiting_bytes))))
    }

    async fn set_forwarding_pipeline_config(
        &self,
        request: Request<v1::SetForwardingPipelineConfigRequest>,
    ) -> Result<Response<v1::SetForwardingPipelineConfigResponse>, Status> {
        let keeps_registers = request.metadata().contains_key(dmux_p4rt::register_cells::KEEP_REGISTERS);
        let request = request.into_inner();
        let gate = Arc::clone(&self.0.controllers.gate).write_owned().await;
        self.0.controllers.authorize_load(&request)?;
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
        self.0.controllers.check_device(request.device_id)?;
        // A running load may replace the configuration, also one whose caller has gone.
        let _gate = self.0.controllers.gate.read().await;
        // Without a pipeline the answer is an empty message, not an error (§15).
        let config = self.0.pipeline().ok().map(|pipeline| pipeline.config(request.response_type()));
        Ok(Response::new(v1::GetForwardingPipelineConfigResponse { config }))
    }

    type StreamChannelStream = StreamReceiver;

    async fn stream_channel(
        &self,
        request: Request<Streaming<v1::StreamMessageRequest>>,
    ) -> Result<Response<Self::StreamChannelStream>, Status> {
        self.0.controllers.accept_stream(self.0.clone(), request.into_inner()).map(Response::new)
    }

    async fn capabilities(
        &self,
        request: Request<v1::CapabilitiesRequest>,
    ) -> Result<Response<v1::CapabilitiesResponse>, Status> {
        self.0.controllers.capabilities(request.get_ref()).map(Response::new)
    }
}

/// Performs a Write request (§12). The caller must hold the gate.
fn write(control: &Control, request: v1::WriteRequest) -> Result<(), Status> {
    let access = control.controllers.authorize_write(&request)?;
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

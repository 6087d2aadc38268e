//! Calls that are cancelled while their work waits for a blocking thread.

use std::sync::mpsc;
use std::task::{Context, Poll, Waker};

use dmux_p4rt::p4::config::v1::P4Info;
use dmux_p4rt::p4::v1::stream_message_request::Update;

use super::*;
use crate::pipeline::{Program, Target};
use crate::shared::Shared;

const PROGRAM: &[u8] = include_bytes!("../../../tests/programs/intrinsic.json");
const DEVICE: u64 = 1;
const PRIMARY: Option<v1::Uint128> = Some(v1::Uint128 { high: 0, low: 1 });

/// Runs a test on a service with a loaded program, in a runtime with a single blocking thread.
fn with_service(test: impl AsyncFnOnce(Service)) {
    let (shared, _packet_outs) =
        Shared::new(510, Target::default(), Program::compile_for, None, 1, false, None).unwrap();
    let service = Service(Arc::new(Control::new(DEVICE, shared)));
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let _stream = arbitrate(&service, PRIMARY).await;
        service.set_forwarding_pipeline_config(load(1)).await.unwrap();
        test(service).await;
    });
}

/// Occupies the blocking thread until the result is dropped.
fn stall_blocking_thread() -> mpsc::Sender<()> {
    let (stall, released) = mpsc::channel();
    tokio::task::spawn_blocking(move || released.recv());
    stall
}

/// Starts a call, and cancels it if it waits.
fn poll_once<T>(call: impl Future<Output = T>) -> Poll<T> {
    std::pin::pin!(tokio::task::unconstrained(call)).poll(&mut Context::from_waker(Waker::noop()))
}

async fn arbitrate(service: &Service, election_id: Option<v1::Uint128>) -> StreamReceiver {
    let (id, stream, _ended) = service.0.controllers.open_stream().unwrap();
    let update = v1::MasterArbitrationUpdate { device_id: DEVICE, election_id, ..Default::default() };
    service
        .0
        .controllers
        .handle(&*service.0, id, v1::StreamMessageRequest { update: Some(Update::Arbitration(update)) })
        .await
        .unwrap();
    stream
}

fn load(cookie: u64) -> Request<v1::SetForwardingPipelineConfigRequest> {
    let config = v1::ForwardingPipelineConfig {
        p4info: Some(P4Info::default()),
        p4_device_config: PROGRAM.to_vec(),
        cookie: Some(v1::forwarding_pipeline_config::Cookie { cookie }),
    };
    Request::new(v1::SetForwardingPipelineConfigRequest {
        device_id: DEVICE,
        election_id: PRIMARY,
        action: Action::VerifyAndCommit.into(),
        config: Some(config),
        ..Default::default()
    })
}

async fn cookie(service: &Service) -> u64 {
    let request = v1::GetForwardingPipelineConfigRequest { device_id: DEVICE, ..Default::default() };
    let response = service.get_forwarding_pipeline_config(Request::new(request)).await.unwrap();
    response.into_inner().config.unwrap().cookie.unwrap().cookie
}

fn read() -> Request<v1::ReadRequest> {
    Request::new(v1::ReadRequest { device_id: DEVICE, ..Default::default() })
}

#[test]
fn no_call_overtakes_a_cancelled_load() {
    with_service(async |service| {
        let stall = stall_blocking_thread();
        assert!(poll_once(service.set_forwarding_pipeline_config(load(2))).is_pending());

        let write = v1::WriteRequest { device_id: DEVICE, election_id: PRIMARY, ..Default::default() };
        assert!(poll_once(service.write(Request::new(write))).is_pending(), "the load would remove its entries");
        assert!(poll_once(service.read(read())).is_pending());
        assert!(poll_once(cookie(&service)).is_pending());
        assert!(poll_once(arbitrate(&service, Some(v1::Uint128 { high: 0, low: 2 }))).is_pending());
        // This load is cancelled before its start, so it has no effect.
        assert!(poll_once(service.set_forwarding_pipeline_config(load(3))).is_pending());

        drop(stall);
        assert_eq!(cookie(&service).await, 2);
    });
}

#[test]
fn cancelled_reads_count_towards_the_limit_until_they_have_ended() {
    with_service(async |service| {
        let stall = stall_blocking_thread();
        for _ in 0..MAX_READS {
            drop(service.read(read()).await.unwrap());
        }
        assert_eq!(service.read(read()).await.err().map(|status| status.code()), Some(Code::ResourceExhausted));

        drop(stall);
        drop(service.0.controllers.gate.write().await);
        assert_eq!(service.0.reads.available_permits(), MAX_READS);
    });
}

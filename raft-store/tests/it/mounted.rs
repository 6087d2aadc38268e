//! gRPC services of the application, called by other members.

use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use dmux_raft_store::engine::CrashEngine;
use dmux_raft_store::{
    Call, CallFuture, Caller, Listen, MemberChannel, Server, Simulated, Start, Store, StoreConfig, Transport,
    TransportError,
};
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::metadata::BinaryMetadataValue;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::common::{Cluster, Kv, SOON, put, rarely, timing};
use crate::tls::Authority;

const ECHO: &str = "/test.Service/Echo";
const CALLER: &str = "/test.Service/Caller";
const UNREAD: &str = "/test.Service/Unread";

#[derive(Clone)]
struct TestService;

impl NamedService for TestService {
    const NAME: &'static str = "test.Service";
}

impl Service<http::Request<Body>> for TestService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            match request.uri().path() {
                ECHO => {
                    let trailers = async { Some(Ok(Status::ok("").into_http::<()>().into_parts().0.headers)) };
                    Ok(http::Response::new(Body::new(request.into_body().with_trailers(trailers))))
                }
                CALLER => {
                    Ok(Status::not_found(format!("{:?}", request.extensions().get::<Caller>().unwrap())).into_http())
                }
                _ => {
                    let _unread = request;
                    pending().await
                }
            }
        })
    }
}

/// Calls [`TestService`] with messages of bytes.
async fn call<T>(
    channel: T,
    path: &'static str,
    request: Request<impl Stream<Item = Vec<u8>> + Send + 'static>,
) -> Result<Streaming<Vec<u8>>, Status>
where
    T: Service<http::Request<Body>, Response = http::Response<Body>>,
    T::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let mut client = Grpc::new(channel);
    client.ready().await.map_err(|error| Status::from_error(error.into()))?;
    let path = http::uri::PathAndQuery::from_static(path);
    Ok(client.streaming(request, path, ProstCodec::<Vec<u8>, Vec<u8>>::default()).await?.into_inner())
}

async fn channel(store: &Store<Kv>, id: u64) -> MemberChannel {
    store.channel(id, SOON).await.unwrap().unwrap()
}

/// A channel that has answered a call. The server with the old certificate closes a connection that it accepts while it
/// stops, so a caller may have to connect again.
async fn channel_after_renewal(store: &Store<Kv>, id: u64) -> MemberChannel {
    let answered = async {
        loop {
            if let Ok(Some(channel)) = store.channel(id, SOON).await
                && call(channel, ECHO, nothing()).await.is_ok()
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(SOON, answered).await.expect("the new certificates work");
    channel(store, id).await
}

/// Sends messages one by one, and checks that each is echoed before the next is sent.
async fn check_echo(channel: MemberChannel) {
    let (messages, request) = mpsc::channel(1);
    let mut answers = call(channel, ECHO, Request::new(ReceiverStream::new(request))).await.unwrap();
    for n in 0..20 {
        messages.send(vec![n; 1000]).await.unwrap();
        assert_eq!(answers.message().await.unwrap(), Some(vec![n; 1000]));
    }
    drop(messages);
    assert_eq!(answers.message().await.unwrap(), None);
}

fn nothing() -> Request<impl Stream<Item = Vec<u8>> + Send + 'static> {
    Request::new(tokio_stream::empty())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_stream_to_the_services_that_others_have_mounted() {
    let cluster = Cluster::start(rarely()).await;
    let [first, second] = [&cluster.nodes[&1], &cluster.nodes[&2]];
    let early = call(channel(first, 2).await, ECHO, nothing()).await.unwrap_err();
    let why = "node 2 did not answer: this node's application serves no calls yet";
    assert_eq!((early.code(), early.message()), (Code::Unavailable, why));
    second.mount(Routes::new(TestService));
    check_echo(channel(first, 2).await).await;
    let answer = call(channel(first, 2).await, CALLER, nothing()).await.unwrap_err();
    assert_eq!((answer.code(), answer.message()), (Code::NotFound, "Caller(1)"));
    let unknown = call(channel(first, 2).await, "/test.Other/Call", nothing()).await.unwrap_err();
    assert_eq!(unknown.code(), Code::Unimplemented);
}

/// The message that every call of the transport contains.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Envelope {
    #[prost(uint64, tag = "1")]
    from: u64,
    #[prost(uint64, tag = "2")]
    from_incarnation: u64,
    #[prost(uint64, tag = "3")]
    to: u64,
}

#[tokio::test(flavor = "multi_thread")]
async fn only_members_with_their_own_directory_can_call() {
    let cluster = Cluster::start(rarely()).await;
    let leader = cluster.leader().await;
    cluster.nodes[&leader].mount(Routes::new(TestService));
    let call_as = async |envelope: Option<Envelope>| {
        let mut request = nothing();
        if let Some(envelope) = envelope {
            let value = BinaryMetadataValue::from_bytes(&prost::Message::encode_to_vec(&envelope));
            request.metadata_mut().insert_bin("raft-envelope-bin", value);
        }
        let channel = Endpoint::from_shared(format!("http://{}", cluster.members[&leader])).unwrap().connect_lazy();
        let answer = call(channel, CALLER, request).await.unwrap_err();
        (answer.code(), answer.message().to_owned())
    };
    assert_eq!(call_as(None).await, (Code::InvalidArgument, "the envelope is missing".to_owned()));
    // A node that is joining has no membership yet.
    let joining = Envelope { from: 9, from_incarnation: 77, to: leader };
    assert_eq!(call_as(Some(joining)).await, (Code::NotFound, "Caller(9)".to_owned()));
    let (code, why) = call_as(Some(Envelope { from_incarnation: 78, ..joining })).await;
    assert!(code == Code::FailedPrecondition && why.contains("with another directory"), "{code} {why}");
    let (code, why) = call_as(Some(Envelope { to: 8, ..joining })).await;
    assert!(code == Code::FailedPrecondition && why.contains("not node 8"), "{code} {why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_is_refused() {
    let cluster = Cluster::start(rarely()).await;
    let leader = cluster.leader().await;
    let id = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    let (remaining, removed) = (&cluster.nodes[&leader], &cluster.nodes[&id]);
    remaining.mount(Routes::new(TestService));
    remaining.answer(Arc::new(|_, question| Box::pin(async { Ok(question) })));
    let before = call(channel(removed, leader).await, CALLER, nothing()).await.unwrap_err();
    assert_eq!(before.message(), format!("Caller({id})"));
    remaining.remove_member(id, SOON).await.unwrap();
    let asked = async {
        loop {
            if let Err(error) = removed.ask(leader, "question".into(), SOON).await {
                return error.to_string();
            }
        }
    };
    let why =
        format!("node {leader} did not answer: node {id} has been removed from the cluster: its calls are refused");
    assert_eq!(tokio::time::timeout(SOON, asked).await.unwrap(), why);
    let called = call(channel(removed, leader).await, CALLER, nothing()).await.unwrap_err();
    assert_eq!((called.code(), called.message()), (Code::Unavailable, why.as_str()));
    let proposed = removed.propose(put("k", "v"), Duration::from_millis(300)).await;
    assert!(proposed.is_err(), "{proposed:?}");
    assert!(remaining.read(|kv| kv.map.is_empty()));
}

#[tokio::test(flavor = "multi_thread")]
async fn services_that_leave_their_requests_unread_do_not_delay_writes() {
    const CONNECTION_WINDOW_MIB: usize = 16;

    let mut cluster = Cluster::start(rarely()).await;
    let leader = cluster.leader().await;
    let followers: Vec<u64> = cluster.nodes.keys().copied().filter(|id| *id != leader).collect();
    // So that each write needs the follower with the service.
    cluster.stop(followers[1]).await;
    cluster.nodes[&followers[0]].mount(Routes::new(TestService));
    let sent = Arc::new(AtomicUsize::new(0));
    let mut calls = tokio::task::JoinSet::new();
    // Together more than the window of a connection.
    for _ in 0..5 {
        let (channel, sent) = (channel(&cluster.nodes[&leader], followers[0]).await, sent.clone());
        let endless = std::iter::repeat_with(move || {
            sent.fetch_add(1, Ordering::Relaxed);
            vec![0; 1 << 20]
        });
        calls.spawn(call(channel, UNREAD, Request::new(tokio_stream::iter(endless))));
    }

    // A pause alone does not show that the window is full, because a busy machine pauses, too.
    let stalled = async {
        let mut before = 0;
        while before < CONNECTION_WINDOW_MIB || sent.load(Ordering::Relaxed) > before {
            before = sent.load(Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    };
    assert!(tokio::time::timeout(SOON, stalled).await.is_ok(), "{sent:?} MiB");

    cluster.nodes[&leader].propose(put("k", "v"), SOON).await.unwrap();
    assert!(calls.try_join_next().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_outlives_a_renewal_of_the_certificates() {
    let (authority, dir) = (Authority::new(), tempfile::tempdir().unwrap());
    let listeners = [1, 2].map(|id| (id, std::net::TcpListener::bind("127.0.0.1:0").unwrap()));
    let members = [0, 1].map(|n| (listeners[n].0, listeners[n].1.local_addr().unwrap().to_string()));
    let mut nodes = Vec::new();
    for (id, listener) in listeners {
        let start = Start::Bootstrap { members: members.clone().into() };
        let mut config = StoreConfig::new(id, dir.path().join(id.to_string()), Listen::Bound(listener), start);
        (config.timing, config.tls) = (timing(), Some(authority.member(&authority)));
        let node = Store::open(config, Kv::default()).await.unwrap();
        node.mount(Routes::new(TestService));
        nodes.push(node);
    }
    nodes[0].wait_ready(SOON).await.unwrap();
    let (messages, request) = mpsc::channel(1);
    let request = Request::new(ReceiverStream::new(request));
    let mut answers = call(channel(&nodes[0], 2).await, ECHO, request).await.unwrap();
    for n in 0..3 {
        messages.send(vec![n]).await.unwrap();
        assert_eq!(answers.message().await.unwrap(), Some(vec![n]));
        for node in &nodes {
            node.renew_tls(&authority.member(&authority)).unwrap();
        }
        check_echo(channel_after_renewal(&nodes[0], 2).await).await;
    }
}

/// Carries calls within this process.
#[derive(Default)]
struct InProcessTransport {
    servers: Mutex<Vec<(String, Server)>>,
    /// Hides the last field of `HelloReply`, which the previous release does not have.
    is_earlier_release: AtomicBool,
}

impl Transport for InProcessTransport {
    fn listen(&self, addr: &str, server: Server) {
        self.servers.lock().push((addr.to_owned(), server));
    }

    fn carry(&self, addr: &str, call: Call) -> CallFuture {
        let server = self.servers.lock().iter().find(|(own, _)| own == addr).map(|(_, server)| server.clone());
        let request = http::Request::<Body>::from(call);
        let is_changed = self.is_earlier_release.load(Ordering::Relaxed) && request.uri().path().ends_with("/Hello");
        Box::pin(async move {
            let answer = server.ok_or(TransportError::Unreached)?.answer(request.into()).await;
            if !is_changed {
                return Ok(answer);
            }
            let (head, body) = http::Response::<Body>::from(answer).into_parts();
            let body = body.collect().await.unwrap();
            let trailers = body.trailers().cloned();
            let mut message = body.to_bytes().to_vec();
            assert_eq!(message.split_off(message.len() - 2), [5 << 3, 1]);
            // The gRPC length prefix.
            message[4] -= 2;
            let body = Full::new(message.into()).with_trailers(async { trailers.map(Ok) });
            Ok(http::Response::from_parts(head, Body::new(body)).into())
        })
    }
}

#[tokio::test(start_paused = true)]
async fn simulated_members_stream_too_unless_they_run_an_earlier_release() {
    let wire = Arc::new(InProcessTransport::default());
    let address = |id: u16| SocketAddr::from(([127, 0, 0, 1], 7000 + id));
    let open = |id: u16| {
        let members = [1, 2].map(|id| (u64::from(id), address(id).to_string())).into();
        let config = StoreConfig::new(id.into(), "disk", Listen::Addr(address(id)), Start::Bootstrap { members });
        let engine = Arc::new(CrashEngine::new());
        let simulated = Simulated { engine, sync_time: Arc::new(|| Duration::ZERO), wire: wire.clone() };
        Store::open_simulated(simulated, config, Kv::default())
    };
    let (first, second) = tokio::try_join!(open(1), open(2)).unwrap();
    first.wait_ready(SOON).await.unwrap();
    second.mount(Routes::new(TestService));
    wire.is_earlier_release.store(true, Ordering::Relaxed);
    assert!(first.channel(2, SOON).await.unwrap().is_none());
    wire.is_earlier_release.store(false, Ordering::Relaxed);
    check_echo(channel(&first, 2).await).await;
}

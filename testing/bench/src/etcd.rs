//! Three etcd members on loopback, and a client of their gRPC interface.
//!
//! The client uses the same interface as etcd's own ones: unary `etcdserverpb.KV/Put` over persistent HTTP/2
//! connections to the leader. Its messages contain only the fields that are needed here.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use dmux_host::loopback::free_address;
use dmux_lab::wait::until_async;
use dmux_lab::{Process, Processes, on_path};
use tonic::transport::{Channel, Endpoint};

use crate::load::{LoadResult, closed_loop, new_key};

const MEMBERS: usize = 3;
/// Timeout for an election.
const READY_WITHIN: Duration = Duration::from_secs(20);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// HTTP/2 connections that clients share. More of them did not speed up 64 clients.
const CONNECTIONS: usize = 8;

/// `etcdserverpb.PutRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

/// `etcdserverpb.ResponseHeader`.
#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
}

/// `etcdserverpb.PutResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

impl PutResponse {
    pub fn at(revision: u64) -> Self {
        Self { header: Some(ResponseHeader { member_id: 0, revision: revision.cast_signed() }) }
    }
}

/// `etcdserverpb.StatusRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct StatusRequest {}

/// `etcdserverpb.StatusResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

async fn call<Q, A>(channel: Channel, path: &'static str, request: Q) -> Result<A>
where
    Q: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.context("the connection to etcd is gone")?;
    let codec = tonic_prost::ProstCodec::<Q, A>::default();
    let path = tonic::codegen::http::uri::PathAndQuery::from_static(path);
    let answer = client.unary(tonic::Request::new(request), path, codec).await;
    Ok(answer.with_context(|| "etcd refused a request")?.into_inner())
}

async fn put(channel: Channel, key: Vec<u8>, value: Vec<u8>) -> Result<()> {
    let answer: PutResponse = call(channel, "/etcdserverpb.KV/Put", PutRequest { key, value }).await?;
    // Each acknowledged write has a revision, so an answer without one is an error.
    if answer.header.is_none_or(|h| h.revision < 1) {
        bail!("etcd answered a put without a revision");
    }
    Ok(())
}

/// Three members, and connections to their leader.
pub struct Cluster {
    _members: Processes,
    pub leader: Vec<Channel>,
}

impl Cluster {
    /// Path of the `etcd` binary, if it is installed.
    pub fn program() -> Option<PathBuf> {
        on_path("etcd")
    }

    /// Starts the members with their data below `dir` and waits for a leader.
    pub(crate) async fn start(program: &Path, dir: &Path) -> Result<Self> {
        std::fs::create_dir_all(dir).with_context(|| format!("{} cannot be made", dir.display()))?;
        let mut urls = Vec::new();
        for _ in 0..MEMBERS {
            urls.push((format!("http://{}", free_address()?), format!("http://{}", free_address()?)));
        }
        let cluster: Vec<_> = urls.iter().enumerate().map(|(n, (peer, _))| format!("m{n}={peer}")).collect();
        let cluster = cluster.join(",");
        let mut members = Processes::default();
        for (n, (peer, client)) in urls.iter().enumerate() {
            let name = format!("m{n}");
            let mut command = Command::new(program);
            command
                .arg("--name")
                .arg(&name)
                .arg("--data-dir")
                .arg(dir.join(&name))
                .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
                .args(["--listen-client-urls", client, "--advertise-client-urls", client])
                .args(["--initial-cluster", &cluster, "--initial-cluster-state", "new", "--log-level", "error"]);
            members.add(Process::spawn(dir, &format!("etcd-{name}"), &command)?);
        }
        let elected = async || {
            members.check()?;
            for (_, client) in &urls {
                if let Ok(leader) = connect_if_leader(client).await {
                    return Ok(Some(leader));
                }
            }
            Ok(None)
        };
        let leader = until_async(READY_WITHIN, "the etcd members elect a leader", elected).await?;
        Ok(Self { _members: members, leader })
    }
}

/// Runs clients that put values of `bytes` bytes, each under another key. `run` must differ from call to call.
pub(crate) async fn writes(
    leader: &[Channel],
    run: u64,
    clients: usize,
    length: Duration,
    bytes: usize,
) -> Result<LoadResult> {
    let channels = leader.to_vec();
    closed_loop(clients, length, move |client, n| {
        let channel = channels[client % channels.len()].clone();
        put(channel, new_key(run, client, n), vec![b'x'; bytes])
    })
    .await
}

/// Connections for the clients.
pub(crate) async fn connect(url: String) -> Result<Vec<Channel>> {
    let endpoint = Endpoint::from_shared(url)?.timeout(CALL_TIMEOUT).connect_timeout(CALL_TIMEOUT).tcp_nodelay(true);
    let mut channels = Vec::new();
    while channels.len() < CONNECTIONS {
        channels.push(endpoint.connect().await?);
    }
    Ok(channels)
}

/// Connections to this member if it is the leader.
async fn connect_if_leader(url: &str) -> Result<Vec<Channel>> {
    let channels = connect(url.to_owned()).await?;
    let status: StatusResponse =
        call(channels[0].clone(), "/etcdserverpb.Maintenance/Status", StatusRequest {}).await?;
    if status.leader == 0 || status.header.is_none_or(|h| h.member_id != status.leader) {
        bail!("not the leader");
    }
    Ok(channels)
}

//! One dmux Raft node in a separate process, controlled by JSON lines on its standard input.
//!
//! The state machine is a map of keys to values, like that of etcd without its history.

use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use dmux_raft_store::{Application, Listen, RestoreError, Role, Start, Store, StoreConfig};
use serde::{Deserialize, Serialize};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::transport::server::{Server, TcpIncoming};

use crate::etcd::{PutRequest, PutResponse};

const READY_WITHIN: Duration = Duration::from_secs(30);
const PROPOSE_WITHIN: Duration = Duration::from_secs(10);

/// A request from the parent, one per line.
#[derive(Debug, Serialize, Deserialize)]
pub enum NodeRequest {
    /// Open the store with these first voters, and wait until there is a leader.
    Open {
        /// Addresses by node id.
        members: BTreeMap<u64, String>,
    },
    /// Report whether this node is the leader.
    Leads,
    /// Count the keys in the local state.
    Keys,
}

/// An answer of the node, one per line.
#[derive(Debug, Serialize, Deserialize)]
pub enum NodeAnswer {
    /// First line: the node's address.
    Listening(String),
    /// The store is open and has a leader. Clients call this address.
    Ready(SocketAddr),
    /// Whether the node is the leader.
    Leads(bool),
    /// Number of keys.
    Keys(usize),
    /// The request failed.
    Failed(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Put {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Map(HashMap<Vec<u8>, Vec<u8>>);

impl Application for Map {
    type Command = Put;
    type Reply = ();
    const SNAPSHOT_VERSION: u16 = 1;

    fn apply(&mut self, _index: u64, put: Put) {
        self.0.insert(put.key, put.value);
    }

    fn snapshot(&self) -> Vec<u8> {
        // Encoding a map of byte strings never fails; `restore` would refuse an empty snapshot.
        postcard::to_stdvec(&self.0).unwrap_or_default()
    }

    fn restore(_version: u16, bytes: &[u8]) -> Result<Self, RestoreError> {
        postcard::from_bytes(bytes).map(Self).map_err(|e| RestoreError(e.to_string()))
    }
}

/// etcd's call `Put`, so that both sides have the same client.
#[derive(Clone)]
struct PutService(Store<Map>);

impl tonic::server::UnaryService<PutRequest> for PutService {
    type Response = PutResponse;
    type Future = BoxFuture<tonic::Response<PutResponse>, tonic::Status>;

    fn call(&mut self, request: tonic::Request<PutRequest>) -> Self::Future {
        let store = self.0.clone();
        let PutRequest { key, value } = request.into_inner();
        Box::pin(async move {
            match store.propose(Put { key, value }, PROPOSE_WITHIN).await {
                Ok((index, ())) => Ok(tonic::Response::new(PutResponse::at(index))),
                Err(error) => Err(tonic::Status::unavailable(error.to_string())),
            }
        })
    }
}

impl Service<http::Request<Body>> for PutService {
    type Response = http::Response<Body>;
    type Error = std::convert::Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Self::Error>> {
        Ok(()).into()
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            Ok(tonic::server::Grpc::new(tonic_prost::ProstCodec::default()).unary(service, request).await)
        })
    }
}

/// Runs a node until its standard input ends.
pub fn run(id: u64, dir: PathBuf) -> Result<()> {
    let listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).context("no free TCP port")?;
    print_answer(&NodeAnswer::Listening(listener.local_addr()?.to_string()))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut node = Node { id, dir, listener: Some(listener), store: None };
    for line in std::io::stdin().lock().lines() {
        let ask = serde_json::from_str(&line?).context("a line that is not a request")?;
        let answer = runtime.block_on(node.answer(ask)).unwrap_or_else(|e| NodeAnswer::Failed(format!("{e:#}")));
        print_answer(&answer)?;
    }
    if let Some(store) = node.store {
        runtime.block_on(store.shutdown());
    }
    Ok(())
}

fn print_answer(answer: &NodeAnswer) -> Result<()> {
    let mut out = std::io::stdout().lock();
    serde_json::to_writer(&mut out, answer)?;
    out.write_all(b"\n")?;
    out.flush().context("nobody listens any more")
}

struct Node {
    id: u64,
    dir: PathBuf,
    listener: Option<TcpListener>,
    store: Option<Store<Map>>,
}

impl Node {
    async fn answer(&mut self, ask: NodeRequest) -> Result<NodeAnswer> {
        if let NodeRequest::Open { members } = ask {
            let listener = self.listener.take().context("the store is open already")?;
            let start = Start::Bootstrap { members };
            let config = StoreConfig::new(self.id, &self.dir, Listen::Bound(listener), start);
            let store = Store::open(config, Map::default()).await?;
            store.wait_ready(READY_WITHIN).await?;
            let clients = TcpIncoming::bind((Ipv4Addr::LOCALHOST, 0).into())?.with_nodelay(Some(true));
            let address = clients.local_addr()?;
            tokio::spawn(Server::builder().serve_with_incoming(PutService(store.clone()), clients));
            self.store = Some(store);
            return Ok(NodeAnswer::Ready(address));
        }
        let store = self.store.as_ref().context("the store is not open")?;
        match ask {
            NodeRequest::Open { .. } => bail!("the store is open already"),
            NodeRequest::Leads => Ok(NodeAnswer::Leads(store.status().role == Role::Leader)),
            NodeRequest::Keys => Ok(NodeAnswer::Keys(store.read(|map| map.0.len()))),
        }
    }
}

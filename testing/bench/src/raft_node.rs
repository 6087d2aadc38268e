//! One dmux Raft node in a separate process, controlled by JSON lines on its standard input.
//!
//! The state machine is a map of keys to values, like that of etcd without its history.

use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use dmux_raft_store::{Application, Listen, RestoreError, Role, Start, Store, StoreConfig};
use serde::{Deserialize, Serialize};

use crate::load::{LoadResult, closed_loop, new_key};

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
    /// Run clients inside this process.
    Write {
        /// Part of the keys; must differ from request to request.
        run: u64,
        clients: usize,
        /// Duration.
        seconds: f64,
        /// Size of the values, bytes.
        bytes: usize,
    },
    /// Count the keys in the local state.
    Keys,
}

/// An answer of the node, one per line.
#[derive(Debug, Serialize, Deserialize)]
pub enum NodeAnswer {
    /// First line: the node's address.
    Listening(String),
    /// The store is open and has a leader.
    Ready,
    /// Whether the node is the leader.
    Leads(bool),
    /// Result of the clients.
    Wrote(LoadResult),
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
            self.store = Some(store);
            return Ok(NodeAnswer::Ready);
        }
        let store = self.store.as_ref().context("the store is not open")?;
        match ask {
            NodeRequest::Open { .. } => bail!("the store is open already"),
            NodeRequest::Leads => Ok(NodeAnswer::Leads(store.status().role == Role::Leader)),
            NodeRequest::Keys => Ok(NodeAnswer::Keys(store.read(|map| map.0.len()))),
            NodeRequest::Write { run, clients, seconds, bytes } => {
                let store = store.clone();
                let length = Duration::try_from_secs_f64(seconds)?;
                let result = closed_loop(clients, length, move |client, n| {
                    let store = store.clone();
                    let put = Put { key: new_key(run, client, n), value: vec![b'x'; bytes] };
                    async move {
                        store.propose(put, PROPOSE_WITHIN).await.map(|_| ()).map_err(|e| anyhow!("a write failed: {e}"))
                    }
                });
                Ok(NodeAnswer::Wrote(result.await?))
            }
        }
    }
}

//! Durable replicated writes: three dmux Raft nodes, and three etcd members, in turn on one disk.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{ChildStdin, ChildStdout, Command};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use dmux_lab::Process;
use dmux_lab::wait::until;

use crate::Options;
use crate::etcd;
use crate::load::LoadResult;
use crate::machine;
use crate::process::version;
use crate::raft_node::{NodeAnswer, NodeRequest};
use crate::table::{Better, Cell, Figure, Row, Section, number};

const NODES: u64 = 3;
const VALUE_BYTES: usize = 100;
const CLIENTS: [usize; 3] = [1, 64, 256];
const LEADER_WITHIN: Duration = Duration::from_secs(20);
/// Writes before the first sample, so that connections, files and caches are ready.
const WARM_UP: Duration = Duration::from_millis(300);

/// Measures the section; `dir` must be on the disk to measure.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    let program = etcd::Cluster::program();
    let peer = program.as_deref().map_or_else(|| "etcd".to_owned(), |p| format!("{}, three members", version(p)));
    let mut section = Section::new("durable Raft writes, three nodes", peer);
    let sync = machine::disk_sync(dir)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut ours = DmuxCluster::start(dir)?;
    let theirs = match &program {
        Some(program) => Some(runtime.block_on(etcd::Cluster::start(program, dir))?),
        None => None,
    };
    let length = Duration::from_secs_f64(if options.quick { 0.5 } else { 1.0 });
    let repetitions = if options.quick { 1 } else { 3 };
    let leader = runtime.block_on(etcd::connect(format!("http://{}", ours.leader()?.address)))?;
    let mut run = 0;
    for clients in CLIENTS {
        let mut samples = [const { Vec::new() }; 2];
        for repetition in 0..=repetitions {
            // Repetition 0 only warms up.
            let length = if repetition == 0 { WARM_UP } else { length };
            let leaders = [&leader].into_iter().chain(theirs.as_ref().map(|theirs| &theirs.leader));
            let results: Vec<_> = leaders
                .map(|leader| runtime.block_on(etcd::writes(leader, run, clients, length, VALUE_BYTES)))
                .collect::<Result<_>>()?;
            run += 1;
            if repetition > 0 {
                for (samples, result) in samples.iter_mut().zip(results) {
                    samples.push(result);
                }
            }
        }
        let [grpc, theirs] = samples;
        rows(&mut section, clients, &grpc, program.is_some().then_some(&theirs));
    }
    ours.check_equal()?;
    section.notes.push(format!(
        "{repetitions} repetitions of {} s each, dmux and etcd in turn; values of {VALUE_BYTES} bytes under new keys; \
         each client has one write in flight. On both sides an acknowledged write is on the disks of a majority \
         (fdatasync).",
        number(length.as_secs_f64())
    ));
    section
        .notes
        .push("One client process calls KV/Put of each leader for each write, over 8 open connections.".to_owned());
    section.notes.push(format!(
        "4 KiB append and fdatasync on the same disk just before: p50 {} µs, p99 {} µs. All six processes share one \
         disk and the processors.",
        number(sync.0),
        number(sync.1)
    ));
    Ok(section)
}

fn rows(section: &mut Section, clients: usize, grpc: &[LoadResult], theirs: Option<&Vec<LoadResult>>) {
    let cell = |results: &[LoadResult], f: fn(&LoadResult) -> f64| Cell::samples(results.iter().map(f).collect());
    let figures: [Figure<'_, LoadResult, f64>; 3] = [
        ("writes", "1/s", Better::Higher, |r| r.per_second),
        ("latency p50", "ms", Better::Lower, |r| r.p50_ms),
        ("latency p99", "ms", Better::Lower, |r| r.p99_ms),
    ];
    let plural = if clients == 1 { "client" } else { "clients" };
    for (what, unit, better, figure) in figures {
        section.rows.push(Row {
            what: format!("{what}, {clients} {plural}, over gRPC"),
            unit: unit.to_owned(),
            better,
            ours: cell(grpc, figure),
            peer: theirs.map_or_else(|| Cell::Absent("not on PATH".to_owned()), |t| cell(t, figure)),
        });
    }
}

/// Three dmux nodes, each a process.
struct DmuxCluster {
    nodes: Vec<Remote>,
}

impl DmuxCluster {
    fn start(dir: &Path) -> Result<Self> {
        let mut nodes = Vec::new();
        for id in 1..=NODES {
            nodes.push(Remote::start(id, dir)?);
        }
        let members: BTreeMap<u64, String> = (1..).zip(nodes.iter().map(|n| n.address.clone())).collect();
        // A node is ready only once the others are, so all are started before the first answer is awaited.
        for node in &mut nodes {
            node.ask(&NodeRequest::Open { members: members.clone() })?;
        }
        for node in &mut nodes {
            match node.answer()? {
                NodeAnswer::Ready(clients) => node.address = clients.to_string(),
                other => bail!("a Raft node did not start: {other:?}"),
            }
        }
        Ok(Self { nodes })
    }

    fn leader(&mut self) -> Result<&mut Remote> {
        let mut position = || -> Result<Option<usize>> {
            let mut leads = Vec::new();
            for node in &mut self.nodes {
                node.ask(&NodeRequest::Leads)?;
                leads.push(matches!(node.answer()?, NodeAnswer::Leads(true)));
            }
            let is_agreed = leads.iter().filter(|l| **l).count() == 1;
            Ok(leads.iter().position(|l| *l).filter(|_| is_agreed))
        };
        let at = until(LEADER_WITHIN, "our Raft nodes agree on a leader", || position().transpose())??;
        self.nodes.get_mut(at).context("no such node")
    }

    /// Checks that all nodes have the same number of keys, so that every counted write was replicated.
    fn check_equal(&mut self) -> Result<()> {
        let mut keys = Vec::new();
        let mut equal = || -> Result<Option<()>> {
            keys.clear();
            for node in &mut self.nodes {
                node.ask(&NodeRequest::Keys)?;
                match node.answer()? {
                    NodeAnswer::Keys(n) => keys.push(n),
                    other => bail!("a Raft node does not count its keys: {other:?}"),
                }
            }
            Ok(keys.windows(2).all(|pair| pair[0] == pair[1] && pair[0] > 0).then_some(()))
        };
        let outcome = until(LEADER_WITHIN, "our Raft nodes hold the same number of keys", || equal().transpose());
        outcome.with_context(|| format!("keys of the nodes: {keys:?}"))?
    }
}

/// A node process and its pipes.
struct Remote {
    daemon: Process,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    /// That for the other nodes until it is ready, and then that for clients.
    address: String,
}

impl Remote {
    fn start(id: u64, dir: &Path) -> Result<Self> {
        let own = std::env::current_exe().context("cannot find the path of this program")?;
        let mut command = Command::new(own);
        command.args(["internal", "raft-node", "--id", &id.to_string(), "--dir"]).arg(dir.join(format!("raft-{id}")));
        let (daemon, input, output) = Process::spawn_piped(dir, &format!("raft-{id}"), &command)?;
        let mut node = Self { daemon, input, output: BufReader::new(output), address: String::new() };
        match node.answer()? {
            NodeAnswer::Listening(address) => node.address = address,
            other => bail!("a Raft node did not start: {other:?}"),
        }
        Ok(node)
    }

    fn ask(&mut self, ask: &NodeRequest) -> Result<()> {
        let mut line = serde_json::to_vec(ask)?;
        line.push(b'\n');
        if self.input.write_all(&line).is_err() {
            self.daemon.check()?;
            bail!("a Raft node does not read its input");
        }
        Ok(())
    }

    fn answer(&mut self) -> Result<NodeAnswer> {
        let mut line = String::new();
        if self.output.read_line(&mut line)? == 0 {
            self.daemon.succeeds()?;
            self.daemon.check()?;
        }
        serde_json::from_str(&line).with_context(|| format!("unexpected output of a Raft node: {line:?}"))
    }
}

//! The machines of a run, and the faults that they have now. [`Cluster::apply`] makes processes, disks and links match
//! the list of faults, so that faults can overlap in any way.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::clients::Clients;
use super::failure::Failure;
use super::network::{Network, source_of};
use super::schedule::{Age, FIRST_VOTERS, Fault};
use super::{files, note};
use crate::common::cluster_ip;
use crate::faults::disk::DiskFaults;
use crate::faults::node::{Command, Entry, Spec, View};
use crate::faults::process::Node;

const HEARTBEAT_MS: u64 = 100;
/// Timeout of a node's requests. A write may wait for several of the slowest syncs.
const WITHIN: Duration = Duration::from_secs(15);

/// A fault of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Active {
    pub id: u64,
    pub fault: Fault,
    /// The other end of [`Fault::Severed`].
    pub peer: u64,
}

impl Active {
    fn blocks(&self, from: u64, to: u64) -> bool {
        match self.fault {
            Fault::CutOff => self.id == from || self.id == to,
            Fault::Deaf => self.id == to,
            Fault::Severed => [(from, to), (to, from)].contains(&(self.id, self.peer)),
            _ => false,
        }
    }

    fn slows(&self, from: u64, to: u64) -> bool {
        matches!(self.fault, Fault::SlowLink { .. }) && (self.id == from || self.id == to)
    }
}

struct Machine {
    spec: Spec,
    process: Option<Process>,
}

struct Process {
    node: Arc<Node>,
    is_paused: bool,
    disk: DiskFaults,
}

pub struct Cluster {
    dir: PathBuf,
    ip: Ipv4Addr,
    /// Those of retired nodes too, whose relays still lead there.
    addresses: BTreeSet<SocketAddr>,
    machines: BTreeMap<u64, Machine>,
    network: Network,
    pub clients: Clients,
    /// [`Cluster::apply`] must follow each change.
    pub faults: Vec<Active>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_all();
    }
}

impl Cluster {
    /// The first voters, which [`Cluster::apply`] starts.
    pub fn new(dir: &Path, seed: u64) -> Cluster {
        let mut cluster = Cluster {
            // The simulated disks compare it with the kernel's paths.
            dir: dir.canonicalize().unwrap(),
            ip: cluster_ip(),
            addresses: BTreeSet::new(),
            machines: BTreeMap::new(),
            network: Network::new(),
            clients: Clients::new(seed),
            faults: Vec::new(),
        };
        for _ in 0..FIRST_VOTERS {
            cluster.add(Entry::Bootstrap { members: BTreeMap::new() });
        }
        let members = cluster.advertised();
        for machine in cluster.machines.values_mut() {
            machine.spec.entry = Entry::Bootstrap { members: members.clone() };
        }
        cluster
    }

    /// Adds a machine with a new id, which [`Cluster::apply`] starts.
    pub fn add(&mut self, entry: Entry) -> u64 {
        let listen = loop {
            let free = TcpListener::bind((self.ip, 0)).unwrap().local_addr().unwrap();
            if self.addresses.insert(free) {
                break free;
            }
        };
        let id = self.addresses.len() as u64;
        let spec = Spec {
            id,
            dir: self.dir.join(id.to_string()),
            listen,
            advertise: self.network.attach(id, listen),
            source: Some(source_of(id)),
            entry,
            heartbeat_ms: HEARTBEAT_MS,
            election_slot: None,
            tls: None,
            within: WITHIN,
        };
        self.machines.insert(id, Machine { spec, process: None });
        id
    }

    /// Ends a machine for good.
    pub fn retire(&mut self, id: u64) {
        self.kill(id);
        self.machines.remove(&id);
        self.faults.retain(|active| active.id != id);
    }

    pub fn ids(&self) -> BTreeSet<u64> {
        self.machines.keys().copied().collect()
    }

    pub fn advertised(&self) -> BTreeMap<u64, String> {
        self.machines.iter().map(|(id, machine)| (*id, machine.spec.advertise.to_string())).collect()
    }

    pub fn dir_of(&self, id: u64) -> PathBuf {
        self.machines[&id].spec.dir.clone()
    }

    pub fn copy_of(&self, id: u64, age: Age) -> PathBuf {
        self.dir.join(format!("{id}-{age:?}"))
    }

    /// Copies the directory of a running node at one instant, as the snapshot of a virtual machine does.
    pub fn make_copy(&self, id: u64, age: Age) {
        let node = self.node(id).unwrap();
        node.pause(true);
        files::copy(&self.dir_of(id), &self.copy_of(id, age));
        node.pause(false);
    }

    /// The process of a node, if it can answer.
    pub fn node(&self, id: u64) -> Option<Arc<Node>> {
        let process = self.machines.get(&id)?.process.as_ref()?;
        if process.is_paused { None } else { Some(process.node.clone()) }
    }

    pub fn has(&self, id: u64, fault: Fault) -> bool {
        self.faults.iter().any(|active| active.id == id && active.fault == fault)
    }

    pub fn has_outage(&self, id: u64) -> bool {
        self.faults.iter().any(|active| active.id == id && active.fault.is_outage())
    }

    /// Kills a node's process. [`Cluster::apply`] starts another one.
    pub fn kill(&mut self, id: u64) {
        self.clients.detach(id);
        if let Some(process) = self.machines.get_mut(&id).and_then(|machine| machine.process.take()) {
            process.node.kill();
        }
    }

    pub fn kill_all(&mut self) {
        for id in self.ids() {
            self.kill(id);
        }
    }

    /// Makes links, processes and disks match the faults.
    pub fn apply(&mut self) -> Result<(), Failure> {
        let ids = self.ids();
        for &from in &ids {
            for &to in &ids {
                let is_blocked = self.faults.iter().any(|active| active.blocks(from, to));
                let is_slow = self.faults.iter().any(|active| active.slows(from, to));
                self.network.set(from, to, is_blocked, is_slow);
            }
        }
        for id in ids {
            self.apply_to_process(id)?;
        }
        Ok(())
    }

    fn apply_to_process(&mut self, id: u64) -> Result<(), Failure> {
        let disk = self.disk_of(id);
        let is_paused = self.has(id, Fault::Paused);
        let was_full = self.machines[&id].process.as_ref().is_some_and(|process| process.disk.is_full);
        if self.has(id, Fault::Killed) {
            self.kill(id);
            return Ok(());
        }
        if was_full && !disk.is_full {
            self.kill(id);
        }

        let machine = self.machines.get_mut(&id).unwrap();
        let process = match &mut machine.process {
            Some(process) => process,
            None => {
                let node = Arc::new(Node::start(&machine.spec).map_err(|why| Failure::NoStart { id, why })?);
                note(format!("node {id} has started"));
                self.clients.attach(id, &node);
                machine.process.insert(Process { node, is_paused: false, disk: DiskFaults::NONE })
            }
        };

        if process.disk != disk {
            process.disk = disk;
            let sent = process.node.send(&Command::Disk(disk));
            if !process.is_paused {
                sent.answer();
            }
        }
        if process.is_paused != is_paused {
            process.is_paused = is_paused;
            process.node.pause(is_paused);
        }
        Ok(())
    }

    fn disk_of(&self, id: u64) -> DiskFaults {
        let mut disk = DiskFaults::NONE;
        for active in self.faults.iter().filter(|active| active.id == id) {
            match active.fault {
                Fault::SlowDisk(delay) => disk.delay = disk.delay.max(delay),
                Fault::HungDisk => disk.is_hung = true,
                Fault::FullDisk => disk.is_full = true,
                _ => {}
            }
        }
        disk
    }

    /// The views of the nodes that run. Fails if a process has panicked or ended, or does not answer.
    pub fn views(&self) -> Result<BTreeMap<u64, View>, Failure> {
        let mut views = BTreeMap::new();
        for id in self.ids() {
            let Some(node) = self.node(id) else { continue };
            let view = node.view();
            if let Some(message) = node.panic() {
                return Err(Failure::Panic { id, message });
            }
            if let Some(status) = node.exit_status() {
                return Err(Failure::Stopped { id, why: status.to_string() });
            }
            views.insert(id, view.ok_or(Failure::Silent { id })?);
        }
        Ok(views)
    }

    /// The faults and the nodes' views, for the report of a failure.
    pub fn describe(&self) -> String {
        let mut text = format!("faults: {:?}", self.faults);
        for id in self.ids() {
            write!(text, "\nnode {id}: {:?}", self.node(id).and_then(|node| node.view())).unwrap();
        }
        text
    }
}

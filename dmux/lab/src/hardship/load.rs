//! The traffic and the processes that make a hardship, beside the quality of the lines.

use std::fs;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::ensure;
use rustix::process::{Pid, Signal, kill_process};

use super::Hardship;
use super::world::{FLOODED_GROUP, LAN_SINK, SINK_PORT, World};
use crate::cloud::INTERNET;
use crate::namespace::NetNamespace;

const BUSY_THREADS_PER_CPU: usize = 4;
/// Senders of a flood to each gateway, and their flows.
const FLOODERS: usize = 2;
const FLOWS_PER_FLOODER: usize = 200;
/// A line that has held no frame for this long, and dropped none, has caused no hardship.
const NOTICEABLE_DELAY: Duration = Duration::from_millis(300);

pub(super) struct Load {
    hardship: Hardship,
    is_over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    paused: Vec<Pid>,
    /// Packets of the flood at g1: those sent, and those that have reached their server.
    flood_sent: Arc<AtomicU64>,
    flood_received: Arc<AtomicU64>,
}

impl Load {
    pub fn start(world: &World, hardship: Hardship) -> anyhow::Result<Self> {
        let mut load = Self {
            hardship,
            is_over: Arc::default(),
            threads: Vec::new(),
            paused: Vec::new(),
            flood_sent: Arc::default(),
            flood_received: Arc::default(),
        };

        match hardship {
            Hardship::Saturation => {
                for machine in world.machines(&["desk", "home"]) {
                    load.upload(machine, INTERNET)?;
                }
                for machine in world.machines(&["lan"]) {
                    load.upload(machine, LAN_SINK)?;
                }
            }
            Hardship::Flood => load.flood(world)?,
            Hardship::BusyCpus => {
                for _ in 0..BUSY_THREADS_PER_CPU * std::thread::available_parallelism()?.get() {
                    load.repeat(std::hint::spin_loop);
                }
            }
            Hardship::Pause => {
                for machine in world.machines(&["g1", "berlin"]) {
                    load.paused.extend(processes_on(machine)?);
                }
                load.signal(Signal::STOP);
            }
            Hardship::RoundTrip(_) | Hardship::Loss => {}
        }
        Ok(load)
    }

    /// Ends the load. Fails if the hardship was none.
    pub fn stop(mut self, world: &World) -> anyhow::Result<()> {
        self.is_over.store(true, Ordering::Relaxed);
        self.signal(Signal::CONT);
        for thread in self.threads.drain(..) {
            ensure!(thread.join().is_ok(), "a source of the load has failed");
        }

        let has_had_effect = match self.hardship {
            Hardship::Saturation | Hardship::RoundTrip(_) | Hardship::Loss => {
                world.site_line().has_hindered(NOTICEABLE_DELAY)
            }
            Hardship::Flood => {
                let received = self.flood_received.load(Ordering::Relaxed);
                received > 0 && received < self.flood_sent.load(Ordering::Relaxed) * 9 / 10
            }
            Hardship::Pause => !self.paused.is_empty(),
            Hardship::BusyCpus => true,
        };
        ensure!(has_had_effect, "\"{}\" was no hardship for this machine", self.hardship);
        Ok(())
    }

    /// Runs a step again and again, in a thread of its own.
    fn repeat(&mut self, mut step: impl FnMut() + Send + 'static) {
        let is_over = self.is_over.clone();
        self.threads.push(std::thread::spawn(move || {
            while !is_over.load(Ordering::Relaxed) {
                step();
            }
        }));
    }

    fn signal(&self, signal: Signal) {
        for process in &self.paused {
            // A short-lived child of a daemon may have ended.
            let _ = kill_process(*process, signal);
        }
    }

    /// Sends from a machine to an address of this namespace, as fast as TCP can.
    fn upload(&mut self, machine: &NetNamespace, to: Ipv4Addr) -> anyhow::Result<()> {
        let listener = TcpListener::bind((to, 0))?;
        let sink = listener.local_addr()?;
        std::thread::spawn(move || io::copy(&mut listener.accept()?.0, &mut io::sink()));

        let mut stream = machine.run(move || TcpStream::connect(sink))??;
        rustix::net::sockopt::set_tcp_congestion(&stream, "cubic")?;
        // What is left in the socket's buffer at the end would go on filling the line.
        rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
        stream.set_write_timeout(Some(Duration::from_millis(50)))?;
        self.repeat(move || drop(stream.write(&[0; 16_384])));
        Ok(())
    }

    fn flood(&mut self, world: &World) -> anyhow::Result<()> {
        for server in world.machines(&["r7"]) {
            let sink = server.run(|| UdpSocket::bind(("0.0.0.0", SINK_PORT)))??;
            sink.set_read_timeout(Some(Duration::from_millis(50)))?;
            let received = self.flood_received.clone();
            self.repeat(move || {
                if sink.recv(&mut [0]).is_ok() {
                    received.fetch_add(1, Ordering::Relaxed);
                }
            });
        }

        for machine in world.machines(&["flooder"]) {
            self.flood_from(machine, FLOODED_GROUP.into(), &self.flood_sent.clone())?;
        }
        if let Some(berlin) = world.address("berlin") {
            for machine in world.machines(&["laptop"]) {
                self.flood_from(machine, (berlin, SINK_PORT).into(), &Arc::default())?;
            }
        }
        Ok(())
    }

    fn flood_from(&mut self, machine: &NetNamespace, to: SocketAddr, sent: &Arc<AtomicU64>) -> anyhow::Result<()> {
        for _ in 0..FLOODERS {
            let open = || (0..FLOWS_PER_FLOODER).map(|_| UdpSocket::bind("0.0.0.0:0")).collect::<io::Result<Vec<_>>>();
            let sockets = machine.run(open)??;
            let sent = sent.clone();
            self.repeat(move || {
                let count = sockets.iter().filter(|socket| socket.send_to(b"?", to).is_ok()).count();
                sent.fetch_add(count as u64, Ordering::Relaxed);
            });
        }
        Ok(())
    }
}

/// The programs on a machine of the lab, with their children. The lab has started all that have its network namespace.
fn processes_on(machine: &NetNamespace) -> anyhow::Result<Vec<Pid>> {
    let namespace = machine.run(|| fs::read_link("/proc/thread-self/ns/net"))??;

    let mut processes = Vec::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw);
        if fs::read_link(entry.path().join("ns/net")).is_ok_and(|of_process| of_process == namespace) {
            processes.extend(pid);
        }
    }
    Ok(processes)
}

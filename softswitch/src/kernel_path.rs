//! A switch's [kernel path](crate::pipeline::internal::kernel), shared by its workers, its ports and the server.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Once};

use dmux_kernel::bpf::program::IngressClassifier;
use dmux_kernel::socket::get_option;
use parking_lot::Mutex;

use crate::pipeline::internal::kernel::{KernelFlows, Maps, PortTotals, port};
use crate::pipeline::{Dataplane, Worker};

/// Of asm-generic/socket.h (Linux 5.14).
const SO_NETNS_COOKIE: i32 = 71;

type Pipeline = Arc<dyn AsRef<Dataplane> + Send + Sync>;

pub(crate) struct KernelPath {
    pub(crate) maps: Arc<Maps>,
    state: Mutex<State>,
    bypass_warning: Once,
}

struct State {
    flows: KernelFlows,
    live: Option<Pipeline>,
    pauses: usize,
    /// The network namespace of each port. The kernel sends packets only within one.
    namespaces: BTreeMap<u16, u64>,
}

impl State {
    fn revoke_all(&mut self) {
        if let Some(live) = self.live.as_deref() {
            self.flows.revoke_all(live.as_ref());
        }
    }
}

/// A time in which the workers get all packets.
pub(crate) struct Pause<'a>(&'a KernelPath);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.state.lock().pauses -= 1;
    }
}

impl std::fmt::Debug for KernelPath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KernelPath").finish_non_exhaustive()
    }
}

impl KernelPath {
    pub(crate) fn new(now_ns: impl Fn() -> u64) -> io::Result<Self> {
        let flows = KernelFlows::new(now_ns)?;
        let maps = Arc::clone(&flows.maps);
        let state = Mutex::new(State { flows, live: None, pauses: 0, namespaces: BTreeMap::new() });
        Ok(Self { maps, state, bypass_warning: Once::new() })
    }

    pub(crate) fn set_pipeline(&self, live: Pipeline) {
        let mut state = self.state.lock();
        state.revoke_all();
        state.live = Some(live);
    }

    pub(crate) fn pause(&self) -> Pause<'_> {
        let mut state = self.state.lock();
        state.pauses += 1;
        state.revoke_all();
        Pause(self)
    }

    /// Brings the program's counters up to date, and returns those of the ports.
    pub(crate) fn collect(&self) -> BTreeMap<u16, PortTotals> {
        if self.maps.is_bypassed() {
            let why = "its tc filter was removed, or another one takes its packets";
            let remedy = "check `tc filter show dev NAME ingress`, and restart the switch";
            self.bypass_warning.call_once(|| tracing::warn!("the kernel path is off, because {why}: {remedy}"));
        }

        let State { flows, live, .. } = &mut *self.state.lock();
        if let Some(live) = live.as_deref() {
            flows.collect(live.as_ref());
        }
        flows.totals.clone()
    }

    /// As [`KernelFlows::offer`]. `None` if it is not possible now: a worker never waits.
    pub(crate) fn offer(&self, worker: &mut Worker, dataplane: &Dataplane, ingress: u16, frame: &[u8]) -> Option<bool> {
        let State { flows, live, pauses, namespaces } = &mut *self.state.try_lock()?;
        if *pauses > 0 || !std::ptr::eq(live.as_deref()?.as_ref(), dataplane) {
            return None;
        }

        let own = namespaces.get(&ingress)?;
        let now_us = dataplane.clock().now_us();
        Some(
            flows.offer(&mut worker.batch(dataplane), ingress, frame, now_us, |egress| {
                namespaces.get(&egress) == Some(own)
            }),
        )
    }

    /// Opens the path for a port's interface, which `socket` shares a network namespace with.
    pub(crate) fn open(self: &Arc<Self>, number: u16, interface: i32, socket: &OwnedFd) -> io::Result<KernelPort> {
        let words = self.maps.port(number).ok_or_else(|| io::Error::other("its number has more than nine bits"))?;
        let mut namespace = [0u64];
        get_option(socket, libc::SOL_SOCKET, SO_NETNS_COOKIE, &mut namespace)?;
        let program = self.state.lock().flows.classifier()?;
        let classifier = IngressClassifier::attach(&program, interface)?;

        self.state.lock().namespaces.insert(number, namespace[0]);
        words[port::INTERFACE].store(interface.cast_unsigned().into(), Relaxed);
        Ok(KernelPort { path: Arc::clone(self), number, _classifier: classifier })
    }
}

/// A port's part of the path, until it is dropped.
pub(crate) struct KernelPort {
    path: Arc<KernelPath>,
    number: u16,
    _classifier: IngressClassifier,
}

impl KernelPort {
    /// Replaces the filters of the port's sockets. Packets to the `local` addresses are this machine's.
    pub(crate) fn filter(&self, sockets: &[OwnedFd], local: &[Ipv4Addr]) -> io::Result<()> {
        let program = self.path.state.lock().flows.filter(self.number, local)?;
        sockets.iter().try_for_each(|socket| program.filter(socket))
    }

    pub(crate) fn set_longest_frame(&self, bytes: usize) {
        self.set(port::LONGEST, bytes as u64);
    }

    fn set(&self, word: usize, value: u64) {
        if let Some(words) = self.path.maps.port(self.number) {
            words[word].store(value, Relaxed);
        }
    }
}

impl Drop for KernelPort {
    fn drop(&mut self) {
        let mut state = self.path.state.lock();
        state.namespaces.remove(&self.number);
        state.revoke_all();
        self.set(port::LONGEST, 0);
        self.set(port::INTERFACE, 0);
    }
}

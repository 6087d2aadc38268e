//! dmux's own software switch, run in this process as one kind of `Target`. Its ports are queues in memory, and its
//! P4Runtime server listens on a free port of the loopback interface. `Target` sends it frames, and then polls it for
//! the frames that it has sent.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dmux_softswitch::pipeline::FlowCaching;
use dmux_softswitch::ports::LinkConfig;
use dmux_softswitch::{MemoryPort, Switch};
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use super::{CPU_PORT, DEVICE_ID, FRAME_TIMEOUT, Frame};

thread_local! {
    static CACHING: Cell<FlowCaching> = const { Cell::new(FlowCaching::On) };
}

/// Sets the mode of the flow cache, which lets a packet repeat the result of an earlier one of its flow. It applies to
/// the switches that this thread starts from now on.
pub fn set_flow_cache(caching: FlowCaching) {
    CACHING.set(caching);
}

/// A switch with ports in memory.
pub(super) struct EmbeddedSwitch {
    switch: Arc<Switch>,
    ports: BTreeMap<u16, MemoryPort>,
    /// Number of frames that were sent to it.
    sent: u64,
    /// Ends the server when dropped.
    _stop: oneshot::Sender<()>,
}

impl EmbeddedSwitch {
    /// Starts the switch. Returns the address of its P4Runtime server.
    pub(super) async fn start(ports: &[u16]) -> Result<(Self, String)> {
        let switch =
            Arc::new(Switch::builder(DEVICE_ID, CPU_PORT).flow_cache(CACHING.get()).compile_at_load().start()?);
        let mut ends = BTreeMap::new();
        for port in ports.iter().filter(|p| **p != CPU_PORT) {
            ends.insert(*port, switch.add_memory_port(*port, &LinkConfig::default())?);
        }

        let listener = TcpListener::bind("127.0.0.1:0").await.context("no port for the P4Runtime server")?;
        let address = listener.local_addr()?.to_string();
        let (stop, stopped) = oneshot::channel::<()>();
        let served = Arc::clone(&switch);
        tokio::spawn(async move {
            // An error ends the sessions, which report it.
            let _ = served.serve(listener, async { drop(stopped.await) }).await;
        });
        Ok((Self { switch, ports: ends, sent: 0, _stop: stop }, address))
    }

    /// Sends frames in order. The switch polls its ports in any order, so a frame for another port is sent only after
    /// the earlier ones were taken.
    pub(super) async fn send(&mut self, frames: &[Frame]) -> Result<()> {
        let mut last_port = None;
        let deadline = Instant::now() + FRAME_TIMEOUT;
        for (port, frame) in frames {
            while last_port.is_some_and(|last_port| last_port != *port) && !self.has_taken_all() {
                ensure!(Instant::now() < deadline, "the switch does not take frames");
                tokio::time::sleep(Duration::from_micros(200)).await;
            }

            last_port = Some(*port);
            let end = self.ports.get(port).with_context(|| format!("port {port} was not made"))?;
            ensure!(end.send(frame), "port {port} takes no more frames");
            self.sent += 1;
        }
        Ok(())
    }

    /// Whether the switch has taken all sent frames.
    pub(super) fn has_taken_all(&self) -> bool {
        let received: u64 = self.switch.port_statistics().values().map(|p| p.received_frames).sum();
        received >= self.sent
    }

    /// Collects the frames that were sent by the switch.
    pub(super) fn collect(&mut self, out: &mut Vec<Frame>) {
        for (number, port) in &self.ports {
            while let Some(frame) = port.receive(Duration::ZERO) {
                out.push((*number, frame));
            }
        }
    }
}

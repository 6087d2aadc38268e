//! A port without a pipeline, which connects a switch in another process to a lab's links, or is the CPU port of a
//! Tofino. Not for direct use.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::carrier::Carrier;
use super::files::Replay;
use super::observer::Observer;
use super::tx::TxPort;
use super::{Device, Observe, PortError, PortSpec, RECEIVE_BUDGET, Receive};

/// Interval at which [`Cable::run_while_up`] polls the interface.
const CARRIER_POLL: Duration = Duration::from_millis(200);

/// An open port, with its emulated link and its capture.
pub struct Cable {
    /// Before `receive`, which closes the descriptors.
    readiness: Vec<AsyncFd<RawFd>>,
    receive: Box<dyn Receive>,
    transmit: TxPort,
    carrier: Option<Carrier>,
}

impl Cable {
    /// Opens a port. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The device or the capture cannot be opened.
    pub fn open(spec: &PortSpec) -> Result<Self, PortError> {
        let failed = |error| PortError::io(format!("port {spec} cannot be polled"), error);
        let observer = Observer::new(spec, &Observe::default())?;
        let mut opened = super::open(&spec.device, &Replay::default(), 1, 1)?;
        let halves = opened.receive.pop().zip(opened.transmit.pop());
        let (receive, device) = halves.ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
        // SAFETY: `receive` owns the descriptors, and is dropped after their registrations.
        let register = |fd| unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }.map_err(io::Error::from);
        let readiness = receive.descriptors().into_iter().map(register).collect::<io::Result<_>>().map_err(failed)?;
        let transmit = TxPort::new(device, &spec.link, observer, Arc::default());
        Ok(Self { readiness, receive, transmit, carrier: opened.carrier })
    }

    /// Sends the frames of the switch until their channel is closed, and passes received ones to `deliver`.
    pub async fn run(mut self, mut frames: mpsc::Receiver<Vec<u8>>, mut deliver: impl FnMut(&[u8])) {
        let began = Instant::now();
        let now = || u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        loop {
            let due = self.transmit.next_deadline().map(|due| began + Duration::from_nanos(due));
            tokio::select! {
                frame = frames.recv() => match frame {
                    Some(frame) => self.transmit.send(now(), &frame),
                    None => return,
                },
                () = readable(&self.readiness) => self.receive_all(&mut deliver),
                () = tokio::time::sleep_until(due.unwrap_or(began)), if due.is_some() => {}
            }
            self.transmit.drive(now());
            self.transmit.idle();
        }
    }

    /// Whether the port's interface is up and has a link. Ports of other kinds always are.
    #[doc(hidden)]
    pub fn is_up(&self) -> bool {
        self.carrier.as_ref().is_none_or(Carrier::is_up)
    }

    /// Like [`run`](Self::run), but also returns when the port's interface goes down or is replaced.
    #[doc(hidden)]
    pub async fn run_while_up(mut self, frames: mpsc::Receiver<Vec<u8>>, deliver: impl FnMut(&[u8])) {
        let carrier = self.carrier.take();
        tokio::select! {
            () = self.run(frames, deliver) => {}
            () = lost(carrier) => {}
        }
    }

    fn receive_all(&mut self, deliver: &mut impl FnMut(&[u8])) {
        let mut pass = |frame: &[u8]| {
            self.transmit.observer.iter_mut().for_each(|observer| observer.received(frame));
            deliver(frame);
        };
        self.receive.clear_error();
        while self.receive.receive(RECEIVE_BUDGET, &mut pass) > 0 {}
    }
}

/// Waits until the interface is down or replaced.
async fn lost(carrier: Option<Carrier>) {
    let Some(carrier) = carrier else { return std::future::pending().await };
    while carrier.is_up() && carrier.is_attached() {
        tokio::time::sleep(CARRIER_POLL).await;
    }
}

/// Forwards all frames of one device to another, as the baseline of benchmarks. It never sleeps.
///
/// # Errors
/// A device cannot be opened.
pub fn forward(from: &Device, to: &Device, on_open: impl FnOnce()) -> Result<Infallible, PortError> {
    let mut from = super::open(from, &Replay::default(), 1, 1)?;
    let mut to = super::open(to, &Replay::default(), 1, 1)?;
    on_open();
    loop {
        for (receive, transmit) in from.receive.iter_mut().zip(&mut to.transmit) {
            if receive.receive(RECEIVE_BUDGET, &mut |frame: &[u8]| transmit.transmit(frame)) > 0 {
                transmit.flush();
            }
        }
    }
}

/// Waits for the next frame at any descriptor. The caller has to take all frames.
async fn readable(descriptors: &[AsyncFd<RawFd>]) {
    poll_fn(|context| {
        for descriptor in descriptors {
            if let Poll::Ready(Ok(mut ready)) = descriptor.poll_read_ready(context) {
                ready.clear_ready();
                return Poll::Ready(());
            }
        }
        Poll::Pending
    })
    .await;
}

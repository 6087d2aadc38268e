//! Makes a QUIC connection resume within a second after an outage of the network has ended. Both ends of a connection
//! use this module.
//!
//! QUIC doubles the interval of its own probes without a bound (RFC 9002 §6.2.1), and a full congestion window holds
//! back all other packets, keepalives included. So each connection has a task, [`probe_while_unanswered`], that gives
//! it something to send, and a congestion controller that lets this pass.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, Cubic};
use quinn_proto::RttEstimator;
use tokio::time::timeout;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// When nothing has been sent for this long, the congestion window opens for one transmission. This is shorter than
/// [`PROBE_INTERVAL`], so the window is open for each probe.
const OPEN_WINDOW_AFTER: Duration = Duration::from_millis(400);

/// Makes a connection with this receive window send something while it gets no answers.
pub async fn probe_while_unanswered(connection: quinn::Connection, mut window: u32) {
    let mut before = connection.stats();
    let mut is_unanswered = false;
    while timeout(PROBE_INTERVAL, connection.closed()).await.is_err() {
        let now = connection.stats();
        // A datagram is unanswered from the interval in which it is sent until anything is received.
        let is_silent = now.udp_rx.datagrams == before.udp_rx.datagrams;
        is_unanswered = is_silent && (is_unanswered || now.udp_tx.datagrams > before.udp_tx.datagrams);
        before = now;
        if is_unanswered {
            // quinn has no call for a ping, but a larger window needs an acknowledgement, too.
            window = window.saturating_add(1);
            connection.set_receive_window(window.into());
        }
    }
}

/// Makes the congestion controller of each connection.
pub struct ProbingCubicFactory;

impl ControllerFactory for ProbingCubicFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(ProbingCubic { cubic: Cubic::new(Arc::default(), now, mtu), sent_at: now })
    }
}

/// CUBIC, except that the window is unlimited when nothing has been sent for [`OPEN_WINDOW_AFTER`].
#[derive(Clone)]
struct ProbingCubic {
    cubic: Cubic,
    sent_at: Instant,
}

impl Controller for ProbingCubic {
    fn window(&self) -> u64 {
        // quinn's times come from tokio's clock, which tests may pause.
        if tokio::time::Instant::from_std(self.sent_at).elapsed() >= OPEN_WINDOW_AFTER {
            u32::MAX.into()
        } else {
            self.cubic.window()
        }
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, number: u64) {
        self.sent_at = now;
        self.cubic.on_sent(now, bytes, number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

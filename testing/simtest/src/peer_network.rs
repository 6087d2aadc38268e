//! The connections between the controllers of different clusters, which *peer* to share their routers. Each simulated
//! controller gets a [`PeerNetwork`] in place of TCP and TLS.
//!
//! A connection is a pair of byte streams in memory. A task copies between them, with the latencies and faults of
//! [`Net`]. Each end is handed the other's certificates, as TLS would do.

use std::sync::Arc;
use std::time::Duration;

use dmux_controller::peering::{Connection, Dial, Dialled};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::time::sleep;

use crate::net::Net;
use crate::topology::Site;

/// The buffer of each end, in bytes.
const BUFFER: usize = 64 << 10;

/// Pause before data that cannot arrive is sent again, and the number of attempts.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(400);
const MAX_RETRANSMISSIONS: usize = 50;

/// The network of one controller. The address of a listener is the number of its site.
pub struct PeerNetwork {
    pub net: Arc<Net>,
    pub site: Site,
    /// The certificates that the controller presents.
    pub chain: Vec<Vec<u8>>,
}

impl Dial for PeerNetwork {
    fn dial(&self, address: &str) -> Dialled {
        let net = self.net.clone();
        let from = self.site;
        let own_chain = self.chain.clone();
        let to = address.parse::<Site>();
        Box::pin(async move {
            let to = to.map_err(|error| error.to_string())?;

            // The handshakes of TCP and TLS take two round trips.
            for (from, to) in [(from, to), (to, from), (from, to), (to, from)] {
                if !travel(&net, from, to).await {
                    return Err("the connection has timed out".into());
                }
            }
            let listener = net.peer_listener(to).ok_or("the port is closed")?;

            // dialler ── near │ near_end ── `carry`, in both directions ── far_end │ far ── listener
            let (near, near_end) = duplex(BUFFER);
            let (far, far_end) = duplex(BUFFER);
            listener.accepted.send(Connection::new(far, own_chain)).await.map_err(|_| "the connection is refused")?;
            let (from_near, to_near) = split(near_end);
            let (from_far, to_far) = split(far_end);
            tokio::spawn(async move {
                tokio::join!(carry(&net, (from, to), from_near, to_far), carry(&net, (to, from), from_far, to_near));
            });
            Ok(Connection::new(near, listener.chain))
        })
    }
}

/// Waits until a segment has arrived. Returns `false` if it never does.
async fn travel(net: &Net, from: Site, to: Site) -> bool {
    net.wait_while_hung(from).await;
    for _ in 0..MAX_RETRANSMISSIONS {
        if let Some(latency) = net.stream_latency(from, to) {
            sleep(latency).await;
            net.wait_while_hung(to).await;
            return true;
        }
        sleep(RETRANSMIT_AFTER).await;
    }
    false
}

/// Carries one direction of a connection to its end.
async fn carry(
    net: &Net,
    (from, to): (Site, Site),
    mut source: ReadHalf<DuplexStream>,
    mut sink: WriteHalf<DuplexStream>,
) {
    let mut bytes = Vec::with_capacity(BUFFER);
    while matches!(source.read_buf(&mut bytes).await, Ok(1..)) {
        if !travel(net, from, to).await || sink.write_all(&bytes).await.is_err() {
            break;
        }
        bytes.clear();
    }
    // The other end may be gone.
    let _ = sink.shutdown().await;
}

//! The metalink that carries a client's packets while its access LAN offers one.
//!
//! A *metalink* is a link with a reserved rate between this host and the LAN's gateway, held by a lease. [`Lan`] finds
//! the gateway, renews leases and queues packets, for any number of metalinks. [`Metalink`] narrows it to the one that
//! a tunnel uses, for `paths.rs` and `send.rs`. Each `tell` below receives the LAN's events.

use std::io;
use std::time::Duration;

use dmux_host_access::queue::Lane;
use dmux_host_access::{AccessPort, Checks, EndpointCore, Event, Lan, MetalinkProblem, NotSent, WakeReason};
use dmux_host_base::credentials::Credentials;
use tokio::sync::watch;
use tokio::time::timeout;

/// Number of the connection. The endpoint may have several.
const CONNECTION: usize = 0;
/// Packets leave the metalink this long before its lease ends, so that those in flight arrive.
const MARGIN: Duration = Duration::from_secs(1);

/// The access LAN's side of a tunnel.
#[derive(Debug)]
pub(super) struct Metalink {
    lan: Lan,
}

impl Metalink {
    pub(super) fn new(core: EndpointCore, port: AccessPort) -> Self {
        Self { lan: Lan::new(core, port, Checks::WhenUnanswered) }
    }

    /// Uses renewed credentials from this channel.
    pub(super) fn renewed_by(&mut self, credentials: watch::Receiver<Credentials>) {
        self.lan.renewed_by(credentials);
    }

    /// Starts to look for the gateway.
    pub(super) async fn start(&mut self, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        self.lan.start(tell).await
    }

    /// Releases the metalink, if the gateway answers.
    pub(super) async fn leave(mut self, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        self.lan.stop(tell).await?;
        while !self.lan.is_stopped() {
            let woken = self.lan.wait().await?;
            self.lan.proceed(woken, tell).await?;
        }
        Ok(())
    }

    /// Waits until [`proceed`](Self::proceed) has something to do. May be cancelled without loss.
    pub(super) async fn wait(&mut self) -> io::Result<WakeReason> {
        // The wait also ends when the lease enters its margin, so that the run loop changes to the tunnel in time.
        let usable_until = self.lan.held(CONNECTION).map(|held| held.until.saturating_sub(MARGIN));
        let now = self.lan.elapsed();
        let limit = match usable_until {
            Some(until) if until > now => until.saturating_sub(now),
            _ => Duration::MAX,
        };
        timeout(limit, self.lan.wait()).await.unwrap_or(Ok(WakeReason::Due))
    }

    /// The packet that has ended the wait, if it has arrived over the metalink.
    pub(super) fn delivered(&self, woken: &WakeReason) -> Option<&[u8]> {
        let (connection, packet) = self.lan.delivered(woken)?;
        if connection == CONNECTION { Some(packet) } else { None }
    }

    /// Handles what [`wait`](Self::wait) returned. Call it after each wait.
    pub(super) async fn proceed(
        &mut self,
        woken: WakeReason,
        tell: &mut impl FnMut(Duration, &Event),
    ) -> io::Result<()> {
        self.lan.proceed(woken, tell).await
    }

    /// Sets whether packets could take the tunnel. If not, they stay on a silent metalink.
    pub(super) fn set_has_tunnel(&mut self, has_tunnel: bool) {
        self.lan.set_checks(if has_tunnel { Checks::WhenUnanswered } else { Checks::WithoutTunnel });
    }

    /// Whether the client should send a packet that its router answers, to test the metalink. True once for each
    /// occasion.
    pub(super) fn take_probe(&mut self) -> bool {
        self.lan.take_probe()
    }

    /// The reason why the metalink is missing or does not work, if there is one.
    pub(super) fn problem(&self) -> Option<MetalinkProblem> {
        self.lan.problem(CONNECTION)
    }

    /// Whether the metalink is usable: it is active, and answers or is the only path.
    pub(super) fn is_usable(&self) -> bool {
        let lasts = self.lan.held(CONNECTION).is_some_and(|held| held.until > self.lan.elapsed() + MARGIN);
        lasts && !self.lan.is_silent(CONNECTION)
    }

    /// Queues a packet, which encryption will make `growth` bytes longer. Returns the MTU if the packet exceeds it.
    pub(super) fn enqueue(&mut self, packet: &[u8], lane: Lane, growth: usize) -> Option<usize> {
        match self.lan.enqueue(CONNECTION, packet, lane, growth) {
            Err(NotSent::TooLong { mtu }) => Some(mtu),
            Ok(()) | Err(NotSent::NoMetalink) => None,
        }
    }

    /// Sends the queued packets that the rate allows now. `finish` encrypts data, or drops it by returning `None`.
    pub(super) async fn send_queued(&mut self, finish: impl FnMut(Vec<u8>) -> Option<Vec<u8>>) -> io::Result<()> {
        self.lan.send_queued(finish).await
    }

    /// Packets of the applications that were queued when the metalink ended. They are not encrypted yet.
    pub(super) fn take_undelivered(&mut self) -> Vec<Vec<u8>> {
        self.lan.take_undelivered().into_iter().map(|(_, packet)| packet).collect()
    }
}

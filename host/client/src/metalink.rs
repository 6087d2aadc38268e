//! The metalink that carries a client's packets while its access LAN offers one.
//!
//! A *metalink* is a link with a reserved rate between this host and the LAN's gateway, held by a lease. [`Lan`] finds
//! the gateway, renews leases and queues packets, for any number of metalinks. [`Metalink`] narrows it to the one that
//! a tunnel uses, for `paths.rs` and `send.rs`. Each `tell` below receives the LAN's events.
//!
//! The *tunnel* is the other path, by UDP. A metalink is *silent* when neither gateway nor router answers on it.

use std::io;
use std::time::Duration;

use dmux_host_access::queue::Lane;
use dmux_host_access::{AccessPort, Checks, EndpointCore, Event, Lan, MetalinkProblem, NotSent, WakeReason};
use dmux_host_base::credentials::Credentials;
use tokio::sync::watch;
use tokio::time::timeout;

/// [`Lan`] numbers its metalinks in the order of their configuration. The tunnel uses only the first.
const FIRST_CONNECTION: usize = 0;
/// Packets leave the metalink this long before its lease ends, so that those in flight arrive.
const LEASE_MARGIN: Duration = Duration::from_secs(1);

/// The access LAN's side of a tunnel.
#[derive(Debug)]
pub(super) struct Metalink {
    access_lan: Lan,
}

impl Metalink {
    pub(super) fn new(core: EndpointCore, port: AccessPort) -> Self {
        Self { access_lan: Lan::new(core, port, Checks::WhenUnanswered) }
    }

    /// Uses renewed credentials from this channel.
    pub(super) fn renewed_by(&mut self, credentials: watch::Receiver<Credentials>) {
        self.access_lan.renewed_by(credentials);
    }

    /// Starts to look for the gateway.
    pub(super) async fn start(&mut self, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        self.access_lan.start(tell).await
    }

    /// Releases the metalink, if the gateway answers.
    pub(super) async fn leave(mut self, tell: &mut impl FnMut(Duration, &Event)) -> io::Result<()> {
        self.access_lan.stop(tell).await?;
        while !self.access_lan.is_stopped() {
            let woken = self.access_lan.wait().await?;
            self.access_lan.proceed(woken, tell).await?;
        }
        Ok(())
    }

    /// Waits until [`proceed`](Self::proceed) has something to do. May be cancelled without loss.
    pub(super) async fn wait(&mut self) -> io::Result<WakeReason> {
        // The wait also ends when the lease enters its margin, so that the run loop changes to the tunnel in time.
        let usable_until = self.access_lan.held(FIRST_CONNECTION).map(|held| held.until.saturating_sub(LEASE_MARGIN));
        let now = self.access_lan.elapsed();
        let limit = match usable_until {
            Some(until) if until > now => until.saturating_sub(now),
            _ => Duration::MAX,
        };
        timeout(limit, self.access_lan.wait()).await.unwrap_or(Ok(WakeReason::Due))
    }

    /// The packet that has ended the wait, if it has arrived over the metalink.
    pub(super) fn delivered(&self, woken: &WakeReason) -> Option<&[u8]> {
        let (connection, packet) = self.access_lan.delivered(woken)?;
        if connection == FIRST_CONNECTION { Some(packet) } else { None }
    }

    /// Handles what [`wait`](Self::wait) returned. Call it after each wait.
    pub(super) async fn proceed(
        &mut self,
        woken: WakeReason,
        tell: &mut impl FnMut(Duration, &Event),
    ) -> io::Result<()> {
        self.access_lan.proceed(woken, tell).await
    }

    /// Sets whether packets could take the tunnel. If not, they stay on a silent metalink.
    pub(super) fn set_has_tunnel(&mut self, has_tunnel: bool) {
        self.access_lan.set_checks(if has_tunnel { Checks::WhenUnanswered } else { Checks::WithoutTunnel });
    }

    /// Whether the client should send a packet that its router answers, to test the metalink. True once for each
    /// occasion.
    pub(super) fn take_probe(&mut self) -> bool {
        self.access_lan.take_probe()
    }

    /// The reason why the metalink is missing or does not work, if there is one.
    pub(super) fn problem(&self) -> Option<MetalinkProblem> {
        self.access_lan.problem(FIRST_CONNECTION)
    }

    /// Whether the metalink is usable: it is active, and answers or is the only path.
    pub(super) fn is_usable(&self) -> bool {
        let has_lease = self
            .access_lan
            .held(FIRST_CONNECTION)
            .is_some_and(|held| held.until > self.access_lan.elapsed() + LEASE_MARGIN);
        has_lease && !self.access_lan.is_silent(FIRST_CONNECTION)
    }

    /// Queues a packet, which encryption will make `growth` bytes longer. `lane` names its flow in the fair queue.
    /// A packet that exceeds the MTU is dropped, and the MTU is returned.
    pub(super) fn enqueue(&mut self, packet: &[u8], lane: Lane, growth: usize) -> Option<usize> {
        match self.access_lan.enqueue(FIRST_CONNECTION, packet, lane, growth) {
            Err(NotSent::TooLong { mtu }) => Some(mtu),
            Ok(()) | Err(NotSent::NoMetalink) => None,
        }
    }

    /// Sends the queued packets that the rate allows now. `finish` encrypts data, or drops it by returning `None`.
    pub(super) async fn send_queued(&mut self, finish: impl FnMut(Vec<u8>) -> Option<Vec<u8>>) -> io::Result<()> {
        self.access_lan.send_queued(finish).await
    }

    /// Packets of the applications that were queued when the metalink ended. They are not encrypted yet.
    pub(super) fn take_undelivered(&mut self) -> Vec<Vec<u8>> {
        self.access_lan.take_undelivered().into_iter().map(|(_, packet)| packet).collect()
    }
}

//! The datagrams between a server and one gateway: each request is repeated until any of its copies is answered.
//!
//! A server is a member of an anycast *group*, a load-balanced address and port, for as long as it renews its *lease*.
//! `nearest.rs` calls this for each join, renewal and leave. [`MemberCore`] builds the requests and reads the answers.
//! With direct server return, [`DirectReturn`] also chooses the kind of each request, and with it the source address.
//!
//! A server with *direct return* answers clients from the group's address. It also joins from that address, to test
//! that the network passes such packets. If no answer comes, a *standby request* from its own address shows whether the
//! gateway is there at all.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use dmux_host_base::silence_reports::find_cause;
use dmux_mechanisms::{Backoff, Liveness, Patience, Verdict};
use dmux_wire::internal::twin;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::JoinError;
use crate::core::{Answer, MemberCore};
use crate::direct_return::DirectReturn;

/// Time after which an unanswered request is sent again. Even the longest leaves several tries in a lease.
const REPEAT_AFTER: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(1) };
/// Silence after which the server reports that no gateway answers. It goes on asking.
const PATIENCE: Patience = Patience::dead_after(Duration::from_millis(2_500));
/// More than the longest control message.
const MAX_ANSWER: usize = 2048;

/// What the server asks of the gateway.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberRequest {
    /// To join, or to renew the lease.
    Join,
    Leave,
}

/// The source of requests for direct return.
pub(super) struct GroupSource {
    /// Bound to the group's address and the port of the [`GatewaySocket`], which receives the answers: the gateway
    /// sends them to the server's own address and the request's source port.
    socket: UdpSocket,
    /// The test whether the network passes packets from the group's address. It chooses the kind of each request.
    test: DirectReturn,
    /// Whether the group has only an IPv6 address, for which dmux makes up an IPv4 one (its *hidden twin*). The network
    /// need not pass packets from that, so requests use the server's own address.
    is_placeholder: bool,
}

impl GroupSource {
    /// Binds to the group's address, with the port of the socket that receives the answers.
    pub async fn bind(group: Ipv4Addr, gateway_socket: &UdpSocket) -> io::Result<Self> {
        let socket = UdpSocket::bind((group, gateway_socket.local_addr()?.port())).await?;
        Ok(Self { socket, test: DirectReturn::default(), is_placeholder: twin::HIDDEN.contains(group) })
    }

    /// Whether the network drops packets from the group's address.
    pub fn is_dropped(&self) -> bool {
        self.test.is_dropped()
    }
}

/// A server's socket for one gateway, and what it knows of that gateway's answers.
pub(super) struct GatewaySocket {
    /// Connected to `registration`.
    socket: UdpSocket,
    registration: SocketAddrV4,
    /// The gateway's response times, and the verdict on its silence.
    liveness: Liveness,
    /// The zero of the times in `liveness`.
    started: Instant,
}

fn unix_now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

impl GatewaySocket {
    pub fn new(socket: UdpSocket, registration: SocketAddrV4) -> Self {
        Self { socket, registration, liveness: Liveness::new(PATIENCE), started: Instant::now() }
    }

    /// Sends a request until it is answered. Returns the duration of the lease, which is zero after a leave.
    ///
    /// `direct` is only for joins: a server leaves from its own address.
    pub async fn request(
        &mut self,
        core: &mut MemberCore,
        request: MemberRequest,
        mut direct: Option<&mut GroupSource>,
    ) -> Result<Duration, JoinError> {
        // The limit leaves room for the whole test of direct return. A silent gateway ends the loop earlier.
        for _ in 0..DirectReturn::MAX_REQUESTS {
            let is_standby = direct.as_ref().is_some_and(|direct| direct.test.is_standby());
            self.send(core, request, direct.as_deref()).await;
            let mut answer = self.await_answer(core, is_standby).await;

            if let Some(direct) = &mut direct {
                if answer.is_some() {
                    direct.test.note_answered(core);
                }
                // The test turns the lease of a standby request into `Again`, so that a direct request follows.
                answer = direct.test.on_answer(answer);
            }
            match answer {
                Some(Answer::Joined(lease)) => return Ok(lease),
                Some(Answer::Refused { why, passes: is_temporary }) => {
                    return Err(if is_temporary { JoinError::Transient(why) } else { JoinError::Refused(why) });
                }
                None if self.liveness.verdict(self.started.elapsed()) == Verdict::Dead => break,
                // `Again` is an answer that needs another request, such as the gateway's challenge.
                Some(Answer::Again) | None => {}
            }
        }

        // This forgets the silence, so that the next call waits for the whole of `PATIENCE` again.
        self.liveness.suspend();
        let cause = find_cause(self.registration).await;
        Err(JoinError::Transient(format!("no gateway answers at {}: {cause}", self.registration)))
    }

    /// Waits for the next renewal of an idle lease, or until the gateway shortens it. Cancel safe.
    /// An *idle lease* is a long one, which the gateway shortens by answering the last request a second time.
    ///
    /// Renewals follow the wall clock, so that those of all groups of a machine go together and wake its link once.
    pub async fn await_idle_renewal(&self, core: &mut MemberCore, interval: Duration) {
        let into_interval = Duration::from_nanos((unix_now().as_nanos() % interval.as_nanos().max(1)) as u64);
        // Both outcomes mean the same: renew now.
        let _ = timeout(interval - into_interval, self.receive(core)).await;
    }

    async fn send(&mut self, core: &mut MemberCore, request: MemberRequest, direct: Option<&GroupSource>) {
        let nonce = rand::random();
        let message = match direct {
            Some(direct) => direct.test.ask(core, unix_now(), nonce),
            None => core.ask(unix_now(), nonce, request == MemberRequest::Leave),
        };
        self.liveness.asked(self.started.elapsed());

        // A send error is ignored: no answer comes, and the request times out.
        let _ = match direct {
            Some(direct) if direct.test.is_from_group() && !direct.is_placeholder => {
                direct.socket.send_to(&message, self.registration).await
            }
            _ => self.socket.send(&message).await,
        };
    }

    /// Waits for an answer; `None` if it is time to repeat the request. The wait follows the gateway's response times.
    /// A standby request may wait longer than `REPEAT_AFTER.max`: its timeout resets the test of direct return, which
    /// would then never end on a slow link.
    async fn await_answer(&mut self, core: &mut MemberCore, is_standby: bool) -> Option<Answer> {
        let asked = self.started.elapsed();
        let usual_wait = self.liveness.response_time().margin(asked).max(REPEAT_AFTER.min);
        let wait = if is_standby { usual_wait } else { usual_wait.min(REPEAT_AFTER.max) };
        let answer = timeout(wait, self.receive(core)).await.ok();

        let now = self.started.elapsed();
        // On a slow link the answer may belong to an earlier copy of the request.
        let answered_request = if answer.is_some() { core.last_answered } else { None };
        match answered_request {
            Some(request) => self.liveness.answered(now, unix_now().saturating_sub(request.sent_at)),
            // If this process has run late, the delay does not count as the gateway's silence.
            None => self.liveness.woke(now, asked + wait),
        }
        answer
    }

    /// The next datagram that the core takes for an answer.
    async fn receive(&self, core: &mut MemberCore) -> Answer {
        let mut buffer = [0; MAX_ANSWER];
        loop {
            // An ICMP error is no answer: it may be forged, or about an earlier request.
            if let Ok(length) = self.socket.recv(&mut buffer).await
                && let Some(answer) = core.answer(&buffer[..length])
            {
                return answer;
            }
        }
    }
}

//! The IO of a multicast router or an i3 server.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Range;
use std::time::Duration;

use dmux_host_base::transport::Transport;
use dmux_host_router::UdpTransport;
use dmux_kit::router::{Event, Message, PeerLists, Problem, copy_requests};
use dmux_overlay::daemon::Router;
use dmux_overlay::pipe::Pipe;
use dmux_overlay::socket::MAX_DATAGRAM;
use tokio::time::{Instant, sleep_until};

/// Interval of reports about unreachable neighbours, and the time before the first. A dead router's registration ends sooner.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_AFTER: Duration = Duration::from_secs(10);

pub enum Input {
    Adaptor(Vec<u8>),
    /// The sender, and the datagram's place in the buffer.
    Mesh((SocketAddrV4, Range<usize>)),
    Timer,
}

pub struct Program<R> {
    pub router: R,
    adaptor: Pipe,
    mesh: UdpTransport,
    peers: PeerLists,
    buffer: Vec<u8>,
    started: Instant,
    next_report: Duration,
    /// The last time at which all neighbours had sessions.
    was_complete: Duration,
}

impl<R: Router> Program<R> {
    pub(crate) async fn open(address: Ipv4Addr, router: R, adaptor: Pipe, offload: bool) -> io::Result<Self> {
        let mesh = UdpTransport::bind(SocketAddrV4::new(address, R::PORT)).await?.with_all_fragments();
        Ok(Self {
            router,
            adaptor,
            mesh: if offload { mesh } else { mesh.one_by_one() },
            peers: PeerLists::default(),
            buffer: vec![0; MAX_DATAGRAM],
            started: Instant::now(),
            next_report: Duration::ZERO,
            was_complete: Duration::ZERO,
        })
    }

    fn report(&mut self, now: Duration) {
        self.next_report = now + REPORT_INTERVAL;
        let (unreachable, affects_hosts) = self.router.unreachable();
        let Some((first, more)) = unreachable.split_first() else {
            self.was_complete = now;
            return;
        };
        if now >= self.was_complete + REPORT_AFTER {
            let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
            let text = format!("it has no session with router {first}{more}; open UDP port {} between them", R::PORT);
            self.adaptor.send(Problem::new(text, affects_hosts).datagram());
        }
    }

    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Input {
        tokio::select! {
            datagram = self.adaptor.receive() => Input::Adaptor(datagram),
            Ok(received) = self.mesh.receive(&mut self.buffer) => Input::Mesh(received),
            () = sleep_until(self.started + self.router.due().min(self.next_report)) => Input::Timer,
        }
    }

    /// Handles an input, and those that have arrived with it.
    pub(crate) async fn handle(&mut self, first: Input) {
        let now = self.started.elapsed();
        let mut next = Some(first);
        while let Some(input) = next {
            match input {
                Input::Adaptor(datagram) => {
                    match Message::parse(&datagram).and_then(|message| self.peers.join(message)) {
                        Some(Message::Packet { path, packet }) => self.router.receive_from_host(now, path, &packet),
                        Some(Message::Event(Event::Peers { peers, .. })) => self.router.set_peers(now, &peers),
                        _ => {}
                    }
                }
                Input::Mesh((from, at)) => self.router.receive_from_router(now, *from.ip(), &mut self.buffer[at]),
                Input::Timer => {}
            }
            next = self
                .adaptor
                .try_receive()
                .map(Input::Adaptor)
                .or_else(|| self.mesh.next(&mut self.buffer).map(Input::Mesh));
        }

        if now >= self.router.due() {
            self.router.poll(now);
        }
        if now >= self.next_report {
            self.report(now);
        }
        self.flush().await;
    }

    async fn flush(&mut self) {
        let (to_hosts, to_routers) = self.router.output();
        for (paths, message) in to_hosts.drain(..) {
            copy_requests(&paths, &message).for_each(|request| self.adaptor.send(request));
        }

        to_routers.sort_by_key(|(to, _)| *to);
        for batch in std::mem::take(to_routers).chunk_by(|a, b| a.0 == b.0 && a.1.len() == b.1.len()) {
            let to = SocketAddrV4::new(batch[0].0, R::PORT);
            let datagrams: Vec<&[u8]> = batch.iter().map(|(_, datagram)| &datagram[..]).collect();
            if let Err(error) = self.mesh.send_many(to, &datagrams.concat(), datagrams[0].len()).await {
                tracing::debug!(%error, "packets were not sent");
            }
        }
    }
}

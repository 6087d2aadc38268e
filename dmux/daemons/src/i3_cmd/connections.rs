//! `dmux i3 listen` and `dmux i3 connect`.

use std::io::{ErrorKind, IsTerminal};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, FromRawFd};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use dmux_i3::quic::{Address, Admission, Connection, Failure, MAX_STREAMS, Node, NotForwarded, Stream, is_taken};
use ed25519_dalek::SigningKey;
use rustix::fs::{FileType, fstat};
use rustix::net::sockopt::set_socket_linger;
use rustix::process::Signal;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use super::host::{Counters, HostArgs};
use super::names::{self, Contact};
use dmux_cli::input::socket_address;
use dmux_cli::output::{ExitStatus, print_warning};
use dmux_cli::signals::{self, Termination};

/// Time after which `connect` gives up without a server, and a connection of `--from` without its listener.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a connection above the limit waits, because others may be ending.
const ROOM_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a failed `accept`, for example because the process has too many open files.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Time in which a ProxyCommand may close its connection after SIGHUP.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const TAKEN: &str = "another `dmux i3 listen` has this key: give it several --to, or this one another --dir";

/// Wait for connections to this host's name. Without --to, the first one gets standard input and output.
#[derive(Debug, Args)]
pub struct ListenArgs {
    /// Pass each connection to this TCP port, such as 22. Repeat for more, which `connect --port` selects.
    #[arg(long, value_name = "[ADDRESS:]PORT", value_parser = tcp_address)]
    to: Vec<SocketAddr>,
    /// Admit the host with this name or nickname. Repeat for more.
    #[arg(long, value_name = "NAME")]
    allow: Vec<String>,
    /// Print a ticket that admits one connection of any host. This is the default without --allow.
    #[arg(long)]
    ticket: bool,
    #[command(flatten)]
    host: HostArgs,
}

/// Connect standard input and output to a listener, as ssh's ProxyCommand does.
#[derive(Debug, Args)]
pub struct ConnectArgs {
    /// The listener's name, a ticket of it, or its nickname.
    name: String,
    /// Listen at this TCP port instead, and pass its connections to the listener.
    #[arg(long, value_name = "[ADDRESS:]PORT", value_parser = tcp_address)]
    from: Option<SocketAddr>,
    /// The port of one of the listener's --to [default: the first].
    #[arg(long)]
    port: Option<u16>,
    #[command(flatten)]
    host: HostArgs,
}

fn tcp_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map(|port: u16| (Ipv4Addr::LOCALHOST, port).into()).or_else(|_| socket_address(text))
}

/// The exit status of a process that this signal has ended.
fn ended_by(signal: Signal) -> anyhow::Error {
    ExitStatus(128 + signal.as_raw() as u8).into()
}

/// Runs `work` until it ends or a signal comes, and closes the node. Only for a service is a signal a success.
async fn until_stopped(
    node: &Node,
    is_service: bool,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let outcome = tokio::select! {
        outcome = work => outcome,
        signal = signals::termination()? => match signal {
            _ if is_service => Ok(()),
            Termination::Terminate => Err(ended_by(Signal::TERM)),
            Termination::Interrupt => Err(ended_by(Signal::INT)),
        },
    };
    node.close().await;
    outcome
}

fn is_pipe_or_socket(file: impl AsFd) -> bool {
    let Ok(status) = fstat(file) else { return false };
    matches!(FileType::from_raw_mode(status.st_mode), FileType::Fifo | FileType::Socket)
}

/// Runs a connection of the standard streams until it ends or SIGHUP comes.
///
/// ssh closes both pipes of its ProxyCommand and sends SIGHUP at once, while its last message is still on the way. So a
/// proxy gets time to close in order; otherwise the listener would see a reset after each login. Other uses stop at once,
/// because a terminal's hangup also kills the writer of their input, whose end must not pass for the end of the data.
async fn until_hangup(connection: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let is_proxy = is_pipe_or_socket(std::io::stdin()) && is_pipe_or_socket(std::io::stdout());
    let mut hangups = signals::hangups()?;
    let mut connection = pin!(connection);
    tokio::select! {
        outcome = &mut connection => return outcome,
        _ = hangups.recv() => {}
    }

    if is_proxy && let Ok(Ok(())) = timeout(CLOSE_TIMEOUT, connection).await {
        return Ok(());
    }
    Err(ended_by(Signal::HUP))
}

async fn carry_standard_streams(stream: Stream, counters: &Counters) -> anyhow::Result<()> {
    // SAFETY: nothing else in this process uses standard output. It is closed when the stream's data ends, because that
    // is the end of the file for its reader.
    let output = unsafe { std::fs::File::from_raw_fd(1) };

    match counters
        .count(stream.carry(tokio::io::stdin(), tokio::fs::File::from_std(output), std::io::stdin().is_terminal()))
        .await
    {
        // The reader has ended, as `head` does.
        Err(Failure::Io(error)) if error.kind() == ErrorKind::BrokenPipe => Err(ended_by(Signal::PIPE)),
        result => Ok(result?),
    }
}

/// Joins a TCP connection to a stream. Any end but success resets it, also that of this process.
async fn carry_tcp(mut tcp: TcpStream, stream: impl Future<Output = Result<Stream, Failure>>) -> Result<(), Failure> {
    tcp.set_zero_linger()?;
    tcp.set_nodelay(true)?;
    let (input, output) = tcp.split();
    stream.await?.carry(input, output, false).await?;
    set_socket_linger(&tcp, None).map_err(|error| Failure::Io(error.into()))
}

pub(crate) async fn listen(args: ListenArgs) -> anyhow::Result<()> {
    let ListenArgs { to, allow, ticket, host: options } = args;
    let allowed = allow.iter().map(|name| options.folder.resolve(name).map(|contact| contact.address.name));
    let allowed = allowed.collect::<anyhow::Result<_>>().context("--allow")?;
    ensure!(to.iter().all(|one| target(&to, Some(one.port())) == Some(*one)), "--to: give each port once");

    let key = options.folder.key()?;
    let lock = options.folder.lock_key()?;
    ensure!(lock.is_some() || allow.is_empty(), TAKEN);
    // A ticket has its listener's name, so any key will do.
    let key = if lock.is_some() { key } else { SigningKey::from_bytes(&rand::random()) };
    let mut contact = Contact::of(names::of(&key), options.network.service.clone());
    let targets: String = to.iter().map(|target| format!(" --to {target}")).collect();
    let (host, counters) = options.open(key.clone(), format!("listen{targets} as {contact}")).await?;
    ensure!(!is_taken(&host).await, TAKEN);

    let node = Node::open(host, key).await?;
    until_stopped(&node, !to.is_empty(), async {
        let secret = (ticket || allow.is_empty()).then(rand::random);
        let mut listener = node.listen(Admission::new(allowed, secret)).await?;
        print_warning(format_args!("listening as {contact}"));
        if secret.is_some() {
            contact.address.secret = secret;
            print_warning(format_args!("for one connection: dmux i3 connect {contact}"));
        }
        loop {
            let (name, connection) = listener.accept().await;
            print_warning(format_args!("connected: {name}"));
            if to.is_empty() {
                return carry_standard_streams(Stream::accept(&connection).await?, &counters).await;
            }
            tokio::spawn(forward(connection, to.clone(), counters.clone()));
        }
    })
    .await
}

fn target(targets: &[SocketAddr], port: Option<u16>) -> Option<SocketAddr> {
    targets.iter().copied().find(|target| port.is_none_or(|port| port == target.port()))
}

/// Passes each stream of a connection to a TCP port.
async fn forward(connection: Connection, targets: Vec<SocketAddr>, counters: Counters) {
    while let Ok(stream) = Stream::accept(&connection).await {
        let (target, counters) = (target(&targets, stream.port), counters.clone());
        let carried = async move {
            match reach(target).await {
                Ok(tcp) => carry_tcp(tcp, async { Ok(stream) }).await,
                Err(failure) => {
                    match target {
                        Some(_) => stream.refuse(),
                        None => stream.refuse_port(),
                    }
                    Err(failure)
                }
            }
        };
        tokio::spawn(async move { counters.count(carried).await });
    }
}

async fn reach(target: Option<SocketAddr>) -> Result<TcpStream, Failure> {
    let target = target.ok_or(NotForwarded::UnknownPort)?;
    let connected = TcpStream::connect(target).await;
    connected
        .inspect_err(|error| tracing::warn!(%error, "--to {target}: no connection"))
        .or(Err(Failure::TargetUnreachable))
}

pub(crate) async fn connect(mut args: ConnectArgs) -> anyhow::Result<()> {
    let Contact { address, service } = args.host.folder.resolve(&args.name)?;
    args.host.network.service = args.host.network.service.or(service);
    let key = args.host.folder.key()?;
    let port = match args.from {
        Some(from) => Some(TcpListener::bind(from).await.with_context(|| format!("--from {from}: cannot be bound"))?),
        None => None,
    };

    // Servers need not learn which key dials. Other users can read the status, so it lacks the listener's name.
    let command = args.from.map_or("connect".into(), |from| format!("connect --from {from}"));
    let opened = args.host.open(SigningKey::from_bytes(&rand::random()), command);
    let patience = if port.is_some() { Duration::MAX } else { SERVER_TIMEOUT };
    let (host, counters) = timeout(patience, opened).await.context("no i3 server answers")??;
    let node = Arc::new(Node::open(host, key).await?);

    let outcome = until_stopped(&node, port.is_some(), async {
        if let Some(port) = port {
            let (refusals, refused) = mpsc::unbounded_channel();
            let dialler = Dialler {
                node: node.clone(),
                address,
                port: args.port,
                connection: Mutex::default(),
                room: Semaphore::new(MAX_STREAMS as usize),
                refusals,
                counters,
            };
            return Arc::new(dialler).serve(port, refused).await;
        }
        let carried = async {
            carry_standard_streams(Stream::open_to(&node.dial(address).await?, args.port).await?, &counters).await
        };
        until_hangup(carried).await
    });
    outcome.await.with_context(|| address.name.to_string())
}

/// The state of `--from`, whose listener may start later, or restart.
struct Dialler {
    node: Arc<Node>,
    address: Address,
    port: Option<u16>,
    connection: Mutex<Option<Connection>>,
    room: Semaphore,
    refusals: mpsc::UnboundedSender<Failure>,
    counters: Counters,
}

impl Dialler {
    /// Passes the connections of a TCP port to the listener, until that refuses this host.
    async fn serve(
        self: Arc<Self>,
        port: TcpListener,
        mut refused: mpsc::UnboundedReceiver<Failure>,
    ) -> anyhow::Result<()> {
        if let Err(failure) = self.connection().await {
            tracing::warn!("{failure}; each connection tries again");
        }
        print_warning(format_args!("listening at {}", port.local_addr()?));
        loop {
            tokio::select! {
                Some(refusal) = refused.recv() => bail!(refusal),
                accepted = port.accept() => match accepted {
                    Ok((tcp, _)) => drop(tokio::spawn(self.clone().carry(tcp))),
                    Err(_) => sleep(ACCEPT_RETRY).await,
                },
            }
        }
    }

    async fn carry(self: Arc<Self>, tcp: TcpStream) {
        let room = timeout(ROOM_TIMEOUT, self.room.acquire()).await;
        let stream = async {
            let opened = match room {
                Ok(_) => timeout(OPEN_TIMEOUT, self.open()).await.unwrap_or(Err(Failure::Silent)),
                Err(_) => Err(NotForwarded::TooManyStreams.into()),
            };
            opened.inspect_err(|failure| tracing::warn!("{failure}"))
        };
        // A later failure is the reset that the program sees.
        let _ = self.counters.count(carry_tcp(tcp, stream)).await;
    }

    /// A stream that the listener has accepted. Its crash shows only when the old connection is used.
    async fn open(&self) -> Result<Stream, Failure> {
        loop {
            let connection = self.connection().await?;
            match async { Stream::open_to(&connection, self.port).await?.accepted().await }.await {
                Err(Failure::Connection(_) | Failure::Closed) if connection.close_reason().is_some() => {}
                opened => return opened,
            }
        }
    }

    async fn connection(&self) -> Result<Connection, Failure> {
        let mut known = self.connection.lock().await;
        if let Some(connection) = known.as_ref().filter(|connection| connection.close_reason().is_none()) {
            return Ok(connection.clone());
        }

        let connection = self.node.dial(self.address).await?;
        let (watched, refusals) = (connection.clone(), self.refusals.clone());
        tokio::spawn(async move {
            if let refusal @ Failure::Refused(_) = watched.closed().await.into() {
                drop(refusals.send(refusal));
            }
        });
        Ok(known.insert(connection).clone())
    }
}

//! `dmux i3 listen` and `dmux i3 connect`, each with a `dmux client --socket --events` in its process.

use std::io::{ErrorKind, IsTerminal};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::FromRawFd;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use dmux_host::silence_reports::find_cause;
use dmux_host::tunnel::{Programs, Tunnel, TunnelConfig};
use dmux_i3::Host;
use dmux_i3::quic::{Address, Admission, Connection, Failure, Node, Stream};
use dmux_overlay::socket::bind;
use dmux_wire::{ProtocolId, ProviderId};
use ed25519_dalek::SigningKey;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::names::{self, Folder};
use crate::input::{network_address, socket_address};
use crate::output::print_warning;
use crate::signals;

/// Time after which the silence of the servers is reported, and after which `connect` gives up.
const REPORT_AFTER: Duration = Duration::from_millis(1500);
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failed `accept`, for example because the process has too many open files.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

// Without a doc comment, so that the help is that of the command.
#[derive(Debug, Args)]
struct HostArgs {
    /// Service address and port of the dmux network.
    #[arg(long, value_name = "ADDRESS[:PORT]", default_value = "198.51.100.1:51700", value_parser = network_address)]
    service: SocketAddrV4,
    /// Use only the servers of this provider as the nearest; 1 means any.
    #[arg(long, value_name = "ID", default_value_t = ProviderId::ANY)]
    provider: ProviderId,
    #[command(flatten)]
    folder: Folder,
}

/// Wait for connections to this host's name. Without --to, the first one gets standard input and output.
#[derive(Debug, Args)]
pub struct ListenArgs {
    /// Pass each connection to this TCP port, such as 22.
    #[arg(long, value_name = "[ADDRESS:]PORT", value_parser = tcp_address)]
    to: Option<SocketAddr>,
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
    #[command(flatten)]
    host: HostArgs,
}

fn tcp_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map(|port: u16| (Ipv4Addr::LOCALHOST, port).into()).or_else(|_| socket_address(text))
}

impl HostArgs {
    /// Starts the tunnel, and waits until a server answers. `attached` is the key that servers see.
    async fn open(&self, key: SigningKey, attached: SigningKey) -> anyhow::Result<Node> {
        let any_port = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0);
        let Self { service, provider, .. } = *self;
        let protocol = ProtocolId(dmux_i3::PROTOCOL);
        let config = TunnelConfig { programs: Programs::Socket(any_port.into()), service, protocol, provider };
        let mut tunnel = Tunnel::open(&config).await.context("the loopback interface is down")?.with_events();
        let socket = bind(any_port).await?;
        socket.connect(tunnel.connect_program(socket.local_addr()?).await?).await?;
        tokio::spawn(async {
            if let Err(error) = tunnel.run(std::future::pending(), |_, _| {}).await {
                tracing::error!(%error, "the network has failed; start this command again");
            }
        });
        let report = async {
            sleep(REPORT_AFTER).await;
            tracing::warn!(
                "no i3 server answers at {service}: {}; `dmux get routers` lists those of protocol {protocol}",
                find_cause(service).await
            );
            std::future::pending().await
        };
        tokio::select! {
            node = Node::open(Host::on(socket, attached), key) => Ok(node?),
            never = report => never,
        }
    }
}

/// Runs `work` until it ends, or until `stop`, SIGTERM or SIGINT. Then closes the node.
async fn until_stopped(
    node: &Node,
    stop: impl Future,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let outcome = tokio::select! {
        outcome = work => outcome,
        () = signals::terminated()? => Ok(()),
        _ = stop => Ok(()),
    };
    node.close().await;
    outcome
}

async fn carry_standard_streams(stream: Stream) -> Result<(), Failure> {
    // SAFETY: nothing else in this process uses standard output. It is closed when the stream's data ends, because that
    // is the end of the file for its reader.
    let output = unsafe { std::fs::File::from_raw_fd(1) };
    match stream.carry(tokio::io::stdin(), tokio::fs::File::from_std(output), std::io::stdin().is_terminal()).await {
        // The reader has ended, as `head` does.
        Err(Failure::Io(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

async fn carry_tcp(stream: Stream, tcp: TcpStream) -> Result<(), Failure> {
    tcp.set_nodelay(true)?;
    let (input, output) = tcp.into_split();
    stream.carry(input, output, false).await
}

pub async fn listen(args: ListenArgs) -> anyhow::Result<()> {
    let folder = &args.host.folder;
    let allowed = args.allow.iter().map(|name| folder.resolve(name).map(|address| address.name));
    let allowed = allowed.collect::<anyhow::Result<_>>().context("--allow")?;
    let key = folder.key()?;
    let address = Address { name: names::of(&key), secret: (args.ticket || args.allow.is_empty()).then(rand::random) };
    let node = args.host.open(key.clone(), key).await?;
    until_stopped(&node, std::future::pending::<()>(), async {
        let mut listener = node.listen(Admission::new(allowed, address.secret)).await?;
        print_warning(format_args!("listening as {}", address.name));
        if address.secret.is_some() {
            print_warning(format_args!("for one connection: dmux i3 connect {address}"));
        }
        loop {
            let (name, connection) = listener.accept().await;
            print_warning(format_args!("connected: {name}"));
            match args.to {
                Some(target) => drop(tokio::spawn(forward(connection, target))),
                None => return Ok(carry_standard_streams(Stream::accept(&connection).await?).await?),
            }
        }
    })
    .await
}

/// Passes each stream of a connection to a TCP port.
async fn forward(connection: Connection, target: SocketAddr) {
    while let Ok(stream) = Stream::accept(&connection).await {
        tokio::spawn(async move {
            match TcpStream::connect(target).await {
                Ok(tcp) => {
                    carry_tcp(stream, tcp).await.unwrap_or_else(|error| tracing::debug!(%error, "a stream has failed"))
                }
                Err(error) => {
                    tracing::warn!(%error, "--to {target}: no connection");
                    stream.refuse();
                }
            }
        });
    }
}

pub async fn connect(args: ConnectArgs) -> anyhow::Result<()> {
    let address = args.host.folder.resolve(&args.name)?;
    let key = args.host.folder.key()?;
    let port = match args.from {
        Some(from) => Some(TcpListener::bind(from).await.with_context(|| format!("--from {from}: cannot be bound"))?),
        None => None,
    };
    // Servers need not learn which key dials.
    let opened = timeout(SERVER_TIMEOUT, args.host.open(key, SigningKey::from_bytes(&rand::random()))).await;
    let node = opened.context("no i3 server answers")??;
    // ssh ends its ProxyCommand with SIGHUP. With --from it keeps its usual effect, so that `nohup` works.
    let mut hangups = port.is_none().then(|| signal(SignalKind::hangup())).transpose()?;
    let hangup = async {
        match &mut hangups {
            Some(hangups) => hangups.recv().await,
            None => std::future::pending().await,
        }
    };
    let outcome = until_stopped(&node, hangup, async {
        let connection = node.dial(address).await?;
        match port {
            Some(port) => serve_port(&node, address, connection, port).await,
            None => Ok(carry_standard_streams(Stream::open(&connection).await?).await?),
        }
    });
    outcome.await.with_context(|| address.name.to_string())
}

/// Passes the connections of a TCP port to a listener. It dials again when the listener has restarted.
async fn serve_port(
    node: &Node,
    address: Address,
    mut connection: Connection,
    port: TcpListener,
) -> anyhow::Result<()> {
    print_warning(format_args!("listening at {}", port.local_addr()?));
    loop {
        let refusal =
            async { Some(connection.closed().await.into()).filter(|failure| matches!(failure, Failure::Refused(_))) };
        let accepted = tokio::select! {
            Some(refusal) = refusal => bail!(refusal),
            accepted = port.accept() => accepted,
        };
        let Ok((tcp, _)) = accepted else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        if connection.close_reason().is_some() {
            match node.dial(address).await {
                Ok(next) => connection = next,
                Err(failure) => {
                    tracing::warn!("{failure}");
                    continue;
                }
            }
        }
        let connection = connection.clone();
        tokio::spawn(async move {
            if let Err(failure) = async { carry_tcp(Stream::open(&connection).await?, tcp).await }.await {
                tracing::warn!("{failure}");
            }
        });
    }
}

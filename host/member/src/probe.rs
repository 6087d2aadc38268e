//! Runs one health check of a server: by TCP, UDP, DNS, HTTP or a script. `monitor` repeats it.
//!
//! A failure has a kind, from which the server's condition is decided, and a reason for the operator. The reason
//! continues a sentence about the server, as in "…, because it answers GET / with status 503".

mod http;
mod script;
mod udp_listeners;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use dmux_host_base::agent_devices::DEVICE as AGENT_DEVICE;
use dmux_kernel::sock_diag::{self, SocketCookie};
use dmux_netdev::kernel::{self, may_have_containers};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};

use super::check::{Check, CheckError, Exchange, unescape};
use super::dns;
use super::health::FailureKind;

/// Time in which an ICMP error arrives if nothing listens on a UDP port.
const UDP_REFUSAL_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum bytes of an answer in which the expected part is searched.
const MAX_ANSWER: usize = 16 * 1024;

/// A failed check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub kind: FailureKind,
    /// Reason, as a clause for people.
    pub why: String,
}

impl Failure {
    pub(super) fn unhealthy(why: impl Into<String>) -> Self {
        Self { kind: FailureKind::Unhealthy, why: why.into() }
    }
}

/// Runs one check of a server.
#[derive(Debug, Clone)]
pub struct Probe {
    check: Check,
    server: SocketAddrV4,
    timeout: Duration,
    /// A part of the body that an HTTP check expects.
    body: Vec<u8>,
    tls: http::TlsClient,
}

impl Probe {
    /// # Errors
    /// A check that cannot work, such as a script that is not executable, with the reason and the remedy.
    pub fn new(check: Check, server: SocketAddrV4, timeout: Duration) -> Result<Self, String> {
        if let Check::Script(file) = &check {
            script::check_executable(file).map_err(|error| error.to_string())?;
        }
        let tls = http::TlsClient::new().map_err(|error| format!("TLS cannot be used: {error}"))?;
        Ok(Self { check, server, timeout, body: Vec::new(), tls })
    }

    /// Makes an HTTP check expect a text in the first 64 KiB of the body. The text may have escape sequences.
    ///
    /// # Errors
    /// The check is of another kind, or the text is malformed.
    pub fn expect_body(self, text: &str) -> Result<Self, CheckError> {
        match self.check {
            Check::Http(_) => Ok(Self { body: unescape("--expect-body", text)?, ..self }),
            _ => Err(CheckError::NoBody),
        }
    }

    /// Checks the server once, within the timeout.
    pub async fn run(&self) -> Result<(), Failure> {
        let deadline = Instant::now() + self.timeout;
        match &self.check {
            Check::Tcp { port, exchange } if *exchange == Exchange::default() => {
                self.check_handshake(self.address(*port)).await
            }
            Check::Tcp { port, exchange } => {
                let mut stream = self.connect(self.address(*port)).await?;
                let answered = timeout_at(deadline, exchange_by_tcp(&mut stream, exchange)).await;
                answered.unwrap_or_else(|_| Err(self.timed_out("accepts connections, but does not answer as expected")))
            }
            Check::Udp { port, exchange } => self.check_udp(self.address(*port), exchange).await,
            Check::Dns { name } => self.check_dns(name).await,
            Check::Http(request) => {
                let to = self.address(request.port);
                let stream = self.connect(to).await?;
                let answered = timeout_at(deadline, http::get(stream, to, request, &self.body, &self.tls)).await;
                answered.unwrap_or_else(|_| Err(self.timed_out("accepts connections, but does not answer the request")))
            }
            Check::Script(file) => script::run(file, self.server, self.timeout).await,
        }
    }

    /// The connections in the server's accept queue. Only the default check needs them, because it sends the server no
    /// request. The set is empty for other checks, for a server in another network namespace, and if the kernel does
    /// not tell.
    pub(super) async fn unaccepted(&self) -> BTreeSet<SocketCookie> {
        let server = self.server;
        let is_default = self.check == Check::Tcp { port: None, exchange: Exchange::default() };
        // `has_backlog` is cheap, and spares most checks the walk below.
        if !is_default || !sock_diag::has_backlog(server.port()).unwrap_or(false) {
            return BTreeSet::new();
        }

        // The kernel walks through all of the host's connections for this, which must not delay the renewals.
        let read = tokio::task::spawn_blocking(move || sock_diag::unaccepted(server)).await;
        read.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// The server's address, with the check's port if the check has one.
    fn address(&self, port: Option<u16>) -> SocketAddrV4 {
        SocketAddrV4::new(*self.server.ip(), port.unwrap_or(self.server.port()))
    }

    fn timed_out(&self, what: &str) -> Failure {
        Failure::unhealthy(format!("it {what} within {:?}", self.timeout))
    }

    /// Checks that the kernel accepts connections for the server, without the server getting one: servers such as sshd
    /// would log each check. Without quick ACKs, Linux delays the last segment of the handshake, and with a linger time
    /// of zero, the close sends a reset that overtakes it.
    async fn check_handshake(&self, to: SocketAddrV4) -> Result<(), Failure> {
        let socket = TcpSocket::new_v4().map_err(|error| local_failure(&error))?;
        let options = SockRef::from(&socket);
        options.set_tcp_quickack(false).map_err(|error| local_failure(&error))?;
        options.set_linger(Some(Duration::ZERO)).map_err(|error| local_failure(&error))?;
        self.connect_by(socket, to).await.map(drop)
    }

    async fn connect(&self, to: SocketAddrV4) -> Result<TcpStream, Failure> {
        self.connect_by(TcpSocket::new_v4().map_err(|error| local_failure(&error))?, to).await
    }

    async fn connect_by(&self, socket: TcpSocket, to: SocketAddrV4) -> Result<TcpStream, Failure> {
        if let Some(source) = source_for_containers(to) {
            socket.bind(SocketAddr::from((source, 0))).map_err(|error| local_failure(&error))?;
        }
        match timeout(self.timeout, socket.connect(to.into())).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(network_failure(to, "tcp", &error)),
            Err(_) => {
                let why = format!("{to} accepts no connection within {:?}", self.timeout);
                Err(Failure { kind: FailureKind::Silent, why })
            }
        }
    }

    async fn check_udp(&self, to: SocketAddrV4, exchange: &Exchange) -> Result<(), Failure> {
        if exchange.send.is_empty() {
            return self.check_udp_port(to).await;
        }

        let is_expected = |answer: &[u8]| contains(answer, &exchange.expect);
        match ask(to, &exchange.send, self.timeout, is_expected).await? {
            UdpOutcome::Expected(_) => Ok(()),
            UdpOutcome::Other => Err(Failure::unhealthy(format!("{to} answers by UDP, but not as expected"))),
            UdpOutcome::Nothing => Err(self.unanswered(to)),
        }
    }

    /// Checks that something listens on a UDP port, without a question that the server would answer.
    async fn check_udp_port(&self, to: SocketAddrV4) -> Result<(), Failure> {
        // Even an empty datagram upsets some servers, such as socat. A server on this host needs none.
        if udp_listeners::has_listener(to) {
            return Ok(());
        }

        // No protocol takes an empty datagram for a request. Only a refusal counts as a failure, because the gateway
        // may have a route to the server although this host has none.
        match ask(to, &[], UDP_REFUSAL_TIMEOUT.min(self.timeout), |_| true).await {
            Err(failure) if failure.kind == FailureKind::Refused => Err(failure),
            _ => Ok(()),
        }
    }

    async fn check_dns(&self, name: &str) -> Result<(), Failure> {
        let id = rand::random();
        let question = dns::question(id, name).unwrap_or_default();
        let is_answer = |answer: &[u8]| dns::response_code(id, answer).is_some();
        let UdpOutcome::Expected(answer) = ask(self.server, &question, self.timeout, is_answer).await? else {
            return Err(self.unanswered(self.server));
        };

        // `is_answer` has seen that there is a code.
        let code = dns::response_code(id, &answer).unwrap_or_default();
        if code == dns::NO_ERROR {
            return Ok(());
        }
        Err(Failure::unhealthy(format!("it responds with {} to the DNS query for {name}", dns::code_name(code))))
    }

    fn unanswered(&self, to: SocketAddrV4) -> Failure {
        let why = format!("{to} does not respond to a UDP request within {:?}", self.timeout);
        Failure { kind: FailureKind::Silent, why }
    }
}

/// Sends a question by TCP, and reads until the expected part of the answer.
async fn exchange_by_tcp(stream: &mut TcpStream, Exchange { send, expect }: &Exchange) -> Result<(), Failure> {
    let lost = |error: io::Error| Failure::unhealthy(format!("it ends the connection of the check ({error})"));
    stream.write_all(send).await.map_err(lost)?;
    let mut answer = Vec::new();
    while answer.len() < MAX_ANSWER {
        if stream.read_buf(&mut answer).await.map_err(lost)? == 0 {
            break;
        }
        if contains(&answer, expect) {
            return Ok(());
        }
    }
    Err(Failure::unhealthy("its answer by TCP lacks the expected part"))
}

/// Outcome of a UDP question.
enum UdpOutcome {
    Expected(Vec<u8>),
    /// Only datagrams that are not as expected.
    Other,
    Nothing,
}

/// The source address for a check of this machine's own server, if that server may be a container and the machine has
/// *joined* a network, so that `dmux agent` carries its packets in tunnels.
///
/// The kernel would choose the checked address, and the agent routes all packets from there into its tunnels, also those that
/// are translated for a container.
fn source_for_containers(to: SocketAddrV4) -> Option<Ipv4Addr> {
    if to.ip().is_loopback() {
        return None;
    }

    let has_joined = dmux_kernel::link::index_of(AGENT_DEVICE).is_some();
    let may_be_own_container = has_joined && may_have_containers() && kernel::has(*to.ip());
    if may_be_own_container { kernel::default_source() } else { None }
}

/// Sends a datagram and waits for the answer.
async fn ask(
    to: SocketAddrV4,
    question: &[u8],
    within: Duration,
    is_expected: impl Fn(&[u8]) -> bool,
) -> Result<UdpOutcome, Failure> {
    let usual = ask_from(Ipv4Addr::UNSPECIFIED, to, question, within, &is_expected);
    let Some(source) = source_for_containers(to) else { return usual.await };

    // Only a container needs `source`. A plain server that listens on all addresses would answer it from `source`
    // instead of `to`, and the connected socket would not receive that. So both are tried.
    tokio::select! {
        outcome = usual => outcome,
        outcome @ Ok(UdpOutcome::Expected(_)) = ask_from(source, to, question, within, &is_expected) => outcome,
    }
}

/// Sends a datagram from one source address, and waits for an expected answer. The socket is connected, so that it
/// receives ICMP errors.
async fn ask_from(
    source: Ipv4Addr,
    to: SocketAddrV4,
    question: &[u8],
    within: Duration,
    is_expected: &impl Fn(&[u8]) -> bool,
) -> Result<UdpOutcome, Failure> {
    let socket = UdpSocket::bind((source, 0)).await.map_err(|error| local_failure(&error))?;

    let mut outcome = UdpOutcome::Nothing;
    let asking = async {
        socket.connect(to).await?;
        socket.send(question).await?;
        let mut answer = vec![0; MAX_ANSWER];
        loop {
            let length = socket.recv(&mut answer).await?;
            if is_expected(&answer[..length]) {
                return Ok::<_, io::Error>(answer[..length].to_vec());
            }
            outcome = UdpOutcome::Other;
        }
    };

    match timeout(within, asking).await {
        Ok(Ok(answer)) => Ok(UdpOutcome::Expected(answer)),
        Ok(Err(error)) => Err(network_failure(to, "udp", &error)),
        Err(_) => Ok(outcome),
    }
}

/// Whether `part` occurs in `text`. An empty part always does.
pub(super) fn contains(text: &[u8], part: &[u8]) -> bool {
    part.is_empty() || text.windows(part.len()).any(|window| window == part)
}

fn network_failure(to: SocketAddrV4, transport: &str, error: &io::Error) -> Failure {
    let (kind, why) = match error.kind() {
        ErrorKind::ConnectionRefused => (FailureKind::Refused, format!("nothing listens on {to}/{transport}")),
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable | ErrorKind::TimedOut => {
            (FailureKind::Silent, format!("{to} cannot be reached from here ({error})"))
        }
        _ => (FailureKind::Unhealthy, format!("{to} cannot be checked ({error})")),
    };
    Failure { kind, why }
}

fn local_failure(error: &io::Error) -> Failure {
    Failure::unhealthy(format!("this host has no socket for its check ({error})"))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, UdpSocket};
    use std::os::unix::fs::OpenOptionsExt;
    use std::path::Path;
    use std::thread;

    use super::*;

    const LOCAL: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);
    /// Long enough for a busy machine.
    const PATIENCE: Duration = Duration::from_secs(30);
    /// For checks that have to run into it.
    const SHORT: Duration = Duration::from_millis(100);

    async fn run(check: &str, options: [&str; 2], server: SocketAddr, within: Duration) -> Result<(), Failure> {
        let SocketAddr::V4(server) = server else { panic!("{server}") };
        let [send, expect] = options.map(|option| Some(option).filter(|option| !option.is_empty()));
        Probe::new(Check::parse(check, send, expect).unwrap(), server, within).unwrap().run().await
    }

    fn unhealthy(why: impl Into<String>) -> Result<(), Failure> {
        Err(Failure::unhealthy(why))
    }

    fn refused(server: SocketAddr, transport: &str) -> Result<(), Failure> {
        let why = format!("nothing listens on {server}/{transport}");
        Err(Failure { kind: FailureKind::Refused, why })
    }

    /// Starts a TCP server that reads a line and sends what `answer` returns for it.
    fn serve(answer: impl Fn(&str) -> Vec<u8> + Send + 'static) -> SocketAddr {
        let listener = TcpListener::bind(LOCAL).unwrap();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || {
            for stream in listener.incoming() {
                let (mut stream, mut request) = (stream.unwrap(), [0; 1000]);
                let length = stream.read(&mut request).unwrap_or(0);
                let line = String::from_utf8_lossy(&request[..length]);
                let _ = stream.write_all(&answer(line.lines().next().unwrap_or_default()));
            }
        });
        address
    }

    /// Starts a UDP server that answers each datagram.
    fn serve_udp(answer: impl Fn(Vec<u8>) -> Vec<u8> + Send + 'static) -> SocketAddr {
        let socket = UdpSocket::bind(LOCAL).unwrap();
        let address = socket.local_addr().unwrap();
        thread::spawn(move || {
            let mut question = [0; 1000];
            while let Ok((length, from)) = socket.recv_from(&mut question) {
                let _ = socket.send_to(&answer(question[..length].to_vec()), from);
            }
        });
        address
    }

    #[tokio::test]
    async fn a_server_gets_no_connection_from_a_tcp_check() {
        let listener = TcpListener::bind(LOCAL).unwrap();
        listener.set_nonblocking(true).unwrap();
        let server = listener.local_addr().unwrap();
        // On a busy machine, the kernel may complete a handshake before the reset.
        let mut unseen = 0;
        for _ in 0..20 {
            assert_eq!(run("tcp", ["", ""], server, PATIENCE).await, Ok(()));
            unseen += u32::from(listener.accept().is_err());
        }
        assert!(unseen > 0, "the server has accepted each check");
        // Not closed, because a program that another test is starting holds a copy, and the port could be taken.
        SockRef::from(&listener).shutdown(std::net::Shutdown::Read).unwrap();
        assert_eq!(run("tcp", ["", ""], server, PATIENCE).await, refused(server, "tcp"));
    }

    #[tokio::test]
    async fn a_tcp_check_may_expect_an_answer() {
        let server = serve(|line| if line == "PING" { b"+PONG\r\n".to_vec() } else { b"-ERR\r\n".to_vec() });
        assert_eq!(run("tcp", [r"PING\r\n", "PONG"], server, PATIENCE).await, Ok(()));
        let lacks = unhealthy("its answer by TCP lacks the expected part");
        assert_eq!(run("tcp", [r"HELLO\r\n", "PONG"], server, PATIENCE).await, lacks);
    }

    #[tokio::test]
    async fn an_http_check_expects_a_status() {
        let server = serve(|line| match line {
            "GET /up HTTP/1.1" => b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nfine".to_vec(),
            "GET /full HTTP/1.1" => b"HTTP/1.1 503 Busy\r\n\r\n".to_vec(),
            _ => b"SSH-2.0-OpenSSH\r\n".to_vec(),
        });
        assert_eq!(run("http:/up", ["", ""], server, PATIENCE).await, Ok(()));
        assert_eq!(run("http:/full", ["", "503"], server, PATIENCE).await, Ok(()));
        let full = unhealthy("it responds to GET /full with status 503");
        assert_eq!(run("http:/full", ["", ""], server, PATIENCE).await, full);
        assert_eq!(run("http:/", ["", ""], server, PATIENCE).await, unhealthy("it does not answer GET / by HTTP"));
        let https = run("https:/up", ["", ""], server, PATIENCE).await.unwrap_err();
        assert!(https.why.starts_with("its TLS handshake fails"), "{https:?}");
    }

    /// Runs an HTTP check of a server that keeps the connection open after this response.
    async fn check_response(response: &'static str, body: &str) -> Result<(), Failure> {
        let listener = TcpListener::bind(LOCAL).unwrap();
        let SocketAddr::V4(server) = listener.local_addr().unwrap() else { panic!("no IPv4") };
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            assert!(stream.read(&mut [0; 1000]).unwrap() > 0);
            stream.write_all(response.as_bytes()).unwrap();
            let _ = stream.read_to_end(&mut Vec::new());
        });
        let probe = Probe::new(Check::parse("http:/", None, None).unwrap(), server, PATIENCE).unwrap();
        probe.expect_body(body).unwrap().run().await
    }

    #[tokio::test]
    async fn an_http_check_takes_the_final_status_and_does_not_wait_for_the_end() {
        let hints = "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
        assert_eq!(check_response(hints, "").await, Ok(()));
        assert_eq!(check_response("HTTP/1.0 200 OK\nno header\n\nan endless stream", "endless").await, Ok(()));
        let busy = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 503 Busy\r\n\r\n";
        assert_eq!(check_response(busy, "").await, unhealthy("it responds to GET / with status 503"));
    }

    #[tokio::test]
    async fn an_http_check_may_expect_a_text_in_the_body() {
        let chunks = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nrea\r\n2\r\ndy\r\n0\r\n\r\n";
        assert_eq!(check_response(chunks, "ready").await, Ok(()));
        assert_eq!(check_response(chunks, "chunked").await, unhealthy("its answer to GET / lacks the expected text"));
        let tcp = Probe::new(Check::parse("tcp", None, None).unwrap(), "127.0.0.1:1".parse().unwrap(), SHORT).unwrap();
        assert_eq!(tcp.expect_body("ready").unwrap_err(), CheckError::NoBody);
    }

    #[tokio::test]
    async fn a_server_that_hangs_is_unhealthy() {
        let listener = TcpListener::bind(LOCAL).unwrap();
        let late = unhealthy("it accepts connections, but does not answer the request within 100ms");
        assert_eq!(run("http:/", ["", ""], listener.local_addr().unwrap(), SHORT).await, late);
    }

    #[tokio::test]
    async fn a_udp_server_is_dead_if_nothing_listens_on_its_port() {
        let silent = UdpSocket::bind(LOCAL).unwrap();
        let server = silent.local_addr().unwrap();
        assert_eq!(run("udp", ["", ""], server, PATIENCE).await, Ok(()), "it need not answer an empty datagram");
        let why = format!("{server} does not respond to a UDP request within 100ms");
        let unanswered = Err(Failure { kind: FailureKind::Silent, why });
        assert_eq!(run("udp", ["ping", ""], server, SHORT).await, unanswered);
        // The port now refuses all other senders. Closing it is not reliable: a program that another test is starting
        // holds a copy of the socket.
        silent.connect(server).unwrap();
        for question in ["", "ping"] {
            assert_eq!(run("udp", [question, ""], server, PATIENCE).await, refused(server, "udp"));
        }
    }

    #[tokio::test]
    async fn a_udp_question_expects_its_answer() {
        let echo = serve_udp(|question| question);
        assert_eq!(run("udp", ["ping", "in"], echo, PATIENCE).await, Ok(()));
        let other = unhealthy(format!("{echo} answers by UDP, but not as expected"));
        assert_eq!(run("udp", ["ping", "pong"], echo, SHORT).await, other);

        let names = serve_udp(|question| {
            let code = if question.windows(4).any(|part| part == b"good") { 0x80 } else { 0x82 };
            [&question[..2], &[0x81, code], &question[4..]].concat()
        });
        assert_eq!(run("dns:good.example", ["", ""], names, PATIENCE).await, Ok(()));
        let failure = unhealthy("it responds with SERVFAIL to the DNS query for bad.example");
        assert_eq!(run("dns:bad.example", ["", ""], names, PATIENCE).await, failure);
    }

    /// Writes a script, by a shell: a program that another test starts meanwhile would inherit this process's open
    /// file, and the script could not run.
    fn script(dir: &Path, name: &str, text: &str) -> String {
        let file = dir.join(name).display().to_string();
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" > "$0" && chmod +x "$0""#;
        let written = std::process::Command::new("sh").args(["-c", write, &file, text]).status().unwrap();
        assert!(written.success());
        file
    }

    #[tokio::test]
    async fn a_scripts_exit_status_decides() {
        let dir = tempfile::tempdir().unwrap();
        let server = SocketAddr::from(([127, 0, 0, 1], 53));
        let file = script(dir.path(), "check", "[ \"$1 $2\" = \"127.0.0.1 53\" ] || exit 3");
        let check = format!("script:{file}");
        assert_eq!(run(&check, ["", ""], server, PATIENCE).await, Ok(()));
        let other = SocketAddr::from(([127, 0, 0, 1], 54));
        let failure = unhealthy(format!("the script {file} exits with status 3"));
        assert_eq!(run(&check, ["", ""], other, PATIENCE).await, failure);

        // The programs that a late script has started end with it, and so their output does.
        let fifo = dir.path().join("output");
        let hangs = script(dir.path(), "hangs", &format!("sleep 1000 > {}\n:", fifo.display()));
        let made = std::process::Command::new("mkfifo").arg(&fifo).status().unwrap();
        assert!(made.success());
        let output = fifo.clone();
        let reader = thread::spawn(move || std::fs::read(output).unwrap());
        let late = unhealthy(format!("the script {hangs} does not exit within 1s"));
        assert_eq!(run(&format!("script:{hangs}"), ["", ""], server, Duration::from_secs(1)).await, late);
        // Ends the reader's wait for a writer if the script was too late to be one.
        let _ = std::fs::File::options().write(true).custom_flags(libc::O_NONBLOCK).open(fifo);
        assert_eq!(reader.join().unwrap(), b"");
    }

    #[tokio::test]
    async fn the_programs_of_a_script_end_with_a_cancelled_check() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("output");
        let hangs = script(dir.path(), "hangs", &format!("sleep 1000 > {}\n:", fifo.display()));
        assert!(std::process::Command::new("mkfifo").arg(&fifo).status().unwrap().success());
        let opened = tokio::task::spawn_blocking(move || std::fs::File::open(fifo).unwrap());
        let check = format!("script:{hangs}");
        let mut output = tokio::select! {
            result = run(&check, ["", ""], SocketAddr::from(([127, 0, 0, 1], 53)), PATIENCE) => panic!("{result:?}"),
            output = opened => output.unwrap(),
        };
        assert_eq!(output.read(&mut [0]).unwrap(), 0, "no writer is left");
    }

    #[test]
    fn a_script_that_cannot_run_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("check");
        let refused = || {
            let check = Check::Script(file.clone());
            Probe::new(check, SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1), PATIENCE).unwrap_err()
        };
        assert!(refused().contains("No such file"), "{}", refused());
        std::fs::write(&file, "#!/bin/sh\n").unwrap();
        assert!(refused().ends_with(&format!("is not executable; run chmod +x {}", file.display())), "{}", refused());
    }
}

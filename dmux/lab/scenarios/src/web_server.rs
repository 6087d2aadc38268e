//! The programs of a lab's server, and a connection to it.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

pub use dmux_lab::cloud::INTERNET_V6 as SERVER;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::wait::until_async;
use parking_lot::Mutex;

use crate::operator::PATIENCE;

pub const HTTP: u16 = 80;
const ECHO: u16 = 7;
/// Length of the file that programs download, bytes.
pub const FILE_SIZE: usize = 2_000_000;
/// Interval between echo requests.
const WORD_EVERY: Duration = Duration::from_millis(5);
/// Several round trips: an echo that returns later was sent after the event.
const UNDER_WAY: Duration = Duration::from_millis(100);
/// Timeout after which the TCP connection counts as broken.
const SILENCE: Duration = Duration::from_secs(10);

/// Starts the programs in this thread's namespace: a page with the client's address, a file, and an echo.
pub fn serve(address: IpAddr) -> io::Result<()> {
    let listen = |port: u16, serve: fn(TcpStream) -> io::Result<()>| {
        let listener = TcpListener::bind((address, port))?;
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                thread::spawn(move || serve(stream));
            }
        });
        io::Result::Ok(())
    };
    listen(HTTP, |mut stream| {
        // The request is shorter than this.
        let mut request = [0; 2048];
        let length = stream.read(&mut request)?;
        let page = if request[..length].starts_with(b"GET /file ") {
            vec![b'x'; FILE_SIZE]
        } else {
            format!("hello, {}\n", stream.peer_addr()?.ip()).into_bytes()
        };
        write!(stream, "HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n", page.len())?;
        stream.write_all(&page)
    })?;
    listen(ECHO, |mut stream| io::copy(&mut stream.try_clone()?, &mut stream).map(drop))
}

/// A TCP connection on which the laptop continuously sends echo requests.
pub struct EchoConnection(Arc<Mutex<EchoStats>>);

/// Time of the last echo, the longest pause, and the error that ended the connection.
struct EchoStats {
    last: Instant,
    silence: Duration,
    end: Option<std::io::Error>,
}

impl EchoConnection {
    pub fn begin(laptop: &NetNamespace) -> anyhow::Result<Self> {
        let heard = Arc::new(Mutex::new(EchoStats { last: Instant::now(), silence: Duration::ZERO, end: None }));
        let shared = Arc::clone(&heard);
        let talk = move || -> std::io::Result<()> {
            let mut stream = TcpStream::connect_timeout(&SocketAddr::from((SERVER, ECHO)), SILENCE)?;
            stream.set_read_timeout(Some(SILENCE))?;
            stream.set_nodelay(true)?;
            loop {
                stream.write_all(b"word")?;
                stream.read_exact(&mut [0; 4])?;
                let (now, mut heard) = (Instant::now(), shared.lock());
                heard.silence = heard.silence.max(now - heard.last);
                heard.last = now;
                drop(heard);
                thread::sleep(WORD_EVERY);
            }
        };
        let shared = Arc::clone(&heard);
        laptop.run(move || {
            thread::spawn(move || {
                let end = talk().err();
                shared.lock().end = end;
            });
        })?;
        Ok(Self(heard))
    }

    /// Waits for an echo that was sent after `event`. Returns the longest pause since the last call.
    pub(crate) async fn go_on(&self, event: Instant) -> anyhow::Result<Duration> {
        let heard = async || {
            let mut heard = self.0.lock();
            match &heard.end {
                Some(error) => anyhow::bail!("the connection has ended: {error}"),
                None => Ok((heard.last > event + UNDER_WAY).then(|| std::mem::take(&mut heard.silence))),
            }
        };
        until_async(PATIENCE, "the TCP connection continues", heard).await
    }
}

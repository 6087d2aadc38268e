//! A video of 2 Mbit/s from the server to a host, over UDP. Each picture is sent at once, and one a second is a key frame
//! of 60 kB.

use std::io;
use std::net::{Ipv6Addr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use dmux_lab::namespace::NetNamespace;
use socket2::SockRef;

use super::is_timeout;
use super::network::Server;

const DATAGRAM_BYTES: usize = 1250;
const FRAMES_PER_SECOND: u32 = 20;
const KEY_FRAME_DATAGRAMS: u32 = 48;
const OTHER_FRAME_DATAGRAMS: u32 = 8;
/// The viewer's socket holds several key frames, so that it loses nothing itself.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;
/// The silence after which the viewer takes the missing datagrams for lost.
const SILENCE: Duration = Duration::from_secs(2);

/// Plays the video. Returns the percentage of its datagrams that are lost.
pub fn measure(host: &NetNamespace, server: &Server, duration: Duration) -> Result<f64> {
    let address = server.address;
    let source = server.machine.run(move || UdpSocket::bind((address, 0)))??;
    let viewer = host.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)))??;
    SockRef::from(&viewer).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    viewer.connect(source.local_addr()?)?;
    source.connect(viewer.local_addr()?)?;

    let frames = (duration.as_secs_f64() * f64::from(FRAMES_PER_SECOND)) as u32;
    let sent = (0..frames).map(datagrams_of).sum();
    let watching = thread::spawn(move || watch(&viewer, sent));
    play(&source, frames)?;

    let received = watching.join().map_err(|_| anyhow!("the viewer panicked"))??;
    Ok(100.0 * f64::from(sent - received) / f64::from(sent))
}

fn datagrams_of(frame: u32) -> u32 {
    if frame.is_multiple_of(FRAMES_PER_SECOND) { KEY_FRAME_DATAGRAMS } else { OTHER_FRAME_DATAGRAMS }
}

fn play(source: &UdpSocket, frames: u32) -> io::Result<()> {
    let began = Instant::now();
    for frame in 0..frames {
        let due = began + Duration::from_secs(frame.into()) / FRAMES_PER_SECOND;
        thread::sleep(due.saturating_duration_since(Instant::now()));
        for _ in 0..datagrams_of(frame) {
            source.send(&[0; DATAGRAM_BYTES])?;
        }
    }
    Ok(())
}

/// Returns the number of datagrams that arrive.
fn watch(viewer: &UdpSocket, expected: u32) -> io::Result<u32> {
    viewer.set_read_timeout(Some(SILENCE))?;
    for received in 0..expected {
        match viewer.recv(&mut [0; DATAGRAM_BYTES]) {
            Err(error) if is_timeout(&error) => return Ok(received),
            length => length?,
        };
    }
    Ok(expected)
}

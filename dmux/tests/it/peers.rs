//! The program with which members find each other, in docs/guide/groups.md. The test plays the group.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;

use crate::protocols::program_on;
use crate::support::{PATIENCE, Process, free_addresses, manual, wait};

fn socket() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("bound");
    socket.set_read_timeout(Some(PATIENCE / 100)).expect("a timeout");
    socket
}

/// Starts the program, which searches for one peer, and waits until it does so.
fn search(dir: &Path, name: &str, group: &UdpSocket, own: SocketAddr) -> Process {
    let file = dir.join("peer.py");
    std::fs::write(&file, program_on(manual("guide/groups.md"), "peer.py")).expect("written");
    let group_address = group.local_addr().expect("an address").to_string();
    // Shells start background jobs with SIGINT ignored, which all their children inherit.
    let mut command = Command::new("env");
    command.args(["--default-signal=INT", "python3"]).arg(&file).args([&group_address, &own.to_string(), "1"]);
    let process = Process::spawn(dir, name, &command).unwrap();
    wait("a question to the group", || group.recv_from(&mut [0; 100]).ok());
    process
}

#[test]
fn a_peer_answers_after_its_search_and_ends_with_an_interrupt() {
    let dir = tempfile::tempdir().expect("a folder");
    let (group, addresses) = (socket(), free_addresses(2));
    let mut peer = search(dir.path(), "found", &group, addresses[0]);
    wait("the peer that it has found", || {
        if let Ok((_, from)) = group.recv_from(&mut [0; 100]) {
            group.send_to(b"203.0.113.8:7000", from).expect("sent");
        }
        (peer.log() == "203.0.113.8:7000\n").then_some(())
    });
    let other = socket();
    let answer = wait("an answer to another peer", || {
        other.send_to(b"discover", addresses[0]).expect("sent");
        let mut answer = [0; 100];
        let length = other.recv(&mut answer).ok()?;
        Some(answer[..length].to_vec())
    });
    assert_eq!(answer, addresses[0].to_string().into_bytes());
    peer.signal(Signal::INT).unwrap();
    assert!(!peer.succeeds().unwrap(), "interrupted");

    let mut searching = search(dir.path(), "searching", &socket(), addresses[1]);
    searching.signal(Signal::INT).unwrap();
    assert!(!searching.succeeds().unwrap(), "interrupted");
}

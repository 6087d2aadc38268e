//! Substrate frames on network interfaces, inside a network namespace that the test creates.
#![allow(clippy::unwrap_used, reason = "tests and their helpers may panic")]

use std::ffi::CString;
use std::io;
use std::mem;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use dmux_host_access::interface::Interface;
use dmux_lab::network::{End, cable};
use dmux_lab::testing::{inside, ip};
use dmux_lab_hosts::namespace;
use dmux_wire::ethernet::{self, Vlan};
use dmux_wire::{Ethernet, MacAddr, Substrate};
use tokio::time::timeout;

/// Timeout of each wait.
const PATIENCE: Duration = Duration::from_secs(20);
/// Retransmission interval, because an interface drops frames until it has a carrier.
const AGAIN: Duration = Duration::from_millis(100);
const FAR: MacAddr = MacAddr([2, 0, 0, 0, 9, 2]);

#[test]
fn substrate_frames_cross_interfaces_with_their_tags() {
    inside(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            frames_cross_with_their_tags().await;
            promiscuous_mode_receives_all_substrate_frames().await;
            a_checksum_left_to_the_interface_is_completed().await;
        });
    });
}

#[test]
fn a_burst_waits_in_the_socket_until_it_is_read() {
    /// More than the kernel's default buffer holds, and less than it grants without privileges.
    const BURST: usize = 150;
    inside(|| {
        cable(End::here("lan"), End::here("far").mac(FAR)).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let lan = Interface::open("lan").unwrap();
            let far = Interface::open("far").unwrap();
            let sent = frame(FAR, None, ethernet::SUBSTRATE, &[1; 1400]);
            for _ in 0..BURST {
                lan.send(&sent).await.unwrap();
            }

            for _ in 0..BURST {
                timeout(PATIENCE, far.receive(&mut [0; 2048])).await.expect("no loss").unwrap();
            }
        });
    });
}

fn frame(dst: MacAddr, vlan: Option<Vlan>, ether_type: u16, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    Ethernet { dst, src: MacAddr([2, 0, 0, 0, 9, 1]), vlan, ether_type }.emit(&mut frame);
    Substrate::new(7).emit(&mut frame);
    frame.extend(payload);
    frame
}

async fn frames_cross_with_their_tags() {
    ip("link add lan type veth peer name far");
    ip(&format!("link set far address {FAR}"));
    ip("link set lan up");
    let (lan, far) = (Interface::open("lan").unwrap(), Interface::open("far").unwrap());
    assert_eq!(far.mac(), FAR);
    // Without a carrier, frames are lost.
    lan.send(&frame(FAR, None, ethernet::SUBSTRATE, b"lost")).await.unwrap();
    ip("link set far up");
    namespace::until_it_carries("lan", namespace::ip).unwrap();

    let vlan = Some(Vlan { pcp: 5, dei: false, vid: 100 });
    let legacy = frame(FAR, vlan, 0x88b6, b"not of the substrate");
    let tagged = frame(FAR, vlan, ethernet::SUBSTRATE, &[1; 1400]);
    let plain = frame(MacAddr::BROADCAST, None, ethernet::SUBSTRATE, b"plain");
    for frame in [&legacy, &tagged, &plain] {
        lan.send(frame).await.unwrap();
    }
    let mut buffer = [0; 2048];
    for expected in [&tagged, &plain] {
        let length = timeout(PATIENCE, far.receive(&mut buffer)).await.expect("a frame").unwrap();
        assert_eq!(&buffer[..length], &expected[..]);
    }
    // An interface does not receive its own frames: the next one is the answer.
    far.send(&tagged).await.unwrap();
    let length = timeout(PATIENCE, lan.receive(&mut buffer)).await.expect("a frame").unwrap();
    assert_eq!(&buffer[..length], &tagged[..]);
    lan.send(&plain).await.unwrap();
    let length = timeout(PATIENCE, far.receive(&mut buffer)).await.expect("a frame").unwrap();
    assert_eq!(&buffer[..length], &plain[..]);

    let error = Interface::open("nowhere").unwrap_err().to_string();
    assert!(error.contains("nowhere: there is no such interface"), "{error}");
}

/// The next frame that an interface receives while `send` is repeated.
async fn next_frame(interface: &Interface, mut send: impl AsyncFnMut()) -> Vec<u8> {
    let mut buffer = [0; 2048];
    let receive = async {
        loop {
            send().await;
            if let Ok(length) = timeout(AGAIN, interface.receive(&mut buffer)).await {
                return length.unwrap();
            }
        }
    };
    let length = timeout(PATIENCE, receive).await.expect("a frame arrives");
    buffer[..length].to_vec()
}

/// Without promiscuous mode, a bridge passes only frames for its own address to its interface. Network cards also
/// filter VLANs.
async fn promiscuous_mode_receives_all_substrate_frames() {
    ip("link add filter up type bridge");
    cable(End::here("port").in_bridge("filter"), End::here("outside")).unwrap();
    let (filter, outside) = (Interface::open("filter").unwrap(), Interface::open("outside").unwrap());
    assert_ne!(filter.mac(), FAR);
    let sent = frame(FAR, Some(Vlan { pcp: 5, dei: false, vid: 100 }), ethernet::SUBSTRATE, b"for another address");
    assert_eq!(next_frame(&filter, async || outside.send(&sent).await.unwrap()).await, sent);
}

async fn a_checksum_left_to_the_interface_is_completed() {
    cable(End::here("near"), End::here("virtual")).unwrap();
    let near = Interface::open("near").unwrap();
    // Not nearer to the beginning, because Linux expects an IP header before the transport header.
    let [unfinished, finished] = [[0, 0, 1, 2, 3, 4], [0xfb, 0xf9, 1, 2, 3, 4]]
        .map(|transport| frame(near.mac(), None, ethernet::SUBSTRATE, &[&[9; 20][..], &transport].concat()));
    // Offload header: the checksum over the last six bytes is incomplete and belongs into the first two of them.
    let mut sent = vec![1, 0, 0, 0, 0, 0];
    sent.extend((unfinished.len() as u16 - 6).to_ne_bytes());
    sent.extend([0, 0]);
    sent.extend(unfinished);
    assert_eq!(next_frame(&near, async || send_behind_header("virtual", &sent)).await, finished);
}

/// Sends a frame with an offload header, as virtual machines do.
fn send_behind_header(interface: &str, bytes: &[u8]) {
    let name = CString::new(interface).unwrap();
    let on: libc::c_int = 1;
    // SAFETY: a live, terminated name; a fresh descriptor, which is owned at once; a zeroed C structure that is filled
    // in; and live values of the lengths given.
    unsafe {
        let socket = libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, 0);
        assert!(socket >= 0, "{}", io::Error::last_os_error());
        let socket = OwnedFd::from_raw_fd(socket);
        let fd = socket.as_raw_fd();
        let set = libc::setsockopt(fd, libc::SOL_PACKET, libc::PACKET_VNET_HDR, (&raw const on).cast(), 4);
        assert_eq!(set, 0, "{}", io::Error::last_os_error());
        let mut to: libc::sockaddr_ll = mem::zeroed();
        to.sll_family = libc::AF_PACKET as u16;
        to.sll_ifindex = libc::if_nametoindex(name.as_ptr()) as libc::c_int;
        let size = mem::size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        let sent = libc::sendto(fd, bytes.as_ptr().cast(), bytes.len(), 0, (&raw const to).cast(), size);
        assert_eq!(sent, bytes.len() as isize, "{}", io::Error::last_os_error());
    }
}

//! Veth pairs between a switch's ports and the test.

use std::mem;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use dmux_kernel::link::index_of;
use dmux_kernel::socket::{bind_to_interface, set_option};
use dmux_lab::network::silent_cable;
use dmux_softswitch::{PortSpec, Switch};
use socket2::{Domain, Socket, Type};

use crate::p4runtime_support::{PATIENCE, frame};

/// TPID and TCI of an 802.1Q tag.
pub type Tag = (u16, u16);

/// The far end of a veth pair, with a raw socket like a host's.
pub struct Wire {
    pub socket: OwnedFd,
}

impl Wire {
    /// Creates a veth pair `name`/`name`-far, and a port on the near end.
    pub fn pair(switch: &Switch, number: u16, name: &str) -> Self {
        Self::create(name, 1).attach(switch, number, name)
    }

    /// Creates a veth pair `name`/`name`-far with this number of queues.
    pub fn create(name: &str, queues: u32) -> Self {
        let far = format!("{name}-far");
        silent_cable(name, &far, queues).unwrap();
        Self::on(&far)
    }

    /// Adds a port with the near end as its device.
    pub fn attach(self, switch: &Switch, number: u16, device: &str) -> Self {
        let spec: PortSpec = format!("{number}@{device}").parse().unwrap();
        switch.add_port(&spec).unwrap();
        // The kernel drops the port's frames until it has detected that the far end is up.
        until(switch, number, true);
        self
    }

    /// A raw socket on any interface.
    pub fn on(interface: &str) -> Self {
        let socket = Socket::new(Domain::PACKET, Type::RAW, None).unwrap();
        set_option(&socket, libc::SOL_PACKET, libc::PACKET_AUXDATA, &1).unwrap();
        socket.set_read_timeout(Some(std::time::Duration::from_millis(100))).unwrap();
        bind_to_interface(&socket, index_of(interface).unwrap(), libc::ETH_P_ALL as u16).unwrap();
        Self { socket: socket.into() }
    }

    pub fn send(&self, frame: &[u8]) {
        assert_eq!(rustix::io::write(&self.socket, frame), Ok(frame.len()));
    }

    /// The next received frame, with the tag that the kernel has removed from it (TPID, TCI).
    pub fn receive(&self) -> Option<(Vec<u8>, Option<Tag>)> {
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            let mut frame = vec![0u8; 70_000];
            let mut control = [0u64; 16];
            // SAFETY: every pointer is to a live buffer of the length given, and control messages are read by the
            // macros for their layout.
            unsafe {
                let mut from: libc::sockaddr_ll = mem::zeroed();
                let mut vector = libc::iovec { iov_base: frame.as_mut_ptr().cast(), iov_len: frame.len() };
                let mut message: libc::msghdr = mem::zeroed();
                message.msg_name = (&raw mut from).cast();
                message.msg_namelen = mem::size_of::<libc::sockaddr_ll>() as u32;
                message.msg_iov = &raw mut vector;
                message.msg_iovlen = 1;
                message.msg_control = control.as_mut_ptr().cast();
                message.msg_controllen = mem::size_of_val(&control);
                let got = libc::recvmsg(self.socket.as_raw_fd(), &raw mut message, 0);
                if got < 0 || from.sll_pkttype == libc::PACKET_OUTGOING {
                    continue;
                }
                let header = libc::CMSG_FIRSTHDR(&message);
                let mut tag = None;
                if !header.is_null() && (*header).cmsg_type == libc::PACKET_AUXDATA {
                    let data: libc::tpacket_auxdata = std::ptr::read_unaligned(libc::CMSG_DATA(header).cast());
                    if data.tp_status & libc::TP_STATUS_VLAN_VALID != 0 {
                        tag = Some((data.tp_vlan_tpid, data.tp_vlan_tci));
                    }
                }
                frame.truncate(got as usize);
                return Some((frame, tag));
            }
        }
        None
    }
}

/// A frame with tags between the addresses and the type.
pub fn tagged(tags: &[[u8; 4]], payload: &[u8]) -> Vec<u8> {
    let mut all = frame(0x0200_0000_0001, 0x88b5, payload);
    all.splice(12..12, tags.concat());
    all
}

/// Waits for a port to be up or down.
pub fn until(switch: &Switch, port: u16, up: bool) {
    let deadline = Instant::now() + PATIENCE;
    while switch.port_states().is_up(port) != up {
        assert!(Instant::now() < deadline, "port {port} is not {}", if up { "up" } else { "down" });
        std::thread::sleep(Duration::from_millis(1));
    }
}

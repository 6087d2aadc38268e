//! Programs without a link: filters of sockets, and classifiers of tc(8), which also work before Linux 6.6.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};

use netlink_packet_core::{DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage::{self, DelFilter, DelQdisc, GetFilter, NewFilter, NewQdisc};
use netlink_packet_route::tc::{TcAttribute, TcMessage, TcOption};

use super::assembler::Instruction;
use super::uapi::*;
use super::{bpf, load};
use crate::netlink::{Netlink, encode};
use crate::socket::set_option;

// Of linux/pkt_sched.h, linux/pkt_cls.h and asm-generic/socket.h.
const CLSACT_HANDLE: u32 = 0xffff_0000;
const TC_H_CLSACT: u32 = 0xffff_fff1;
const CLSACT_INGRESS: u32 = 0xffff_fff2;
const CLSACT_EGRESS: u32 = 0xffff_fff3;
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
const SO_ATTACH_BPF: i32 = 50;
/// The classifier's place. It is always the same, so one of a killed process is replaced.
const PREFERENCE: u32 = 1;
const HANDLE: u32 = u32::from_be_bytes(*b"dmux");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum ProgramType {
    SocketFilter = BPF_PROG_TYPE_SOCKET_FILTER,
    Classifier = BPF_PROG_TYPE_SCHED_CLS,
}

/// A program that the kernel has verified.
#[derive(Debug)]
pub struct Program(OwnedFd);

/// The first fields of `test` in `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct TestRun {
    prog_fd: RawFd,
    retval: i32,
    data_size_in: u32,
    data_size_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
}

impl Program {
    pub fn load(code: &[Instruction], kind: ProgramType) -> io::Result<Self> {
        load(code, kind as u32).map(Self)
    }

    pub fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Replaces the filter of a socket.
    pub fn filter(&self, socket: impl AsFd) -> io::Result<()> {
        set_option(socket, libc::SOL_SOCKET, SO_ATTACH_BPF, &self.descriptor())
    }

    /// Runs the program on a frame of less than a page, and sends nothing. Returns its result and the frame.
    pub fn run<'a>(&self, frame: &[u8], out: &'a mut [u8]) -> io::Result<(i32, &'a [u8])> {
        // The kernel takes a size of 0 for no limit.
        if out.is_empty() {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        let attributes = std::cell::UnsafeCell::new(TestRun {
            prog_fd: self.descriptor(),
            data_size_in: frame.len().try_into().map_err(io::Error::other)?,
            data_size_out: out.len().try_into().map_err(io::Error::other)?,
            data_in: frame.as_ptr() as u64,
            data_out: out.as_mut_ptr() as u64,
            ..TestRun::default()
        });
        // SAFETY: both buffers have the given sizes, and the attributes that the kernel writes are in the cell.
        unsafe { bpf(BPF_PROG_TEST_RUN, &attributes) }?;
        let TestRun { retval, data_size_out, .. } = attributes.into_inner();
        Ok((retval, &out[..data_size_out as usize]))
    }
}

/// The first classifier of an interface's received frames. Dropping it removes it, but the death of the process does not.
pub struct IngressClassifier {
    netlink: Netlink,
    interface: i32,
    /// This process, or a killed one before it, has added the clsact qdisc.
    owns_qdisc: bool,
}

fn tc_message(interface: i32, kind: &str, parent: u32, handle: u32) -> TcMessage {
    let mut message = TcMessage::with_index(interface);
    message.header.parent = parent.into();
    message.header.handle = handle.into();
    message.attributes.push(TcAttribute::Kind(kind.to_owned()));
    message
}

fn qdisc(interface: i32) -> TcMessage {
    tc_message(interface, "clsact", TC_H_CLSACT, CLSACT_HANDLE)
}

fn classifier_place(interface: i32) -> TcMessage {
    let mut place = tc_message(interface, "bpf", CLSACT_INGRESS, HANDLE);
    place.header.info = PREFERENCE << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
    place
}

/// Adds an object. Returns false if it exists.
fn create(netlink: &Netlink, message: &RouteNetlinkMessage) -> io::Result<bool> {
    match netlink.request(&encode(message, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)?) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    }
}

impl IngressClassifier {
    /// Attaches a program to an interface of this thread's network namespace.
    pub fn attach(program: &Program, interface: i32) -> io::Result<Self> {
        let netlink = Netlink::open(libc::NETLINK_ROUTE)?;
        let is_new_qdisc = create(&netlink, &NewQdisc(qdisc(interface)))?;
        // From here on, a failure removes the qdisc again.
        let mut classifier = Self { netlink, interface, owns_qdisc: is_new_qdisc };

        let option = |kind, value: &[u8]| TcOption::Other(DefaultNla::new(kind, value.to_vec()));
        let mut filter = classifier_place(interface);
        filter.attributes.push(TcAttribute::Options(vec![
            option(TCA_BPF_FD, &program.descriptor().to_ne_bytes()),
            option(TCA_BPF_NAME, b"dmux\0"),
            option(TCA_BPF_FLAGS, &TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes()),
        ]));
        let filter = NewFilter(filter);
        if !create(&classifier.netlink, &filter)? {
            classifier.owns_qdisc = true;
            classifier.netlink.request(&encode(&filter, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE)?)?;
        }
        Ok(classifier)
    }

    fn has_other_filters(&self) -> io::Result<bool> {
        let mut is_found = false;
        for parent in [CLSACT_INGRESS, CLSACT_EGRESS] {
            let mut query = TcMessage::with_index(self.interface);
            query.header.parent = parent.into();
            self.netlink.dump(&GetFilter(query), |_| is_found = true)?;
        }
        Ok(is_found)
    }
}

impl Drop for IngressClassifier {
    fn drop(&mut self) {
        // The interface may be gone.
        let _ = self.netlink.change(&DelFilter(classifier_place(self.interface)));

        // While the qdisc exists, `tc qdisc add … ingress` fails.
        if self.owns_qdisc && matches!(self.has_other_filters(), Ok(false)) {
            let _ = self.netlink.change(&DelQdisc(qdisc(self.interface)));
        }
    }
}

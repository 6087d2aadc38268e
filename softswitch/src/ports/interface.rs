//! Settings of a network interface, by ioctl and ethtool.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use dmux_kernel::link::interface_request;
use socket2::{Domain, Socket, Type};

use super::shaper::Speed;

/// Commands of linux/ethtool.h. Their structures have a fixed length of less than 256 bytes.
#[derive(Clone, Copy)]
#[repr(u32)]
enum Ethtool {
    /// `ETHTOOL_GSET`
    GetSettings = 0x01,
    /// `ETHTOOL_GDRVINFO`
    GetDriver = 0x03,
    /// `ETHTOOL_GRINGPARAM`
    GetRings = 0x10,
    /// `ETHTOOL_GGSO`
    GetGso = 0x23,
    /// `ETHTOOL_GFLAGS`
    GetFlags = 0x25,
    /// `ETHTOOL_SFLAGS`
    SetFlags = 0x26,
    /// `ETHTOOL_GCHANNELS`
    GetChannels = 0x3c,
}

const SPEED_UNKNOWN: u32 = u32::MAX;
/// `ETH_FLAG_RXVLAN`
const STRIPS_VLAN: u32 = 1 << 8;

/// An interface, by its name in the network namespace of the thread that has created this value.
#[derive(Debug)]
pub(super) struct Interface {
    pub(super) socket: OwnedFd,
    pub(super) name: String,
}

impl Interface {
    pub(super) fn new(name: &str) -> io::Result<Self> {
        Ok(Self { socket: Socket::new(Domain::IPV4, Type::DGRAM, None)?.into(), name: name.to_owned() })
    }

    /// Runs an ioctl with the request that `fill` completes, and returns the answer.
    ///
    /// # Safety
    /// If the command reads a pointer from the request, it must be to live memory of the command's size.
    unsafe fn ioctl(&self, command: libc::c_ulong, fill: impl FnOnce(&mut libc::ifreq)) -> io::Result<libc::ifreq> {
        let mut request = interface_request(&self.name);
        fill(&mut request);
        // SAFETY: the request is live and has a terminated name.
        if unsafe { libc::ioctl(self.socket.as_raw_fd(), command as _, &raw mut request) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(request)
    }

    /// Runs an ethtool command with one argument. Returns the words of its answer, after the command.
    fn ethtool(&self, command: Ethtool, argument: u32) -> io::Result<[u32; 63]> {
        let mut words = [0; 64];
        words[..2].copy_from_slice(&[command as u32, argument]);
        // SAFETY: the structure of each `Ethtool` command is shorter than `words`.
        unsafe { self.ioctl(libc::SIOCETHTOOL, |request| request.ifr_ifru.ifru_data = words.as_mut_ptr().cast()) }?;
        let [_, answer @ ..] = words;
        Ok(answer)
    }

    pub(super) fn index(&self) -> io::Result<libc::c_int> {
        Ok(rustix::net::netdevice::name_to_index(&self.socket, &self.name)?.cast_signed())
    }

    pub(super) fn flags(&self) -> io::Result<libc::c_int> {
        // SAFETY: the command has no pointer, and writes this member of the union.
        unsafe { Ok(self.ioctl(libc::SIOCGIFFLAGS, |_| {})?.ifr_ifru.ifru_flags.into()) }
    }

    /// Sets the interface administratively up, as `ip link set … up` does.
    pub(super) fn set_up(&self) -> io::Result<()> {
        let flags = self.flags()?;
        if flags & libc::IFF_UP == 0 {
            let up = (flags | libc::IFF_UP) as libc::c_short;
            // SAFETY: the command has no pointer.
            unsafe { self.ioctl(libc::SIOCSIFFLAGS, |request| request.ifr_ifru.ifru_flags = up) }?;
        }
        Ok(())
    }

    pub(super) fn mtu(&self) -> io::Result<usize> {
        // SAFETY: the command has no pointer, and writes this member of the union.
        let mtu = unsafe { self.ioctl(libc::SIOCGIFMTU, |_| {})?.ifr_ifru.ifru_mtu };
        Ok(usize::try_from(mtu).unwrap_or(0))
    }

    /// The Ethernet address.
    pub(super) fn address(&self) -> io::Result<[u8; 6]> {
        // SAFETY: the command has no pointer, and writes this member of the union.
        let data = unsafe { self.ioctl(libc::SIOCGIFHWADDR, |_| {})?.ifr_ifru.ifru_hwaddr.sa_data };
        Ok(std::array::from_fn(|n| data[n] as u8))
    }

    /// Whether the interface accepts coalesced packets (generic segmentation offload; `ethtool -K … gso on`, the
    /// default).
    pub(super) fn has_gso(&self) -> bool {
        self.ethtool(Ethtool::GetGso, 0).is_ok_and(|[is_on, ..]| is_on != 0)
    }

    /// The name of the driver, as in `ethtool -i`.
    pub(super) fn driver(&self) -> Option<String> {
        let words = self.ethtool(Ethtool::GetDriver, 0).ok()?.map(u32::to_ne_bytes);
        Some(CStr::from_bytes_until_nul(words.as_flattened()).ok()?.to_string_lossy().into_owned())
    }

    /// The speed of the link, as in `ethtool`.
    pub(super) fn speed(&self) -> Speed {
        // These drivers report a constant.
        if self.driver().is_none_or(|driver| driver == "veth" || driver == "tun") {
            return Speed::Unlimited;
        }

        let Ok([_, _, speed, _, _, _, speed_hi, ..]) = self.ethtool(Ethtool::GetSettings, 0) else {
            return Speed::Unknown;
        };
        let [low, high] =
            [speed, speed_hi].map(u32::to_ne_bytes).map(|[a, b, ..]| u32::from(u16::from_ne_bytes([a, b])));
        match high << 16 | low {
            0 | SPEED_UNKNOWN => Speed::Unknown,
            mbit => Speed::BitsPerSecond(u64::from(mbit) * 1_000_000),
        }
    }

    /// Number of receive queues, and how many of them have a transmit queue. A driver that does not report them has
    /// one.
    pub(super) fn queues(&self) -> (u32, u32) {
        let Ok([_, _, _, _, rx, tx, _, combined, ..]) = self.ethtool(Ethtool::GetChannels, 0) else { return (1, 1) };
        ((rx + combined).max(1), (rx.min(tx) + combined).max(1))
    }

    /// Number of descriptors in each receive ring of the card; 0 if the driver does not report it.
    pub(super) fn receive_ring(&self) -> u32 {
        self.ethtool(Ethtool::GetRings, 0).map_or(0, |[_, _, _, _, pending, ..]| pending)
    }

    /// Turns the removal of VLAN tags from received frames on or off (`ethtool -K … rxvlan`). Returns whether the
    /// setting has changed.
    pub(super) fn set_vlan_stripping(&self, is_on: bool) -> io::Result<bool> {
        let [flags, ..] = self.ethtool(Ethtool::GetFlags, 0)?;
        let changes = (flags & STRIPS_VLAN != 0) != is_on;
        if changes {
            self.ethtool(Ethtool::SetFlags, flags ^ STRIPS_VLAN)?;
        }
        Ok(changes)
    }
}

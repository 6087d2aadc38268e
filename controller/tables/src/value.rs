//! Types of field values, with their widths in bits.

use std::fmt::{self, Debug, Display};
use std::hash::Hash;
use std::net::Ipv4Addr;

use dmux_wire::{GatewayId, MLI_MAX, MacAddr, ProtocolId, ProviderId, PuntReason, ServiceIndex};

/// The type of a field with [`Value::BITS`] bits. Some bit patterns may be invalid.
pub trait Value: Copy + Ord + Hash + Debug + Display {
    const BITS: u32;

    /// Converts the value to a number below 2^BITS.
    fn to_bits(self) -> u128;

    /// Converts a number to a value. `None` if it is invalid.
    fn from_bits(bits: u128) -> Option<Self>;
}

macro_rules! integers {
    ($($int:ident),*) => {$(
        impl Value for $int {
            const BITS: u32 = $int::BITS;

            fn to_bits(self) -> u128 {
                self.into()
            }

            fn from_bits(bits: u128) -> Option<Self> {
                bits.try_into().ok()
            }
        }
    )*};
}

integers!(u8, u16, u32, u64, u128);

/// Defines an integer newtype for fields that other fields refer to.
macro_rules! newtype {
    ($(#[$doc:meta])* $name:ident($int:ident)) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $int);

        crate::value::wrapper!($name($int));

        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                ::std::fmt::Display::fmt(&self.0, f)
            }
        }
    };
}
pub(crate) use newtype;

/// Implements [`Value`] for a type that wraps another one in a public field.
macro_rules! wrapper {
    ($name:ident($int:ty)) => {
        impl crate::Value for $name {
            const BITS: u32 = <$int as crate::Value>::BITS;

            fn to_bits(self) -> u128 {
                crate::Value::to_bits(self.0)
            }

            fn from_bits(bits: u128) -> Option<Self> {
                crate::Value::from_bits(bits).map(Self)
            }
        }
    };
}
pub(crate) use wrapper;

wrapper!(ProtocolId(u16));
wrapper!(ProviderId(u32));
wrapper!(ServiceIndex(u16));
wrapper!(GatewayId(u16));

newtype! {
    /// An access link of the switch: the ports of one LAN.
    AccessLinkIndex(u16)
}

newtype! {
    /// A multicast group of the switch: the ports that get a copy of a frame. 0 means none.
    MulticastGroup(u16)
}

/// Defines an integer type with a width that Rust lacks.
macro_rules! narrow {
    ($(#[$doc:meta])* $name:ident($int:ident), $bits:literal, $max:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name($int);

        impl $name {
            pub const MAX: $int = $max;

            /// Returns `None` if the number exceeds [`Self::MAX`].
            pub const fn new(n: $int) -> Option<Self> {
                if n <= Self::MAX { Some(Self(n)) } else { None }
            }

            pub const fn get(self) -> $int {
                self.0
            }
        }

        impl Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                Display::fmt(&self.0, f)
            }
        }

        impl Value for $name {
            const BITS: u32 = $bits;

            fn to_bits(self) -> u128 {
                self.0.into()
            }

            fn from_bits(bits: u128) -> Option<Self> {
                bits.try_into().ok().and_then(Self::new)
            }
        }
    };
}

narrow! {
    /// A metalink identifier. 0 is reserved for discovery.
    Mli(u32), 24, MLI_MAX
}
narrow! {
    /// An 802.1Q VLAN identifier. 0 means untagged frames.
    VlanId(u16), 12, 4095
}
narrow! {
    /// An 802.1Q priority (PCP), or an egress queue. 7 is the highest.
    Priority8(u8), 3, 7
}
narrow! {
    /// A differentiated services code point (RFC 2474).
    Dscp(u8), 6, 63
}
narrow! {
    /// A port of the switch, with v1model's width of 9 bits. BMv2 uses the largest number for dropped packets.
    PortId(u16), 9, 511
}

impl Mli {
    /// The MLI of control messages between an endpoint and its gateway.
    pub const CONTROL: Self = Self(dmux_wire::CONTROL_MLI);
}

impl PortId {
    /// A constant port. The compiler rejects numbers of more than 9 bits.
    pub const fn of<const PORT: u16>() -> Self {
        const { assert!(PORT <= Self::MAX, "a port has 9 bits") }
        Self(PORT)
    }
}

impl Value for bool {
    const BITS: u32 = 1;

    fn to_bits(self) -> u128 {
        self.into()
    }

    fn from_bits(bits: u128) -> Option<Self> {
        match bits {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}

impl Value for Ipv4Addr {
    const BITS: u32 = 32;

    fn to_bits(self) -> u128 {
        u32::from(self).into()
    }

    fn from_bits(bits: u128) -> Option<Self> {
        u32::try_from(bits).ok().map(Self::from)
    }
}

impl Value for std::net::Ipv6Addr {
    const BITS: u32 = 128;

    fn to_bits(self) -> u128 {
        self.into()
    }

    fn from_bits(bits: u128) -> Option<Self> {
        Some(bits.into())
    }
}

impl Value for MacAddr {
    const BITS: u32 = 48;

    fn to_bits(self) -> u128 {
        self.to_u64().into()
    }

    fn from_bits(bits: u128) -> Option<Self> {
        let bits = u64::try_from(bits).ok()?;
        (bits >> 48 == 0).then(|| Self::from_u64(bits))
    }
}

impl Value for PuntReason {
    const BITS: u32 = 8;

    fn to_bits(self) -> u128 {
        self.code().into()
    }

    fn from_bits(bits: u128) -> Option<Self> {
        Self::from_code(bits.try_into().ok()?)
    }
}

/// The role of a port: `ROLE_…` in p4src/include/constants.p4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum PortRole {
    /// Connects to clients, IPvN routers and other gateways.
    Wan = 1,
    /// Connects to the controller.
    Cpu = 2,
    /// Connects to an access LAN.
    Access = 3,
}

impl Display for PortRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Wan => "WAN",
            Self::Cpu => "CPU",
            Self::Access => "access",
        })
    }
}

impl Value for PortRole {
    const BITS: u32 = 8;

    fn to_bits(self) -> u128 {
        self as u128
    }

    fn from_bits(bits: u128) -> Option<Self> {
        match bits {
            1 => Some(Self::Wan),
            2 => Some(Self::Cpu),
            3 => Some(Self::Access),
            _ => None,
        }
    }
}

/// The forwarding method from an anycast group to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ForwardingMethod {
    /// NAT: addresses and ports are translated.
    Translated,
    /// Tunnel to the gateway that the member has joined.
    Proxy,
    /// Direct server return: tunnelled without changes, because the member has the group's address.
    Direct,
}

impl ForwardingMethod {
    const ALL: [(Self, &str); 3] = [(Self::Translated, "translated"), (Self::Proxy, "proxy"), (Self::Direct, "direct")];
}

impl Display for ForwardingMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::ALL[*self as usize].1)
    }
}

impl Value for ForwardingMethod {
    const BITS: u32 = 8;

    fn to_bits(self) -> u128 {
        self as u128
    }

    fn from_bits(bits: u128) -> Option<Self> {
        Self::ALL.into_iter().map(|(way, _)| way).find(|way| way.to_bits() == bits)
    }
}

/// Treatment of an endpoint's frames that exceed the profile. They are counted and reported in any case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum OutOfProfile {
    /// Forward the frame.
    ReportOnly = 0,
    /// Drop the frame.
    Drop = 1,
}

impl Display for OutOfProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::ReportOnly => "report-only",
            Self::Drop => "drop",
        })
    }
}

impl Value for OutOfProfile {
    const BITS: u32 = 8;

    fn to_bits(self) -> u128 {
        self as u128
    }

    fn from_bits(bits: u128) -> Option<Self> {
        match bits {
            0 => Some(Self::ReportOnly),
            1 => Some(Self::Drop),
            _ => None,
        }
    }
}

/// Treatment of a packet-out by the switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Submit {
    /// Sent out of a port without changes.
    OutOfPort = 0,
    /// Routed by its destination.
    Routed = 1,
    /// Processed like a frame from a WAN port.
    AsReceived = 2,
}

impl Display for Submit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::OutOfPort => "out of port",
            Self::Routed => "routed",
            Self::AsReceived => "as received",
        })
    }
}

impl Value for Submit {
    const BITS: u32 = 8;

    fn to_bits(self) -> u128 {
        self as u128
    }

    fn from_bits(bits: u128) -> Option<Self> {
        match bits {
            0 => Some(Self::OutOfPort),
            1 => Some(Self::Routed),
            2 => Some(Self::AsReceived),
            _ => None,
        }
    }
}

/// A timestamp of a switch's clock in µs. It has 48 bits and wraps after nine years.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SwitchTime(u64);

impl SwitchTime {
    /// Truncates `micros` to 48 bits.
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros & ((1 << 48) - 1))
    }

    /// The timestamp in µs.
    pub const fn micros(self) -> u64 {
        self.0
    }
}

impl Display for SwitchTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}µs", self.0)
    }
}

impl Value for SwitchTime {
    const BITS: u32 = 48;

    fn to_bits(self) -> u128 {
        self.0.into()
    }

    fn from_bits(bits: u128) -> Option<Self> {
        (bits >> 48 == 0).then_some(Self(bits as u64))
    }
}

//! Names and types of earlier releases, for programs that use this crate.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::offload::Piece;
use crate::reason::{self, reasons};

macro_rules! released_drop_reasons {
    ($($name:ident)*) => {
        reasons! {
            /// The reason for a dropped packet (p4src/README.md). The code is the index into the switch's `drops`
            /// counter, which may count further reasons.
            DropReason { $($name = reason::DropReason::$name.code(), reason::DropReason::$name.name();)* }
        }

        impl From<DropReason> for reason::DropReason {
            fn from(released: DropReason) -> Self {
                match released { $(DropReason::$name => Self::$name,)* }
            }
        }
    };
}

released_drop_reasons! {
    ParseError BadIpVersion BadIpLength BadIpChecksum IpOptions Fragment BadUdpLength BadShimVersion BadShimKind
    TtlExpired NoPortRole NotForUs SpoofedSource UnsupportedEthertype NoService NoRoute NoBucket NoRouter
    UnregisteredReturner BadServiceIndex NoIpv4Route NoNexthop TooBig PuntRate BadProbe UnknownProber BadSubstrate
    WrongVlan UnknownEndpoint UnknownMetalink MetalinkRate LanHairpin FlowsFull UnknownFlow
}

pub mod offload {
    pub use crate::offload::{Coalescer as Joined, MAX_GSO_SIZE as MAX_UNCUT};
}

impl Piece<'_> {
    #[deprecated(note = "renamed to `split`")]
    pub fn apart(&self) -> Vec<Vec<u8>> {
        self.split()
    }
}

//! Match fields for sets of values (prefix, ternary), and the priority of entries with such fields.

use std::fmt;
use std::sync::OnceLock;

use crate::Value;

/// A mask of the `len` upper bits of `T`.
fn prefix_mask<T: Value>(len: u8) -> u128 {
    let all = ones::<T>();
    match u32::from(len) {
        len if len >= T::BITS => all,
        len => all & !(all >> len),
    }
}

/// A mask of all bits of `T`.
fn ones<T: Value>() -> u128 {
    u128::MAX >> (u128::BITS - T::BITS)
}

/// A value, and the number of its upper bits that must match. The other bits are 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Prefix<T> {
    value: T,
    len: u8,
}

impl<T: Value> Prefix<T> {
    /// The prefix of `value` with `len` bits. Clears the other bits. `None` if the type has fewer bits, or no such
    /// value.
    pub fn new(value: T, len: u8) -> Option<Self> {
        if u32::from(len) > T::BITS {
            return None;
        }
        let value = T::from_bits(value.to_bits() & prefix_mask::<T>(len))?;
        Some(Self { value, len })
    }

    /// The full-length prefix, which matches only `value`.
    pub fn host(value: T) -> Self {
        // A width is at most 128.
        let len = T::BITS as u8;
        Self { value, len }
    }

    /// The value. Bits after the prefix are 0.
    pub fn value(self) -> T {
        self.value
    }

    /// The prefix length in bits.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(self) -> u8 {
        self.len
    }

    /// Whether `value` has this prefix.
    pub fn contains(self, value: T) -> bool {
        value.to_bits() & prefix_mask::<T>(self.len) == self.value.to_bits()
    }
}

impl<T: Value> fmt::Display for Prefix<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.value, self.len)
    }
}

/// A value, and a mask of the bits that must match. The other bits of the value are 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ternary<T> {
    value: T,
    mask: Mask<T>,
}

/// A mask in about the size of its value, because `AnyKey` is as large as its largest variant, and a controller has
/// millions of them. For the types of this crate, the variants are in numerical order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Mask<T> {
    /// Below 256. The masks of an enum are not among its values.
    Narrow(u8),
    Wide(T),
    /// A wide mask that is no value of `T`, by its index in [`LISTED_MASKS`].
    Listed(u8),
    All,
}

/// Only a program's own [`Value`] types have such masks.
static LISTED_MASKS: [OnceLock<u128>; MAX_LISTED_MASKS] = [const { OnceLock::new() }; MAX_LISTED_MASKS];
const MAX_LISTED_MASKS: usize = 1 << u8::BITS;

impl<T> Mask<T> {
    fn listed(mask: u128) -> Option<Self> {
        let index = LISTED_MASKS.iter().position(|listed| *listed.get_or_init(|| mask) == mask)?;
        index.try_into().ok().map(Self::Listed)
    }
}

impl<T: Value> Ternary<T> {
    /// Matches the bits of `value` that are set in `mask`. Clears the others. `None` if the mask has more bits than the
    /// type, or if the type has no such value.
    pub fn new(value: T, mask: u128) -> Option<Self> {
        let value = T::from_bits(value.to_bits() & mask)?;
        let mask = match u8::try_from(mask) {
            _ if mask > ones::<T>() => return None,
            _ if mask == ones::<T>() => Mask::All,
            Ok(narrow) => Mask::Narrow(narrow),
            Err(_) => T::from_bits(mask).map(Mask::Wide).or_else(|| Mask::listed(mask))?,
        };
        Some(Self { value, mask })
    }

    /// Matches only `value`.
    pub fn exact(value: T) -> Self {
        Self { value, mask: Mask::All }
    }

    /// The value. Bits outside the mask are 0.
    pub fn value(self) -> T {
        self.value
    }

    /// The mask of the bits that must match.
    pub fn mask(self) -> u128 {
        match self.mask {
            Mask::Narrow(mask) => mask.into(),
            Mask::Wide(mask) => mask.to_bits(),
            Mask::Listed(index) => LISTED_MASKS[usize::from(index)].get().copied().unwrap_or_default(),
            Mask::All => ones::<T>(),
        }
    }

    /// Whether `value` matches.
    pub fn contains(self, value: T) -> bool {
        value.to_bits() & self.mask() == self.value.to_bits()
    }
}

macro_rules! any {
    ($($type:ty),*) => {$(
        impl Ternary<$type> {
            pub const ANY: Self = Self { value: <$type>::MIN, mask: Mask::Narrow(0) };
        }
    )*};
}

any!(u8, u16, u32, u64);

impl Ternary<bool> {
    pub const ANY: Self = Self { value: false, mask: Mask::Narrow(0) };
}

impl Ternary<std::net::Ipv4Addr> {
    pub const ANY: Self = Self { value: std::net::Ipv4Addr::UNSPECIFIED, mask: Mask::Narrow(0) };
}

impl<T: Value> fmt::Display for Ternary<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.mask() == 0 {
            f.write_str("*")
        } else if self.mask == Mask::All {
            write!(f, "{}", self.value)
        } else {
            write!(f, "{}&{:#x}", self.value, self.mask())
        }
    }
}

/// An entry's priority, above 0. If several entries match a packet, the highest priority wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Priority(i32);

impl Priority {
    /// Returns `None` if `priority` is not above 0.
    pub const fn new(priority: i32) -> Option<Self> {
        if priority > 0 { Some(Self(priority)) } else { None }
    }

    /// A constant priority. The compiler rejects values that are not above 0.
    pub const fn of<const PRIORITY: i32>() -> Self {
        const { assert!(PRIORITY > 0, "a priority is above 0") }
        Self(PRIORITY)
    }

    /// The priority as P4Runtime's integer.
    pub const fn get(self) -> i32 {
        self.0
    }
}

impl fmt::Display for Priority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_prefix_has_no_bits_beyond_its_length() {
        let net = Prefix::new(Ipv4Addr::new(198, 51, 100, 77), 24).unwrap();
        assert_eq!(net.to_string(), "198.51.100.0/24");
        assert!(net.contains(Ipv4Addr::new(198, 51, 100, 1)));
        assert!(!net.contains(Ipv4Addr::new(198, 51, 101, 1)));
        let all = Prefix::new(Ipv4Addr::new(1, 2, 3, 4), 0).unwrap();
        assert_eq!(all.to_string(), "0.0.0.0/0");
        assert!(all.contains(Ipv4Addr::BROADCAST));
        assert_eq!(Prefix::new(Ipv4Addr::UNSPECIFIED, 33), None);
        let host = Ipv4Addr::new(192, 0, 2, 1);
        assert_eq!(Prefix::new(host, 32), Some(Prefix::host(host)));
        assert_eq!(Prefix::new(u128::MAX, 1).unwrap().value(), 1 << 127);
    }

    #[test]
    fn a_ternary_has_no_bits_outside_its_mask() {
        let high = Ternary::new(0xabcd_u16, 0xff00).unwrap();
        assert_eq!((high.value(), high.mask()), (0xab00, 0xff00));
        assert!(high.contains(0xab12) && !high.contains(0xac12));
        assert_eq!(Ternary::new(0_u8, 0x100), None);
        assert_eq!(Ternary::exact(7_u8), Ternary::new(7, 0xff).unwrap());
        assert_eq!(Ternary::<u16>::ANY.to_string(), "*");
        assert_eq!(Ternary::exact(7_u8).to_string(), "7");
        assert_eq!(high.to_string(), "43776&0xff00");
    }

    #[test]
    fn priorities_are_above_zero() {
        assert_eq!(Priority::new(0), None);
        assert_eq!(Priority::new(-1), None);
        assert_eq!(Priority::new(1), Some(Priority::of::<1>()));
    }
}

//! Calculations over bytes: checksums, hashes, and the stateful algorithms that BMv2 offers as hashes.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};

/// Maximum inputs that `round_robin_consistent` distinguishes. Further ones share the last number.
const MAX_INPUTS: usize = 1 << 16;

/// The algorithm of a calculation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Algo {
    Csum16,
    Crc16,
    Crc32,
    CrcCcitt,
    Xxh64,
    Identity,
    Xor16,
    Xor32,
    Crc8Custom,
    Crc16Custom,
    Crc32Custom,
    Crc64Custom,
    Toeplitz,
    RoundRobin,
    RoundRobinConsistent,
}

impl Algo {
    /// The algorithm that BMv2 registers under this name.
    pub(crate) fn by_name(name: &str) -> Option<Self> {
        Some(match name {
            "csum16" | "cksum16" => Self::Csum16,
            "crc16" => Self::Crc16,
            "crc32" => Self::Crc32,
            "crcCCITT" => Self::CrcCcitt,
            "xxh64" => Self::Xxh64,
            "identity" => Self::Identity,
            "xor16" => Self::Xor16,
            "xor32" => Self::Xor32,
            "crc8_custom" => Self::Crc8Custom,
            "crc16_custom" => Self::Crc16Custom,
            "crc32_custom" => Self::Crc32Custom,
            "crc64_custom" => Self::Crc64Custom,
            "toeplitz" => Self::Toeplitz,
            "round_robin" => Self::RoundRobin,
            "round_robin_consistent" => Self::RoundRobinConsistent,
            _ => return None,
        })
    }

    /// Whether the value depends on parameters or on earlier calls, too.
    pub(crate) fn has_state(self) -> bool {
        use Algo::{Crc16, Crc32, CrcCcitt, Csum16, Identity, Xor16, Xor32, Xxh64};
        !matches!(self, Csum16 | Crc16 | Crc32 | CrcCcitt | Xxh64 | Identity | Xor16 | Xor32)
    }

    /// The value over a buffer. An algorithm with parameters or state uses its initial ones.
    pub(crate) fn over(self, buf: &[u8]) -> u64 {
        match self {
            Self::Csum16 => u64::from(!fold(sum16(buf))),
            Self::Crc16 => u64::from(crc16_arc(buf)),
            Self::Crc32 => u64::from(crc32fast::hash(buf)),
            Self::CrcCcitt => u64::from(crc_ccitt(buf)),
            Self::Xxh64 => xxh64(buf),
            Self::Identity => buf.iter().take(8).fold(0, |v, b| v << 8 | u64::from(*b)),
            Self::Xor16 => xor(buf, 2),
            Self::Xor32 => xor(buf, 4),
            with_state => State::new(with_state).over(buf).unwrap_or(0),
        }
    }
}

/// The parameters of a CRC of 8, 16, 32 or 64 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CrcParams {
    /// The polynomial, without its highest bit.
    pub polynomial: u64,
    /// The initial remainder.
    pub initial: u64,
    /// Exclusive-or of the final remainder.
    pub final_xor: u64,
    /// Bytes are processed lowest bit first.
    pub reflect_data: bool,
    /// The bits of the final remainder are reversed.
    pub reflect_remainder: bool,
}

/// A CRC with its lookup table.
#[derive(Debug)]
pub(crate) struct Crc {
    width: u32,
    params: CrcParams,
    table: Box<[u64; 256]>,
}

fn ones(width: u32) -> u64 {
    u64::MAX >> (64 - width)
}

impl Crc {
    pub(crate) fn new(width: u32, params: CrcParams) -> Self {
        let table = std::array::from_fn(|byte| {
            let step = |r: u64| if r >> (width - 1) & 1 != 0 { r << 1 ^ params.polynomial } else { r << 1 };
            (0..8).fold((byte as u64) << (width - 8), |r, _| step(r) & ones(width))
        });
        Self { width, params, table: Box::new(table) }
    }

    /// The CRC of a buffer.
    pub(crate) fn over(&self, buf: &[u8]) -> u64 {
        let p = &self.params;
        let remainder = buf.iter().fold(p.initial & ones(self.width), |r, b| {
            let byte = if p.reflect_data { b.reverse_bits() } else { *b };
            let top = (r >> (self.width - 8)) as u8;
            (self.table[usize::from(byte ^ top)] ^ r << 8) & ones(self.width)
        });
        let out = if p.reflect_remainder { remainder.reverse_bits() >> (64 - self.width) } else { remainder };
        (out ^ p.final_xor) & ones(self.width)
    }
}

/// The run-time state of one calculation.
#[derive(Debug)]
pub(crate) enum State {
    /// None: the value depends on the input only.
    None,
    Crc(RwLock<Crc>),
    /// The key, in 32-bit words.
    Toeplitz(RwLock<Vec<u32>>),
    /// Calls so far.
    Counter(AtomicU64),
    /// Numbers assigned to inputs.
    Inputs(Mutex<HashMap<Box<[u8]>, u64>>),
}

impl State {
    /// The initial state (BMv2's defaults).
    pub(crate) fn new(algo: Algo) -> Self {
        let crc = |width, polynomial, initial, final_xor, reflect| {
            let params =
                CrcParams { polynomial, initial, final_xor, reflect_data: reflect, reflect_remainder: reflect };
            Self::Crc(RwLock::new(Crc::new(width, params)))
        };
        match algo {
            Algo::Crc8Custom => crc(8, 0x07, 0, 0, false),
            Algo::Crc16Custom => crc(16, 0x8005, 0, 0, true),
            Algo::Crc32Custom => crc(32, 0x04c1_1db7, 0xffff_ffff, 0xffff_ffff, true),
            Algo::Crc64Custom => crc(64, 0x1b, 0, 0, true),
            Algo::Toeplitz => Self::Toeplitz(RwLock::new(vec![0])),
            Algo::RoundRobin => Self::Counter(AtomicU64::new(0)),
            Algo::RoundRobinConsistent => Self::Inputs(Mutex::new(HashMap::new())),
            _ => Self::None,
        }
    }

    /// The value over a buffer; `None` if it depends on the buffer only.
    pub(crate) fn over(&self, buf: &[u8]) -> Option<u64> {
        Some(match self {
            Self::None => return None,
            Self::Crc(crc) => crc.read().over(buf),
            Self::Toeplitz(key) => toeplitz(&key.read(), buf),
            Self::Counter(n) => n.fetch_add(1, Ordering::Relaxed),
            Self::Inputs(seen) => {
                let mut seen = seen.lock();
                let next = seen.len() as u64;
                match seen.get(buf) {
                    Some(n) => *n,
                    None if seen.len() >= MAX_INPUTS => next,
                    None => *seen.entry(buf.into()).or_insert(next),
                }
            }
        })
    }

    /// Sets the parameters of a custom CRC. False if the calculation is not one, or the parameters exceed its width.
    pub(crate) fn set_crc(&self, params: CrcParams) -> bool {
        let Self::Crc(crc) = self else { return false };
        let mut crc = crc.write();
        let fits = [params.polynomial, params.initial, params.final_xor].iter().all(|v| *v <= ones(crc.width));
        if fits {
            *crc = Crc::new(crc.width, params);
        }
        fits
    }

    /// Sets the key of a Toeplitz hash. False if the calculation is not one, or the key is not one or more words of
    /// four bytes.
    pub(crate) fn set_key(&self, key: &[u8]) -> bool {
        let Self::Toeplitz(words) = self else { return false };
        let (new, rest) = key.as_chunks::<4>();
        let fits = !new.is_empty() && rest.is_empty();
        if fits {
            *words.write() = new.iter().map(|w| u32::from_be_bytes(*w)).collect();
        }
        fits
    }
}

/// The Toeplitz hash. A key that is too short is repeated.
fn toeplitz(key: &[u32], buf: &[u8]) -> u64 {
    let word = |i: usize| u64::from(key[i % key.len()]);
    let mut out = 0;
    for (i, chunk) in buf.chunks(4).enumerate() {
        let input = (0..4).fold(0u32, |v, n| v << 8 | u32::from(chunk.get(n).copied().unwrap_or(0)));
        let window = word(i) << 32 | word(i + 1);
        for bit in (0..32).filter(|bit| input >> (31 - bit) & 1 != 0) {
            out ^= (window << bit >> 32) as u32;
        }
    }
    u64::from(out)
}

/// Sum with end-around carry: both are sums of 16-bit words to be folded.
#[inline]
pub(crate) fn add(a: u64, b: u64) -> u64 {
    let (s, carry) = a.overflowing_add(b);
    s + u64::from(carry)
}

/// Folds a sum to 16 bits with end-around carry.
#[inline]
pub(crate) fn fold(sum: u64) -> u16 {
    let s = (sum & 0xffff_ffff) + (sum >> 32);
    let s = (s & 0xffff) + (s >> 16 & 0xffff) + (s >> 32);
    let s = (s & 0xffff) + (s >> 16);
    ((s & 0xffff) + (s >> 16)) as u16
}

/// Big-endian 16-bit words of a buffer, summed; an odd last byte is followed by a zero.
pub(crate) fn sum16(buf: &[u8]) -> u64 {
    let mut sum = 0;
    let mut chunks = buf.chunks_exact(8);
    for c in &mut chunks {
        let mut w = [0; 8];
        w.copy_from_slice(c);
        sum = add(sum, u64::from_be_bytes(w));
    }
    let mut last = [0; 8];
    let rest = chunks.remainder();
    last[..rest.len()].copy_from_slice(rest);
    add(sum, u64::from_be_bytes(last))
}

fn crc16_arc(buf: &[u8]) -> u16 {
    buf.iter()
        .fold(0, |crc, b| (0..8).fold(crc ^ u16::from(*b), |c, _| if c & 1 != 0 { c >> 1 ^ 0xa001 } else { c >> 1 }))
}

/// CRC-16 with polynomial 0x1021 and initial value 0xffff.
fn crc_ccitt(buf: &[u8]) -> u16 {
    buf.iter().fold(0xffff, |crc, b| {
        (0..8).fold(crc ^ u16::from(*b) << 8, |c, _| if c & 0x8000 != 0 { c << 1 ^ 0x1021 } else { c << 1 })
    })
}

/// Exclusive-or of the `n`-byte words of a buffer. The last word is padded with zeros.
fn xor(buf: &[u8], n: usize) -> u64 {
    buf.chunks(n).fold(0, |x, c| x ^ (0..n).fold(0, |v, i| v << 8 | u64::from(c.get(i).copied().unwrap_or(0))))
}

/// xxHash, 64 bits, seed 0 (the published algorithm).
fn xxh64(buf: &[u8]) -> u64 {
    const P1: u64 = 0x9e37_79b1_85eb_ca87;
    const P2: u64 = 0xc2b2_ae3d_27d4_eb4f;
    const P3: u64 = 0x1656_67b1_9e37_79f9;
    const P4: u64 = 0x85eb_ca77_c2b2_ae63;
    const P5: u64 = 0x27d4_eb2f_1656_67c5;
    let le = |b: &[u8]| b.iter().rev().fold(0u64, |v, x| v << 8 | u64::from(*x));
    let round = |acc: u64, v: u64| acc.wrapping_add(v.wrapping_mul(P2)).rotate_left(31).wrapping_mul(P1);
    let merge = |h: u64, v: u64| (h ^ round(0, v)).wrapping_mul(P1).wrapping_add(P4);
    let mut rest = buf;
    let mut h = P5;
    if buf.len() >= 32 {
        let mut v = [P1.wrapping_add(P2), P2, 0, 0u64.wrapping_sub(P1)];
        while rest.len() >= 32 {
            for (i, lane) in v.iter_mut().enumerate() {
                *lane = round(*lane, le(&rest[i * 8..i * 8 + 8]));
            }
            rest = &rest[32..];
        }
        h = v[0]
            .rotate_left(1)
            .wrapping_add(v[1].rotate_left(7))
            .wrapping_add(v[2].rotate_left(12))
            .wrapping_add(v[3].rotate_left(18));
        h = v.iter().fold(h, |h, lane| merge(h, *lane));
    }
    h = h.wrapping_add(buf.len() as u64);
    while rest.len() >= 8 {
        h = (h ^ round(0, le(&rest[..8]))).rotate_left(27).wrapping_mul(P1).wrapping_add(P4);
        rest = &rest[8..];
    }
    if rest.len() >= 4 {
        h = (h ^ le(&rest[..4]).wrapping_mul(P1)).rotate_left(23).wrapping_mul(P2).wrapping_add(P3);
        rest = &rest[4..];
    }
    for b in rest {
        h = (h ^ u64::from(*b).wrapping_mul(P5)).rotate_left(11).wrapping_mul(P1);
    }
    h ^= h >> 33;
    h = h.wrapping_mul(P2);
    h ^= h >> 29;
    h = h.wrapping_mul(P3);
    h ^ h >> 32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn hashes_give_their_published_check_values() {
        let check = b"123456789";
        assert_eq!(Algo::Crc16.over(check), 0xbb3d);
        assert_eq!(Algo::Crc32.over(check), 0xcbf4_3926);
        assert_eq!(Algo::CrcCcitt.over(check), 0x29b1);
        assert_eq!(Algo::Xxh64.over(b""), 0xef46_db37_51d8_e999);
        assert_eq!(Algo::Xxh64.over(b"Nobody inspects the spammish repetition"), 0xfbce_a83c_8a37_8bf1);
        assert_eq!(Algo::Identity.over(&[1, 2, 3]), 0x010203);
        assert_eq!(Algo::Xor16.over(&[0x12, 0x34, 0x01]), 0x1234 ^ 0x0100);
    }

    /// RFC 1071, word by word.
    fn naive(buf: &[u8]) -> u16 {
        let mut sum = 0u32;
        for c in buf.chunks(2) {
            sum += u32::from(c[0]) << 8 | u32::from(c.get(1).copied().unwrap_or(0));
            sum = (sum & 0xffff) + (sum >> 16);
        }
        !(sum as u16)
    }

    proptest! {
        #[test]
        fn the_internet_checksum_matches_rfc_1071(buf in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert_eq!(Algo::Csum16.over(&buf), u64::from(naive(&buf)));
        }
    }

    fn over(algo: Algo, buf: &[u8]) -> u64 {
        State::new(algo).over(buf).unwrap_or(0)
    }

    #[test]
    fn custom_crcs_have_the_default_parameters_of_bmv2() {
        let check = b"123456789";
        assert_eq!(over(Algo::Crc8Custom, check), 0xf4);
        assert_eq!(over(Algo::Crc16Custom, check), 0xbb3d);
        assert_eq!(over(Algo::Crc32Custom, check), 0xcbf4_3926);
    }

    #[test]
    fn a_custom_crc_takes_other_parameters() {
        let state = State::new(Algo::Crc16Custom);
        let xmodem =
            CrcParams { polynomial: 0x1021, initial: 0, final_xor: 0, reflect_data: false, reflect_remainder: false };
        assert!(state.set_crc(xmodem));
        assert_eq!(state.over(b"123456789"), Some(0x31c3));
        assert!(!state.set_crc(CrcParams { polynomial: 0x1_1021, ..xmodem }), "a polynomial of 17 bits");
        let crc64 = State::new(Algo::Crc64Custom);
        let ecma = CrcParams { polynomial: 0x42f0_e1eb_a9ea_3693, ..xmodem };
        assert!(crc64.set_crc(ecma));
        assert_eq!(crc64.over(b"123456789"), Some(0x6c40_df5f_0b49_7347));
    }

    #[test]
    fn toeplitz_gives_the_published_values() {
        // Microsoft's verification suite for receive side scaling: IPv4 addresses and ports.
        let key = [
            0x6d, 0x5a, 0x56, 0xda, 0x25, 0x5b, 0x0e, 0xc2, 0x41, 0x67, 0x25, 0x3d, 0x43, 0xa3, 0x8f, 0xb0, 0xd0, 0xca,
            0x2b, 0xcb, 0xae, 0x7b, 0x30, 0xb4, 0x77, 0xcb, 0x2d, 0xa3, 0x80, 0x30, 0xf2, 0x0c, 0x6a, 0x42, 0xb7, 0x3b,
            0xbe, 0xac, 0x01, 0xfa,
        ];
        let state = State::new(Algo::Toeplitz);
        assert!(state.set_key(&key) && !state.set_key(&key[..5]) && !state.set_key(&[]));
        let input = [66, 9, 149, 187, 161, 142, 100, 80, 0x0a, 0xea, 0x06, 0xe6];
        assert_eq!(state.over(&input), Some(0x51cc_c178));
    }

    #[test]
    fn round_robin_counts_and_remembers() {
        let counter = State::new(Algo::RoundRobin);
        assert_eq!([counter.over(b"x"), counter.over(b"x")], [Some(0), Some(1)]);
        let inputs = State::new(Algo::RoundRobinConsistent);
        let all = [&b"a"[..], b"b", b"a", b"c"].map(|b| inputs.over(b));
        assert_eq!(all, [Some(0), Some(1), Some(0), Some(2)]);
    }
}

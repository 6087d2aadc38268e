//! The algorithms that a P4 program can choose for a hash or a checksum, each a function of bytes. They are those of
//! BMv2, P4's reference switch, with its names and results. A [calculation](crate::calc) is one algorithm with its
//! input fields, and makes the bytes from these.
//!
//! Most are pure functions ([`Algo::compute`]). The others have a [`HashState`] in the data plane: parameters that a
//! control plane may set, or a memory of earlier packets.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};

/// Maximum inputs that `round_robin_consistent` distinguishes. Further ones share the last number.
const MAX_INPUTS: usize = 1 << 16;

/// The algorithm of a calculation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Algo {
    /// The Internet checksum (RFC 1071).
    Csum16,
    Crc16,
    Crc32,
    CrcCcitt,
    Xxh64,
    /// The first eight bytes as a number.
    Identity,
    Xor16,
    Xor32,
    /// This and the next three are CRCs whose parameters a control plane may set.
    Crc8Custom,
    Crc16Custom,
    Crc32Custom,
    Crc64Custom,
    Toeplitz,
    /// The number of earlier calls.
    RoundRobin,
    /// The number of distinct inputs before this one was first seen.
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
    pub(crate) fn compute(self, buf: &[u8]) -> u64 {
        match self {
            Self::Csum16 => u64::from(!fold_to_16_bits(sum16(buf))),
            Self::Crc16 => u64::from(crc16_arc(buf)),
            Self::Crc32 => u64::from(crc32fast::hash(buf)),
            Self::CrcCcitt => u64::from(crc_ccitt(buf)),
            Self::Xxh64 => xxh64::hash(buf),
            Self::Identity => padded_big_endian(buf, buf.len().min(8)),
            Self::Xor16 => xor(buf, 2),
            Self::Xor32 => xor(buf, 4),
            with_state => HashState::new(with_state).compute(buf).unwrap_or(0),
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
    /// The remainder of each byte.
    table: Box<[u64; 256]>,
}

/// A mask of `width` ones (1..=64).
fn ones(width: u32) -> u64 {
    u64::MAX >> (64 - width)
}

impl Crc {
    fn new(width: u32, params: CrcParams) -> Self {
        let mut table = Box::new([0; 256]);
        for (byte, entry) in table.iter_mut().enumerate() {
            let mut remainder = (byte as u64) << (width - 8);
            for _ in 0..8 {
                let has_top_bit = remainder >> (width - 1) & 1 != 0;
                remainder = if has_top_bit { remainder << 1 ^ params.polynomial } else { remainder << 1 };
                remainder &= ones(width);
            }
            *entry = remainder;
        }
        Self { width, params, table }
    }

    /// The CRC of a buffer.
    fn compute(&self, buf: &[u8]) -> u64 {
        let params = &self.params;
        let mut remainder = params.initial & ones(self.width);
        for byte in buf {
            let byte = if params.reflect_data { byte.reverse_bits() } else { *byte };
            let top_byte = (remainder >> (self.width - 8)) as u8;
            remainder = (self.table[usize::from(byte ^ top_byte)] ^ remainder << 8) & ones(self.width);
        }

        if params.reflect_remainder {
            remainder = remainder.reverse_bits() >> (64 - self.width);
        }
        (remainder ^ params.final_xor) & ones(self.width)
    }
}

/// The run-time state of one calculation.
#[derive(Debug)]
pub(crate) enum HashState {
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

impl HashState {
    /// The initial state of an algorithm, with BMv2's default parameters.
    pub(crate) fn new(algo: Algo) -> Self {
        let plain =
            CrcParams { polynomial: 0, initial: 0, final_xor: 0, reflect_data: false, reflect_remainder: false };
        let reflected = CrcParams { reflect_data: true, reflect_remainder: true, ..plain };
        let crc = |width, params| Self::Crc(RwLock::new(Crc::new(width, params)));
        match algo {
            Algo::Crc8Custom => crc(8, CrcParams { polynomial: 0x07, ..plain }),
            Algo::Crc16Custom => crc(16, CrcParams { polynomial: 0x8005, ..reflected }),
            Algo::Crc32Custom => crc(
                32,
                CrcParams { polynomial: 0x04c1_1db7, initial: 0xffff_ffff, final_xor: 0xffff_ffff, ..reflected },
            ),
            Algo::Crc64Custom => crc(64, CrcParams { polynomial: 0x1b, ..reflected }),
            Algo::Toeplitz => Self::Toeplitz(RwLock::new(vec![0])),
            Algo::RoundRobin => Self::Counter(AtomicU64::new(0)),
            Algo::RoundRobinConsistent => Self::Inputs(Mutex::new(HashMap::new())),
            _ => Self::None,
        }
    }

    /// The value over a buffer; `None` if it depends on the buffer only.
    pub(crate) fn compute(&self, buf: &[u8]) -> Option<u64> {
        Some(match self {
            Self::None => return None,
            Self::Crc(crc) => crc.read().compute(buf),
            Self::Toeplitz(key) => toeplitz(&key.read(), buf),
            Self::Counter(number) => number.fetch_add(1, Ordering::Relaxed),
            Self::Inputs(seen) => {
                let mut seen = seen.lock();
                let next = seen.len() as u64;
                match seen.get(buf) {
                    Some(number) => *number,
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
        let fits = [params.polynomial, params.initial, params.final_xor].iter().all(|value| *value <= ones(crc.width));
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
            *words.write() = new.iter().map(|word| u32::from_be_bytes(*word)).collect();
        }
        fits
    }
}

/// The first `len` bytes (at most eight) as a big-endian number. Bytes after the end read 0.
#[inline]
fn padded_big_endian(bytes: &[u8], len: usize) -> u64 {
    (0..len).fold(0, |higher, at| higher << 8 | u64::from(bytes.get(at).copied().unwrap_or(0)))
}

/// The Toeplitz hash: for each bit of the input that is set, the 32 bits of the key from that position on are added by
/// exclusive-or. A key that is too short is repeated.
fn toeplitz(key: &[u32], buf: &[u8]) -> u64 {
    let key_word = |index: usize| u64::from(key[index % key.len()]);
    let mut hash = 0;
    for (index, chunk) in buf.chunks(4).enumerate() {
        let input = padded_big_endian(chunk, 4);
        let window = key_word(index) << 32 | key_word(index + 1);
        for bit in 0..32 {
            if input >> (31 - bit) & 1 != 0 {
                hash ^= (window << bit >> 32) as u32;
            }
        }
    }
    u64::from(hash)
}

/// Adds two sums of 16-bit words, with the end-around carry of one's complement arithmetic.
#[inline]
pub(crate) fn add_with_carry(a: u64, b: u64) -> u64 {
    let (sum, carry) = a.overflowing_add(b);
    sum + u64::from(carry)
}

/// Folds a sum to 16 bits with end-around carry.
#[inline]
pub(crate) fn fold_to_16_bits(sum: u64) -> u16 {
    // Each step adds the upper bits to the lower ones, and leaves at most 33, 18, 17 and 16 bits.
    let sum = (sum & 0xffff_ffff) + (sum >> 32);
    let sum = (sum & 0xffff) + (sum >> 16 & 0xffff) + (sum >> 32);
    let sum = (sum & 0xffff) + (sum >> 16);
    ((sum & 0xffff) + (sum >> 16)) as u16
}

/// The sum of the big-endian 16-bit words of a buffer, still to be [folded](fold_to_16_bits). An odd last byte is
/// followed by a zero.
pub(crate) fn sum16(buf: &[u8]) -> u64 {
    // Four words at a time give the same folded sum.
    let (chunks, rest) = buf.as_chunks::<8>();
    let mut sum = 0;
    for chunk in chunks {
        sum = add_with_carry(sum, u64::from_be_bytes(*chunk));
    }

    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    add_with_carry(sum, u64::from_be_bytes(last))
}

/// CRC-16/ARC: polynomial 0x8005 and initial value 0, lowest bit first.
fn crc16_arc(buf: &[u8]) -> u16 {
    const REFLECTED_POLYNOMIAL: u16 = 0xa001;
    let mut crc = 0;
    for byte in buf {
        crc ^= u16::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 != 0 { crc >> 1 ^ REFLECTED_POLYNOMIAL } else { crc >> 1 };
        }
    }
    crc
}

/// CRC-16/CCITT: polynomial 0x1021 and initial value 0xffff, highest bit first.
fn crc_ccitt(buf: &[u8]) -> u16 {
    const POLYNOMIAL: u16 = 0x1021;
    let mut crc = 0xffff;
    for byte in buf {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            crc = if crc & 0x8000 != 0 { crc << 1 ^ POLYNOMIAL } else { crc << 1 };
        }
    }
    crc
}

/// Exclusive-or of the words of `word_len` bytes in a buffer. The last word is padded with zeros.
fn xor(buf: &[u8], word_len: usize) -> u64 {
    buf.chunks(word_len).fold(0, |result, word| result ^ padded_big_endian(word, word_len))
}

/// xxHash with 64 bits and the seed 0, in the steps and with the names of its specification.
mod xxh64 {
    const PRIME_1: u64 = 0x9e37_79b1_85eb_ca87;
    const PRIME_2: u64 = 0xc2b2_ae3d_27d4_eb4f;
    const PRIME_3: u64 = 0x1656_67b1_9e37_79f9;
    const PRIME_4: u64 = 0x85eb_ca77_c2b2_ae63;
    const PRIME_5: u64 = 0x27d4_eb2f_1656_67c5;
    /// A stripe has four lanes of eight bytes.
    const STRIPE_LEN: usize = 32;

    /// The hash of a buffer.
    pub(super) fn hash(buf: &[u8]) -> u64 {
        let (stripes, rest) = buf.as_chunks::<STRIPE_LEN>();
        let mut hash = if stripes.is_empty() { PRIME_5 } else { process_stripes(stripes) };
        hash = hash.wrapping_add(buf.len() as u64);

        // The rest is consumed eight bytes, four bytes and one byte at a time.
        let (lanes, rest) = rest.as_chunks::<8>();
        for lane in lanes {
            hash ^= round(0, u64::from_le_bytes(*lane));
            hash = hash.rotate_left(27).wrapping_mul(PRIME_1).wrapping_add(PRIME_4);
        }
        let (half_lanes, bytes) = rest.as_chunks::<4>();
        for half_lane in half_lanes {
            hash ^= u64::from(u32::from_le_bytes(*half_lane)).wrapping_mul(PRIME_1);
            hash = hash.rotate_left(23).wrapping_mul(PRIME_2).wrapping_add(PRIME_3);
        }
        for byte in bytes {
            hash ^= u64::from(*byte).wrapping_mul(PRIME_5);
            hash = hash.rotate_left(11).wrapping_mul(PRIME_1);
        }

        avalanche(hash)
    }

    fn process_stripes(stripes: &[[u8; STRIPE_LEN]]) -> u64 {
        let mut accumulators = [PRIME_1.wrapping_add(PRIME_2), PRIME_2, 0, PRIME_1.wrapping_neg()];
        for stripe in stripes {
            let (lanes, _) = stripe.as_chunks::<8>();
            for (accumulator, lane) in accumulators.iter_mut().zip(lanes) {
                *accumulator = round(*accumulator, u64::from_le_bytes(*lane));
            }
        }

        // The accumulators converge into one.
        let mut hash = 0u64;
        for (accumulator, rotation) in accumulators.into_iter().zip([1, 7, 12, 18]) {
            hash = hash.wrapping_add(accumulator.rotate_left(rotation));
        }
        for accumulator in accumulators {
            hash = (hash ^ round(0, accumulator)).wrapping_mul(PRIME_1).wrapping_add(PRIME_4);
        }
        hash
    }

    #[inline]
    fn round(accumulator: u64, lane: u64) -> u64 {
        accumulator.wrapping_add(lane.wrapping_mul(PRIME_2)).rotate_left(31).wrapping_mul(PRIME_1)
    }

    #[inline]
    fn avalanche(mut hash: u64) -> u64 {
        hash ^= hash >> 33;
        hash = hash.wrapping_mul(PRIME_2);
        hash ^= hash >> 29;
        hash = hash.wrapping_mul(PRIME_3);
        hash ^ hash >> 32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn hashes_give_their_published_check_values() {
        let check = b"123456789";
        assert_eq!(Algo::Crc16.compute(check), 0xbb3d);
        assert_eq!(Algo::Crc32.compute(check), 0xcbf4_3926);
        assert_eq!(Algo::CrcCcitt.compute(check), 0x29b1);
        assert_eq!(Algo::Xxh64.compute(b""), 0xef46_db37_51d8_e999);
        assert_eq!(Algo::Xxh64.compute(b"Nobody inspects the spammish repetition"), 0xfbce_a83c_8a37_8bf1);
        assert_eq!(Algo::Identity.compute(&[1, 2, 3]), 0x010203);
        assert_eq!(Algo::Xor16.compute(&[0x12, 0x34, 0x01]), 0x1234 ^ 0x0100);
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
            prop_assert_eq!(Algo::Csum16.compute(&buf), u64::from(naive(&buf)));
        }
    }

    fn compute(algo: Algo, buf: &[u8]) -> u64 {
        HashState::new(algo).compute(buf).unwrap_or(0)
    }

    #[test]
    fn custom_crcs_have_the_default_parameters_of_bmv2() {
        let check = b"123456789";
        assert_eq!(compute(Algo::Crc8Custom, check), 0xf4);
        assert_eq!(compute(Algo::Crc16Custom, check), 0xbb3d);
        assert_eq!(compute(Algo::Crc32Custom, check), 0xcbf4_3926);
    }

    #[test]
    fn a_custom_crc_takes_other_parameters() {
        let state = HashState::new(Algo::Crc16Custom);
        let xmodem =
            CrcParams { polynomial: 0x1021, initial: 0, final_xor: 0, reflect_data: false, reflect_remainder: false };
        assert!(state.set_crc(xmodem));
        assert_eq!(state.compute(b"123456789"), Some(0x31c3));
        assert!(!state.set_crc(CrcParams { polynomial: 0x1_1021, ..xmodem }), "a polynomial of 17 bits");
        let crc64 = HashState::new(Algo::Crc64Custom);
        let ecma = CrcParams { polynomial: 0x42f0_e1eb_a9ea_3693, ..xmodem };
        assert!(crc64.set_crc(ecma));
        assert_eq!(crc64.compute(b"123456789"), Some(0x6c40_df5f_0b49_7347));
    }

    #[test]
    fn toeplitz_gives_the_published_values() {
        // Microsoft's verification suite for receive side scaling: IPv4 addresses and ports.
        let key = [
            0x6d, 0x5a, 0x56, 0xda, 0x25, 0x5b, 0x0e, 0xc2, 0x41, 0x67, 0x25, 0x3d, 0x43, 0xa3, 0x8f, 0xb0, 0xd0, 0xca,
            0x2b, 0xcb, 0xae, 0x7b, 0x30, 0xb4, 0x77, 0xcb, 0x2d, 0xa3, 0x80, 0x30, 0xf2, 0x0c, 0x6a, 0x42, 0xb7, 0x3b,
            0xbe, 0xac, 0x01, 0xfa,
        ];
        let state = HashState::new(Algo::Toeplitz);
        assert!(state.set_key(&key) && !state.set_key(&key[..5]) && !state.set_key(&[]));
        let input = [66, 9, 149, 187, 161, 142, 100, 80, 0x0a, 0xea, 0x06, 0xe6];
        assert_eq!(state.compute(&input), Some(0x51cc_c178));
    }

    #[test]
    fn round_robin_counts_and_remembers() {
        let counter = HashState::new(Algo::RoundRobin);
        assert_eq!([counter.compute(b"x"), counter.compute(b"x")], [Some(0), Some(1)]);
        let inputs = HashState::new(Algo::RoundRobinConsistent);
        let all = [&b"a"[..], b"b", b"a", b"c"].map(|b| inputs.compute(b));
        assert_eq!(all, [Some(0), Some(1), Some(0), Some(2)]);
    }
}

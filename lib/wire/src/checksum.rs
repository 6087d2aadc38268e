//! The Internet checksum (RFC 1071) with its incremental update (RFC 1624), and the SCTP checksum.

use std::net::{Ipv4Addr, Ipv6Addr};

/// A running one's complement sum. Add pieces in order. Every piece but the last must have an even length.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sum(u64);

impl Sum {
    /// Adds bytes as big-endian 16-bit words. A last odd byte is padded with zero.
    #[must_use]
    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        // Wider words in native byte order have the same sum, except for swapped bytes (RFC 1071 §2(B), (C)), and the
        // compiler vectorizes the loop.
        let (words, rest) = bytes.as_chunks::<4>();
        let sum = words.chunks(MAX_WORDS).map(sum_of_halves).sum();
        self.0 += u64::from(fold(sum).to_be());
        let (words, rest) = rest.as_chunks::<2>();
        for word in words {
            self.0 += u64::from(u16::from_be_bytes(*word));
        }
        if let [last] = rest {
            self.0 += u64::from(u16::from_be_bytes([*last, 0]));
        }
        self
    }

    /// Adds one word.
    #[must_use]
    pub fn word(mut self, word: u16) -> Self {
        self.0 += u64::from(word);
        self
    }

    /// The pseudo-header of UDP over IPv4 (RFC 768).
    #[must_use]
    pub fn pseudo_v4(self, src: Ipv4Addr, dst: Ipv4Addr, protocol: u8, length: u16) -> Self {
        self.bytes(&src.octets()).bytes(&dst.octets()).word(u16::from(protocol)).word(length)
    }

    /// The pseudo-header of upper layers over IPv6 (RFC 8200 §8.1).
    #[must_use]
    pub fn pseudo_v6(self, src: Ipv6Addr, dst: Ipv6Addr, next_header: u8, length: u32) -> Self {
        self.bytes(&src.octets()).bytes(&dst.octets()).bytes(&length.to_be_bytes()).word(u16::from(next_header))
    }

    /// The checksum: the complement of the folded sum. Zero if the summed bytes include a correct checksum.
    pub fn finish(self) -> u16 {
        !fold(self.0)
    }
}

/// Maximum words whose halves can be summed in 32 bits.
const MAX_WORDS: usize = 1 << 16;

/// The sum of the words' 16-bit halves. Sums of 32 bits fill a vector register twice as well as those of 64.
#[inline]
fn sum_of_halves(words: &[[u8; 4]]) -> u64 {
    let mut all = 0_u32;
    let mut high = 0_u32;
    for word in words {
        let word = u32::from_ne_bytes(*word);
        all = all.wrapping_add(word);
        high = high.wrapping_add(word >> 16);
    }
    let low = all.wrapping_sub(high << 16);
    u64::from(low) + u64::from(high)
}

/// Folds the sum to 16 bits. Zero only if the sum is zero.
fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

/// The SCTP checksum (RFC 9260, appendix A), CRC-32C. It is transmitted with the lowest byte first.
pub fn crc32c(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0, |crc, byte| CRC32C[usize::from(crc as u8 ^ byte)] ^ crc >> 8)
}

/// Lookup table by byte.
static CRC32C: [u32; 256] = {
    let mut table = [0; 256];
    let mut n = 0;
    while n < table.len() {
        let (mut crc, mut bit) = (n as u32, 0);
        while bit < 8 {
            crc = crc >> 1 ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
            bit += 1;
        }
        table[n] = crc;
        n += 1;
    }
    table
};

/// Updates a checksum after one covered 16-bit word changed from `old` to `new` (RFC 1624, equation 3).
pub fn update(checksum: u16, old: u16, new: u16) -> u16 {
    Sum::default().word(!checksum).word(!old).word(new).finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn rfc_1071_example() {
        let sum = Sum::default().bytes(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]);
        assert_eq!(sum.finish(), !0xddf2);
    }

    #[test]
    fn the_sum_of_a_megabyte_loses_no_carry() {
        assert_eq!(Sum::default().bytes(&vec![0xff; 1 << 20]).word(5).finish(), !5);
    }

    #[test]
    fn crc32c_of_its_check_string() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn rfc_1624_example_has_no_minus_zero() {
        assert_eq!(update(0xdd2f, 0x5555, 0x3285), 0x0000);
    }

    proptest! {
        #[test]
        fn a_sum_with_its_checksum_is_zero(mut bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            if bytes.len() % 2 == 1 {
                bytes.pop();
            }
            let checksum = Sum::default().bytes(&bytes).finish();
            prop_assert_eq!(Sum::default().bytes(&bytes).word(checksum).finish(), 0);
        }

        #[test]
        fn a_sum_is_that_of_its_words(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let word = |w: &[u8]| u64::from(w[0]) << 8 | u64::from(w.get(1).copied().unwrap_or(0));
            let sum: u64 = bytes.chunks(2).map(word).sum();
            let expected = if sum == 0 { 0 } else { (sum - 1) % 0xffff + 1 };
            prop_assert_eq!(u64::from(!Sum::default().bytes(&bytes).finish()), expected);
        }

        #[test]
        fn an_update_verifies_like_a_full_sum(a in 1u16.., b: u16, new: u16) {
            let before = Sum::default().word(a).word(b).finish();
            let after = update(before, b, new);
            prop_assert_eq!(Sum::default().word(a).word(new).word(after).finish(), 0);
        }
    }
}

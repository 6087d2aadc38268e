//! P4Runtime's byte strings: unsigned big-endian numbers with a width in bits (specification §8.3).
//!
//! The *canonical* form is the shortest one, with one byte for zero: clients and servers send it. The *padded* form has
//! as many bytes as the width requires, as in a packet. Decoding accepts any number of leading zeros, as the
//! specification requires, and refuses the empty string and numbers that exceed the width.
//!
//! Signed numbers (`int<W>`) are in two's complement, shortened or extended by copies of the sign bit.

use thiserror::Error;

/// Bytes that are not a number of the requested width.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ByteStringError {
    /// The empty string. P4Runtime encodes zero as one zero byte.
    #[error("an empty byte string is not a number: encode zero as one zero byte")]
    Empty,
    /// More significant bits than the width.
    #[error("the number has {significant} significant bits, but the width is {bits}")]
    TooWide {
        /// Number of significant bits.
        significant: u64,
        bits: u32,
    },
    /// A width of more than 128 bits.
    #[error("a width of {bits} bits does not fit a 128-bit number")]
    Width { bits: u32 },
}

/// Number of bytes of a padded number of `bits` bits.
pub const fn padded_len(bits: u32) -> usize {
    bits.div_ceil(8) as usize
}

/// Removes leading zeros. Zero keeps one byte, and the empty string stays empty.
pub fn canonical(bytes: &[u8]) -> &[u8] {
    match bytes.iter().position(|&b| b != 0) {
        Some(first) => &bytes[first..],
        None => &bytes[bytes.len().saturating_sub(1)..],
    }
}

/// Checks that `bytes` is a number of at most `bits` bits, of any width, and returns its canonical form.
pub fn check(bytes: &[u8], bits: u32) -> Result<&[u8], ByteStringError> {
    let short = canonical(bytes);
    let Some(first) = short.first() else {
        return Err(ByteStringError::Empty);
    };
    let significant = (short.len() as u64) * 8 - u64::from(first.leading_zeros());
    if significant > u64::from(bits) {
        return Err(ByteStringError::TooWide { significant, bits });
    }
    Ok(short)
}

/// Pads `bytes` to exactly [`padded_len`] bytes.
pub fn pad(bytes: &[u8], bits: u32) -> Result<Vec<u8>, ByteStringError> {
    let short = check(bytes, bits)?;
    let len = padded_len(bits);
    // With a width of zero, the number zero is longer than its padded form.
    let mut padded = vec![0; len.saturating_sub(short.len())];
    padded.extend_from_slice(&short[short.len().saturating_sub(len)..]);
    Ok(padded)
}

/// Encodes `value` in canonical form.
pub fn encode(value: u128) -> Vec<u8> {
    canonical(&value.to_be_bytes()).to_vec()
}

/// Encodes `value` in canonical form, if it fits into `bits` bits.
pub fn encode_checked(value: u128, bits: u32) -> Result<Vec<u8>, ByteStringError> {
    check(&value.to_be_bytes(), bits).map(<[u8]>::to_vec)
}

/// Encodes `value` in padded form, if it fits into `bits` bits.
pub fn encode_padded(value: u128, bits: u32) -> Result<Vec<u8>, ByteStringError> {
    pad(&value.to_be_bytes(), bits)
}

/// Decodes a number with a width of at most 128 bits.
pub fn decode(bytes: &[u8], bits: u32) -> Result<u128, ByteStringError> {
    if bits > u128::BITS {
        return Err(ByteStringError::Width { bits });
    }
    Ok(check(bytes, bits)?.iter().fold(0, |value, &b| (value << 8) | u128::from(b)))
}

/// Whether the byte `first` is only a copy of the sign of `next`.
const fn repeats_sign(first: u8, next: u8) -> bool {
    (first == 0 && next < 0x80) || (first == 0xff && next >= 0x80)
}

/// Encodes a signed number in canonical form.  `raw` has the `bits` bits of its two's complement, right-aligned.
pub fn encode_signed(raw: &[u8], bits: u32) -> Vec<u8> {
    let len = padded_len(bits).max(1);
    let mut value = vec![0; len.saturating_sub(raw.len())];
    value.extend_from_slice(&raw[raw.len().saturating_sub(len)..]);
    // Extend the sign from the highest of the `bits` bits.
    let spare = (8 - bits % 8) % 8;
    let above = !(0xff_u8 >> spare);
    let sign = 0x80_u8 >> spare;
    if bits > 0 && value[0] & sign != 0 {
        value[0] |= above;
    } else {
        value[0] &= !above;
    }
    let spare = value.windows(2).take_while(|pair| repeats_sign(pair[0], pair[1])).count();
    value.split_off(spare)
}

/// Decodes a signed number to the `bits` bits of its two's complement, right-aligned in [`padded_len`] bytes.
pub fn decode_signed(bytes: &[u8], bits: u32) -> Result<Vec<u8>, ByteStringError> {
    let Some(last) = bytes.len().checked_sub(1) else { return Err(ByteStringError::Empty) };
    let spare = bytes.windows(2).take_while(|pair| repeats_sign(pair[0], pair[1])).count().min(last);
    let short = &bytes[spare..];
    let fill = if short[0] >= 0x80 { 0xff } else { 0 };
    let repeated = (short[0] ^ fill).leading_zeros();
    let significant = short.len() as u64 * 8 + 1 - u64::from(repeated);
    if significant > u64::from(bits) {
        return Err(ByteStringError::TooWide { significant, bits });
    }
    let len = padded_len(bits);
    let mut raw = vec![fill; len.saturating_sub(short.len())];
    raw.extend_from_slice(short);
    raw[0] &= 0xff >> ((8 - bits % 8) % 8);
    Ok(raw)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn examples_of_the_specification() {
        // §8.3: valid strings for the number 99 of 16 bits.
        for bytes in [&[99][..], &[0, 99], &[0, 0, 99]] {
            assert_eq!(decode(bytes, 16), Ok(99));
            assert_eq!(canonical(bytes), [99]);
        }
        assert_eq!(encode(12388), [0x30, 0x64]);
        assert_eq!(encode(0), [0]);
        assert_eq!(encode_padded(99, 16), Ok(vec![0, 99]));
        assert_eq!(decode(&[], 8), Err(ByteStringError::Empty));
        assert_eq!(decode(&[2, 0], 9), Err(ByteStringError::TooWide { significant: 10, bits: 9 }));
        assert_eq!(decode(&[1, 0xff], 9), Ok(511));
    }

    /// §8.3, tables 3 and 4.
    #[test]
    fn signed_examples_of_the_specification() {
        let right: [(u32, &[u8], &[u8]); 7] = [
            (8, &[0x63], &[0x63]),
            (8, &[0x9d], &[0x9d]),
            (12, &[0x0d, 0x1d], &[0xfd, 0x1d]),
            (12, &[0x0f, 0xff], &[0xff]),
            (16, &[0, 0], &[0]),
            (16, &[0, 0x80], &[0, 0x80]),
            (1, &[1], &[0xff]),
        ];
        for (bits, raw, canonical) in right {
            assert_eq!(encode_signed(raw, bits), canonical, "{raw:x?}");
            assert_eq!(decode_signed(canonical, bits).unwrap(), raw, "{canonical:x?}");
            let longer = [&[if canonical[0] < 0x80 { 0 } else { 0xff }; 3][..], canonical].concat();
            assert_eq!(decode_signed(&longer, bits).unwrap(), raw, "{longer:x?}");
        }
        let wrong: [(u32, &[u8]); 4] = [(8, &[0, 0x9d]), (12, &[0x8d, 0x1d]), (8, &[0xff, 0x63]), (1, &[1])];
        for (bits, bytes) in wrong {
            assert!(matches!(decode_signed(bytes, bits), Err(ByteStringError::TooWide { .. })), "{bytes:x?}");
        }
        assert_eq!(decode_signed(&[], 16), Err(ByteStringError::Empty));
    }

    #[test]
    fn widths_above_128_bits_are_checked_but_not_decoded() {
        let mut bytes = vec![0xff; 20];
        assert_eq!(check(&bytes, 160), Ok(&bytes.clone()[..]));
        assert_eq!(pad(&[1], 160).unwrap().len(), 20);
        assert_eq!(decode(&bytes, 160), Err(ByteStringError::Width { bits: 160 }));
        bytes.insert(0, 1);
        assert!(check(&bytes, 160).is_err());
    }

    proptest! {
        #[test]
        fn decoding_undoes_encoding(value: u128, spare in 0u32..16, zeros in 0usize..4) {
            let bits = (u128::BITS - value.leading_zeros() + spare).clamp(1, 128);
            let short = encode_checked(value, bits).unwrap();
            prop_assert_eq!(&short, &encode(value));
            prop_assert_eq!(canonical(&short), &short[..]);
            prop_assert_eq!(decode(&short, bits), Ok(value));
            let padded = encode_padded(value, bits).unwrap();
            prop_assert_eq!(padded.len(), padded_len(bits));
            prop_assert_eq!(decode(&padded, bits), Ok(value));
            let longer = [vec![0; zeros], short].concat();
            prop_assert_eq!(decode(&longer, bits), Ok(value));
        }

        #[test]
        fn values_beyond_the_width_are_refused(value in 2u128.., less in 1u32..128) {
            let significant = u128::BITS - value.leading_zeros();
            let bits = significant.saturating_sub(less).max(1);
            prop_assert!(encode_checked(value, bits).is_err());
            prop_assert!(decode(&value.to_be_bytes(), bits).is_err());
        }

        #[test]
        fn signed_numbers_survive(value: i128, spare in 0u32..16) {
            let bits = (129 - (value ^ (value >> 127)).leading_zeros() + spare).min(128);
            let raw = (value as u128) & (u128::MAX >> (128 - bits));
            let short = encode_signed(&raw.to_be_bytes(), bits);
            let fill = if value < 0 { 0xff } else { 0 };
            let wide: Vec<u8> = [vec![fill; 16 - short.len()], short.clone()].concat();
            prop_assert_eq!(wide, value.to_be_bytes());
            prop_assert_eq!(decode_signed(&short, bits).unwrap(), pad(&raw.to_be_bytes(), bits).unwrap());
        }

        #[test]
        fn any_bytes_are_refused_or_read(bytes in proptest::collection::vec(any::<u8>(), 0..40), bits in 0u32..300) {
            let _ = decode(&bytes, bits);
            let _ = decode_signed(&bytes, bits);
            let _ = encode_signed(&bytes, bits);
            let _ = pad(&bytes, bits);
        }
    }
}

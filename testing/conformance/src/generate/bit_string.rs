//! The bits of a frame under construction, most significant first. The frame generator needs them singly, because the
//! fields of a P4 header may have any width.

/// A bit string that can be modified at any position.
#[derive(Debug, Clone, Default)]
pub struct BitString(Vec<bool>);

impl BitString {
    /// The number of bits.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Appends the lowest `width` bits of a number, zero-extended.
    pub fn push(&mut self, value: u128, width: usize) {
        self.0.extend((0..width).rev().map(|bit| bit < 128 && value >> bit & 1 == 1));
    }

    /// Overwrites `width` bits from position `at` with a number. Bits beyond the end are ignored.
    pub fn set(&mut self, at: usize, width: usize, value: u128) {
        for (n, bit) in (0..width).rev().enumerate() {
            if let Some(place) = self.0.get_mut(at + n) {
                *place = bit < 128 && value >> bit & 1 == 1;
            }
        }
    }

    /// `width` bits from position `at`, or fewer at the end.
    pub fn slice(&self, at: usize, width: usize) -> &[bool] {
        let end = (at + width).min(self.0.len());
        self.0.get(at..end).unwrap_or(&[])
    }

    /// Overwrites with other bits; those beyond the end are ignored.
    pub fn put(&mut self, at: usize, bits: &[bool]) {
        for (place, bit) in self.0.iter_mut().skip(at).zip(bits) {
            *place = *bit;
        }
    }

    /// Appends bits.
    pub fn extend(&mut self, bits: &[bool]) {
        self.0.extend_from_slice(bits);
    }

    /// As bytes; the last one is padded with zeros.
    pub fn bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.0.len().div_ceil(8)];
        for (at, bit) in self.0.iter().enumerate() {
            bytes[at / 8] |= u8::from(*bit) << (7 - at % 8);
        }
        bytes
    }
}

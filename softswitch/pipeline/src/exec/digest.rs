//! The interpreter's part of P4's `digest`, which sends some fields of a packet to the controller. The program has left
//! the index of a *learn list*, BMv2's name for these fields, in a slot (a 64-bit word of the packet's data). At the
//! end of ingress, the `Learn` instruction calls this file, which serialises the values into a *sample*.
//! [`Digests`](crate::digest::Digests) collects the samples for the controller.
//!
//! ```text
//!   sample:  first value ─ second value ─ … ─ a validity bit for each value
//! ```
//! Each value is big-endian and padded to whole bytes. The first value's validity is the lowest bit of the first byte
//! after the values.

use super::interpreter::Machine;
use crate::info::DigestValue;

impl Machine<'_, '_> {
    /// Sends the sample of the requested digest to the control plane.
    #[inline(never)]
    pub(super) fn send_digest(&mut self) {
        // The slot has the index of the learn list plus 1, or 0 if the program has requested no digest.
        let request = self.program.requests.learn.map_or(0, |slot| self.slots.get(slot)) as usize;
        let Some(index) = request.checked_sub(1) else { return };
        let Some(list) = self.program.learn_lists.get(index) else { return };

        let mut sample = Vec::with_capacity(list.sample_bytes());
        for (member, width) in list.members.iter().zip(&list.widths) {
            self.append_value(&mut sample, member, *width);
        }
        for members in list.members.chunks(8) {
            sample.push(self.validity_bits(members));
        }

        self.dataplane.digests().learn(index, &sample, self.packet.now_us * 1000);
    }

    fn append_value(&self, sample: &mut Vec<u8>, member: &DigestValue, width: u32) {
        // The low word comes first.
        let words: Vec<u64> = match member {
            DigestValue::Field(field) => field.slots().map(|slot| self.slots.get(slot)).collect(),
            DigestValue::Constant(value) => vec![*value as u64, (*value >> 64) as u64],
        };

        let start = sample.len();
        for byte in (0..width.div_ceil(8) as usize).rev() {
            let word = words.get(byte / 8).copied().unwrap_or(0);
            sample.push((word >> (byte % 8 * 8)) as u8);
        }

        // Signed fields are stored sign-extended, but the padding must be 0.
        let odd_bits = width % 8;
        if odd_bits != 0 {
            sample[start] &= 0xff >> (8 - odd_bits);
        }
    }

    /// A bit for each of up to eight values, which is 0 if the value is a field of an invalid header.
    fn validity_bits(&self, members: &[DigestValue]) -> u8 {
        let mut bits = 0;
        for (position, member) in members.iter().enumerate() {
            let is_valid = match member {
                DigestValue::Field(field) => field.valid.is_none_or(|valid| self.slots.get(valid) != 0),
                DigestValue::Constant(_) => true,
            };
            if is_valid {
                bits |= 1 << position;
            }
        }
        bits
    }
}

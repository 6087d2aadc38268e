//! Converts between frames at the CPU port and P4Runtime's packet-ins and packet-outs. A program sees a *controller
//! header* before such a frame, while P4Runtime carries the fields of that header as metadata. Tests write frames as
//! the program sees them, so a `Target` converts in both directions.

use anyhow::{Result, ensure};
use dmux_p4rt::p4::config::v1::P4Info;
use dmux_p4rt::p4::v1::{PacketIn, PacketMetadata, PacketOut};

/// Fields of both controller headers: (id, width).
#[derive(Debug, Clone, Default)]
pub struct PacketIo {
    to_controller: Vec<(u32, u32)>,
    from_controller: Vec<(u32, u32)>,
    has_digests: bool,
}

impl PacketIo {
    /// Reads the controller headers from a P4Info.
    pub fn new(info: &P4Info) -> Self {
        Self {
            to_controller: header_fields(info, "packet_in"),
            from_controller: header_fields(info, "packet_out"),
            has_digests: !info.digests.is_empty(),
        }
    }

    /// Whether the program can send or receive anything on the P4Runtime stream: it has a controller header or a
    /// digest.
    pub fn uses_stream(&self) -> bool {
        self.has_digests || !self.to_controller.is_empty() || !self.from_controller.is_empty()
    }

    /// The packet-out for a frame that enters at the CPU port.
    pub fn packet_out(&self, frame: &[u8]) -> Result<PacketOut> {
        let bits: u32 = self.from_controller.iter().map(|(_, width)| width).sum();
        let header = bits.div_ceil(8) as usize;
        ensure!(frame.len() >= header, "it is shorter than the header of a packet-out ({header} bytes)");

        let mut metadata = Vec::new();
        let mut at = 0;
        for &(metadata_id, width) in &self.from_controller {
            let end = at + width as usize;
            let bits = (at..end).map(|bit| frame[bit / 8] >> (7 - bit % 8) & 1 == 1);
            metadata.push(PacketMetadata { metadata_id, value: bytes(bits) });
            at = end;
        }
        Ok(PacketOut { payload: frame[header..].to_vec().into(), metadata })
    }

    /// The frame of a packet-in.
    pub fn frame(&self, packet: &PacketIn) -> Vec<u8> {
        let mut bits = Vec::new();
        for (id, width) in &self.to_controller {
            let value = packet.metadata.iter().find(|m| m.metadata_id == *id).map_or(&[][..], |m| &m.value);
            bits.extend((0..*width as usize).rev().map(|bit| is_set(value, bit)));
        }

        let mut frame: Vec<u8> = bits.chunks(8).map(|b| b.iter().fold(0, |n, bit| n << 1 | u8::from(*bit))).collect();
        frame.extend_from_slice(&packet.payload);
        frame
    }
}

/// The id and the width of each field of the controller header with this name.
fn header_fields(info: &P4Info, name: &str) -> Vec<(u32, u32)> {
    let mut headers = info.controller_packet_metadata.iter();
    let Some(header) = headers.find(|header| header.preamble.as_ref().is_some_and(|preamble| preamble.name == name))
    else {
        return Vec::new();
    };
    header.metadata.iter().map(|field| (field.id, field.bitwidth.unsigned_abs())).collect()
}

/// Whether a big-endian number has this bit, counted from the least significant one.
fn is_set(number: &[u8], bit: usize) -> bool {
    number.iter().rev().nth(bit / 8).is_some_and(|byte| byte >> (bit % 8) & 1 == 1)
}

/// Bits, most significant first, as a canonical byte string.
fn bytes(bits: impl ExactSizeIterator<Item = bool>) -> Vec<u8> {
    let mut number = vec![0; bits.len().div_ceil(8)];
    let skip = number.len() * 8 - bits.len();
    for (at, bit) in bits.enumerate() {
        number[(at + skip) / 8] |= u8::from(bit) << (7 - (at + skip) % 8);
    }
    dmux_p4rt::bytestring::canonical(&number).to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_that_do_not_fill_bytes_are_packed_in_order() {
        let io =
            PacketIo { to_controller: vec![(1, 9), (2, 7)], from_controller: vec![(1, 9), (2, 7)], has_digests: false };
        let out = io.packet_out(b"\xff\x85xyz").unwrap();
        let field = |metadata_id, value: &[u8]| PacketMetadata { metadata_id, value: value.to_vec() };
        assert_eq!(out.metadata, [field(1, &[1, 0xff]), field(2, &[5])]);
        assert_eq!(&out.payload[..], b"xyz");
        let back = io.frame(&PacketIn { payload: out.payload, metadata: out.metadata });
        assert_eq!(back, b"\xff\x85xyz");
        assert!(io.packet_out(b"\xff").is_err());
    }
}

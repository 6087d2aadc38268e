//! A Tofino program as the `p4_device_config` of a pipeline configuration, for `dmux switch tofino` and for Stratum.
//!
//! P4Runtime leaves the format of this field to the target. These messages have the wire format of Stratum's
//! `stratum.hal.barefoot.BfPipelineConfig`. The files in them must be uncompressed, as written by the compiler, because
//! both servers pass them to the chip's driver unchanged.

use prost::Message;

/// A compiled P4 program.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct TofinoConfig {
    /// The program's name in the driver, which also uses it as a directory name.
    #[prost(string, tag = "1")]
    pub p4_name: String,
    /// The compiler's `bfrt.json`.
    #[prost(bytes = "vec", tag = "2")]
    pub bfruntime_info: Vec<u8>,
    /// One for each pipeline of the program.
    #[prost(message, repeated, tag = "3")]
    pub profiles: Vec<Profile>,
}

/// One pipeline of a P4 program.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct Profile {
    /// The pipeline's name in the program. Names in `bfrt.json` start with it, and the driver looks up names in
    /// `context.json` by it.
    #[prost(string, tag = "1")]
    pub profile_name: String,
    /// The compiler's `context.json`.
    #[prost(bytes = "vec", tag = "2")]
    pub context: Vec<u8>,
    /// The compiler's `tofino.bin`.
    #[prost(bytes = "vec", tag = "3")]
    pub binary: Vec<u8>,
    /// The pipes of the chip that run this pipeline. The driver ignores those that the chip lacks.
    #[prost(uint32, repeated, tag = "4")]
    pub pipe_scope: Vec<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_are_those_of_stratums_message() {
        let profile =
            Profile { profile_name: "p".into(), context: vec![1, 2], binary: vec![0, 0xff], pipe_scope: vec![0, 3] };
        let config = TofinoConfig { p4_name: "gw".into(), bfruntime_info: vec![b'{'], profiles: vec![profile] };
        let bytes = [
            [0x0a, 2].as_slice(),
            b"gw",
            &[0x12, 1, b'{'],
            &[0x1a, 15],
            &[0x0a, 1, b'p'],
            &[0x12, 2, 1, 2],
            &[0x1a, 2, 0, 0xff],
            &[0x22, 2, 0, 3],
        ];
        assert_eq!(config.encode_to_vec(), bytes.concat());
    }
}

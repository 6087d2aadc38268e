//! Reads the files of a compiled program, for `Pipeline::read`.
//!
//! All files of a program share a prefix, such as `bmv2-configs/gateway`. Their suffixes show the target. The *device
//! config* is the part of P4Runtime's pipeline message that only the target understands.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use dmux_p4rt::tofino::{Profile, TofinoConfig};
use dmux_wire::text;
use prost::Message;

use super::PipelineError;

/// One of a program's files.
pub(super) struct File {
    /// File name after the prefix.
    pub(super) suffix: &'static str,
    /// Maximum size.
    pub(super) max_size: u64,
}

pub(super) const P4INFO: File = File { suffix: ".p4info.txtpb", max_size: 16 << 20 };
pub(super) const BMV2: File = File { suffix: ".json", max_size: 16 << 20 };
pub(super) const TOFINO: File = File { suffix: ".tofino.bin", max_size: 32 << 20 };
/// Describes the memory layout of every table: tens of MiB for a program that fills the chip.
pub(super) const CONTEXT: File = File { suffix: ".context.json", max_size: 128 << 20 };
pub(super) const BFRT: File = File { suffix: ".bfrt.json", max_size: 32 << 20 };

/// Stratum's default maximum message size (`-grpc_max_recv_msg_size`).
const MAX_STRATUM_MESSAGE: u64 = 256 << 20;
const _: () = assert!(P4INFO.max_size + TOFINO.max_size + CONTEXT.max_size + BFRT.max_size < MAX_STRATUM_MESSAGE);

/// The program's name for a Tofino's driver.
const PROGRAM: &str = "dmux-gateway";
/// The pipeline's name in the program, as in nearly every program for Tofino.
const PIPELINE: &str = "pipe";
/// All pipes that a Tofino can have. The driver ignores those that a chip lacks.
const PIPES: [u32; 4] = [0, 1, 2, 3];

/// The kind of switch that runs a program.
#[derive(Debug, Clone, Copy)]
pub(super) enum Target {
    Bmv2,
    Tofino,
}

/// The contents of a program's files.
pub(super) struct Files {
    pub target: Target,
    /// The P4Runtime device config for the target.
    pub device_config: Vec<u8>,
    /// Path and text of the P4Info.
    pub p4info: (PathBuf, String),
}

impl Files {
    /// Reads the program of whichever target has files with this prefix.
    pub fn read(prefix: &Path) -> Result<Self, PipelineError> {
        let (target, device_config) = match (BMV2.is_there(prefix)?, TOFINO.is_there(prefix)?) {
            (true, false) => (Target::Bmv2, BMV2.text(prefix)?.into_bytes()),
            (false, true) => (Target::Tofino, tofino(prefix)?.encode_to_vec()),
            (false, false) => return Err(PipelineError::NoProgram { prefix: prefix.to_owned() }),
            (true, true) => return Err(PipelineError::TwoPrograms { prefix: prefix.to_owned() }),
        };
        Ok(Self { target, device_config, p4info: (P4INFO.path(prefix), P4INFO.text(prefix)?) })
    }
}

/// Packs the three files of a Tofino's program into its device config.
fn tofino(prefix: &Path) -> Result<TofinoConfig, PipelineError> {
    Ok(TofinoConfig {
        p4_name: PROGRAM.to_owned(),
        bfruntime_info: BFRT.text(prefix)?.into_bytes(),
        profiles: vec![Profile {
            profile_name: PIPELINE.to_owned(),
            context: CONTEXT.text(prefix)?.into_bytes(),
            binary: TOFINO.bytes(prefix)?,
            pipe_scope: PIPES.to_vec(),
        }],
    })
}

impl File {
    pub(super) fn path(&self, prefix: &Path) -> PathBuf {
        let mut path = prefix.as_os_str().to_owned();
        path.push(self.suffix);
        path.into()
    }

    fn is_there(&self, prefix: &Path) -> Result<bool, PipelineError> {
        let path = self.path(prefix);
        path.try_exists().map_err(|error| unreadable(path, error))
    }

    fn bytes(&self, prefix: &Path) -> Result<Vec<u8>, PipelineError> {
        let path = self.path(prefix);
        let size = match fs::metadata(&path) {
            Ok(metadata) => metadata.len(),
            Err(error) => return Err(unreadable(path, error)),
        };
        if size > self.max_size {
            return Err(PipelineError::TooLarge { path, size });
        }
        match fs::File::open(&path).and_then(|file| text::read_bytes(file, self.max_size)) {
            Ok(bytes) if bytes.is_empty() => Err(PipelineError::Empty { path }),
            Ok(bytes) => Ok(bytes),
            Err(error) => Err(unreadable(path, error)),
        }
    }

    fn text(&self, prefix: &Path) -> Result<String, PipelineError> {
        let bytes = self.bytes(prefix)?;
        text::decode(bytes).map_err(|error| unreadable(self.path(prefix), error.into()))
    }
}

fn unreadable(path: PathBuf, source: io::Error) -> PipelineError {
    match source.kind() {
        ErrorKind::NotFound => PipelineError::Missing { path },
        _ => PipelineError::Read { path, source },
    }
}

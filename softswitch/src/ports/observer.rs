//! Observation of a port's frames: capture files, and hex dumps in the log.

use std::fmt::Write;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::pcap::PcapWriter;
use super::{PortError, PortId, PortSpec};

/// Observation settings for every port with a [`PortSpec`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observe {
    /// A directory for two capture files per port, `NAME_in.pcap` and `NAME_out.pcap`, as seen from the switch. NAME is
    /// that of the interface, or `portNUMBER`.
    pub capture_dir: Option<PathBuf>,
    /// Maximum bytes of each frame that are logged; 0 for no dump.
    pub dump_bytes: usize,
}

enum Files {
    None,
    /// One capture file for both directions.
    One(PcapWriter),
    Two {
        received: PcapWriter,
        sent: PcapWriter,
    },
}

pub(crate) struct Observer {
    port: PortId,
    files: Files,
    dump_bytes: usize,
}

impl Observer {
    /// The observer for the port's own description and the switch's settings; `None` if neither enables anything.
    pub(crate) fn new(spec: &PortSpec, observe: &Observe) -> Result<Option<Box<Self>>, PortError> {
        let create = |path: &Path| {
            PcapWriter::create(path).map_err(|source| PortError::Capture { path: path.to_owned(), source })
        };
        let files = match (&spec.pcap, &observe.capture_dir) {
            (Some(path), _) => Files::One(create(path)?),
            (None, Some(dir)) => {
                let name = spec.device.interface().map_or_else(|| format!("port{}", spec.number), str::to_owned);
                let file = |direction| create(&dir.join(format!("{name}_{direction}.pcap")));
                Files::Two { received: file("in")?, sent: file("out")? }
            }
            (None, None) if observe.dump_bytes == 0 => return Ok(None),
            (None, None) => Files::None,
        };
        Ok(Some(Box::new(Self { port: spec.number, files, dump_bytes: observe.dump_bytes })))
    }

    pub(crate) fn received(&mut self, frame: &[u8]) {
        match &mut self.files {
            Files::None => {}
            Files::One(file) | Files::Two { received: file, .. } => file.record(SystemTime::now(), frame),
        }
        self.dump("received", frame);
    }

    pub(crate) fn sent(&mut self, frame: &[u8]) {
        match &mut self.files {
            Files::None => {}
            Files::One(file) | Files::Two { sent: file, .. } => file.record(SystemTime::now(), frame),
        }
        self.dump("sent", frame);
    }

    fn dump(&self, what: &str, frame: &[u8]) {
        if self.dump_bytes > 0 {
            let shown = hex(&frame[..frame.len().min(self.dump_bytes)]);
            tracing::info!(port = self.port, bytes = frame.len(), data = shown, "{what}");
        }
    }

    pub(crate) fn flush(&mut self) {
        match &mut self.files {
            Files::None => {}
            Files::One(file) => file.flush(),
            Files::Two { received, sent } => {
                received.flush();
                sent.flush();
            }
        }
    }
}

/// Hexadecimal digits, two per byte.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

impl Observe {
    /// Checks that the capture directory exists.
    ///
    /// # Errors
    /// The directory does not exist.
    pub fn check(&self) -> Result<(), PortError> {
        match &self.capture_dir {
            Some(dir) if !dir.is_dir() => {
                let source =
                    io::Error::new(io::ErrorKind::NotADirectory, "there is no such directory: create it first");
                Err(PortError::Capture { path: dir.clone(), source })
            }
            _ => Ok(()),
        }
    }
}

//! Why a controller cannot start, or had to stop. `dmux controller` prints these errors, so one about the configuration
//! begins with the key to correct.

use std::net::SocketAddr;
use std::path::PathBuf;

use dmux_raft_store::StoreError;
use thiserror::Error;

use crate::certificates::CertificateError;
use crate::registration::AuthorityError;
use crate::switch::PipelineError;

/// The reason why a controller cannot start, or had to stop.
#[derive(Debug, Error)]
pub enum ControllerError {
    /// The switch's program cannot be loaded.
    #[error("switch.pipeline: {0}")]
    Pipeline(#[from] PipelineError),
    /// The configuration has more flow addresses than the switch's program has registers for. They are the source
    /// addresses of the gateway's connections to the servers of anycast groups.
    #[error(
        "gateway.flow_addresses: there are {wanted}, and the switch's program has room for the flows of {has}; remove \
         switch.pipeline, because the default program has room for all of them, or give fewer or no flow_addresses"
    )]
    FlowAddresses { wanted: u32, has: u32 },
    /// A file that the configuration names cannot be read.
    #[error("{key}: {path}: {source}")]
    File {
        /// The configuration key.
        key: &'static str,
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The authorities' certificates are unusable.
    #[error("authority: {0}")]
    Authority(#[from] AuthorityError),
    /// This controller's certificate is unusable.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The replicated store has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The operator API or the metrics cannot listen.
    #[error("{key}: {address}: {source}")]
    Listen {
        /// The configuration key.
        key: &'static str,
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The operating system provides no random numbers.
    #[error("the operating system provides no random numbers, without which cookies would be guessable")]
    Random,
    /// A permanent task has ended.
    #[error("the controller's {0} stopped unexpectedly; this is a bug in dmux")]
    Ended(&'static str),
}

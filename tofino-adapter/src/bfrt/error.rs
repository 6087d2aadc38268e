//! Failures of calls to the driver.

use std::net::SocketAddr;
use std::time::Duration;

use dmux_softswitch::server::error::Refused;
use tonic::Code;

#[derive(Debug, Clone, thiserror::Error)]
pub enum DriverError {
    #[error("the Tofino's driver at {address} does not answer ({cause}): start bf_switchd, or correct --driver")]
    Unreachable { address: SocketAddr, cause: String },
    #[error("the Tofino's driver at {address} does not answer within {} s: restart bf_switchd", after.as_secs())]
    Silent { address: SocketAddr, after: Duration },
    #[error("another client is using the Tofino's driver ({0}): stop that client, which may be a second adapter")]
    InUse(String),
    /// The driver has refused a call, or one update or read.
    #[error("the Tofino's driver answers: {message}")]
    Refused { code: Code, message: String },
    #[error("the Tofino's driver lacks {0}: use the SDE 9.13 for Tofino 1")]
    Lacks(String),
}

impl From<DriverError> for Refused {
    fn from(error: DriverError) -> Self {
        let code = match &error {
            DriverError::Unreachable { .. } | DriverError::Silent { .. } | DriverError::InUse(_) => Code::Unavailable,
            DriverError::Refused { code, .. } => *code,
            DriverError::Lacks(_) => Code::Internal,
        };
        Self::new(code, error.to_string())
    }
}

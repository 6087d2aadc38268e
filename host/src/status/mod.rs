//! The status of running clients and routers, as `dmux client status` and `dmux router status` show it.
//!
//! The run loop of a daemon feeds a monitor with a few calls and answers its requests. A task answers commands at a
//! socket. So a status costs nothing until it is requested.

mod advertisement;
mod client;
pub(crate) mod denials;
mod device;
mod path_statistics;
pub(crate) mod router;
mod socket;

pub(crate) use advertisement::router_address_option;
pub(crate) use client::ClientMonitor;
pub use client::{ClientStatus, EncryptionStatus, InboundStatus};
pub use path_statistics::PathReport;
pub(crate) use path_statistics::PathStatistics;
pub use router::{RegistrationStatus, RouterEncryptionStatus, RouterMonitor, RouterStatus};
pub use socket::{Daemon, Status, StatusError, StatusRequests, listen, query, running};
#[doc(hidden)]
pub use socket::{Json, listen_as, query_all, query_as};

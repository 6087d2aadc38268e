//! The status of running daemons, as `dmux client status` and `dmux router status` show it.
//!
//! The run loop of a daemon feeds its monitor with a few calls and answers its requests. A task answers commands at a
//! socket. So a status costs nothing until it is requested. The monitors are in the daemons' crates.

mod path_statistics;
mod socket;

pub use path_statistics::{PathReport, PathStatistics};
pub use socket::{
    Daemon, Json, Status, StatusError, StatusRequests, listen, listen_as, query, query_all, query_as, running,
};

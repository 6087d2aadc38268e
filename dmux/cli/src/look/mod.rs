//! The commands under "Look" in `dmux --help`.

pub mod dashboard;
pub(crate) mod explain_cmd;
pub(crate) mod get_cmd;
mod local_disks;
pub(crate) mod ping_cmd;
pub(crate) mod status_cmd;
pub(crate) mod watch_cmd;

//! The commands under "Daemons" in `dmux --help`.

pub(crate) mod client_cmd;
pub(crate) mod controller_cmd;
pub(crate) mod encryption;
pub(crate) mod endpoint_cmd;
pub(crate) mod host_status_cmd;
pub(crate) mod member_cmd;
pub(crate) mod router_cmd;
pub(crate) mod switch_cmd;

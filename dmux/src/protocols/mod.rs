//! The commands under "Protocols" in `dmux --help`.

pub(crate) mod frm_cmd;
pub(crate) mod i3_cmd;

//! The directories of an installed dmux.

/// The directory of a machine's configuration and keys, unless DMUX_DIR or `--dir` names another.
pub const ETC: &str = "/etc/dmux";
/// The directory of a controller's data. The systemd units can write to it.
pub const STATE: &str = "/var/lib/dmux";

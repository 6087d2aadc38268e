//! The names of a joined machine's devices, by which its agent, its firewall rules and its members find them.

/// The agent's TUN device, behind which the tunnels are.
pub const DEVICE: &str = "dmux-agent";
/// The start of the names of the devices that a joined member has for its groups.
pub const GROUP_DEVICES: &str = "dmux-g";

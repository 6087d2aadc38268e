//! Privileges of a running daemon: once its devices and sockets are open, it keeps CAP_NET_ADMIN for changes of its
//! device and drops all others.

use std::io;

use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities, set_no_new_privs};

/// Permanently drops all capabilities except CAP_NET_ADMIN, for the calling thread and those that it starts afterwards.
pub fn keep_net_admin() -> io::Result<()> {
    let kept = capabilities(None)?.permitted & CapabilitySet::NET_ADMIN;
    set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() })?;
    // Otherwise a set-user-ID program could regain root.
    Ok(set_no_new_privs(true)?)
}

//! Lets the listeners of the public TCP ports outlast the agent, in systemd's store of descriptors.
//!
//! At these ports, a gateway's machine takes *visitors*, the clients of the network's servers. The agent reads their
//! segments from a raw socket and passes them on, so the connections do not end at this machine, and the listeners
//! accept nothing.
//!
//! Without a listener, the kernel answers each visitor's segment with a reset. So a restart of the agent would end the
//! connections that the gateway's switch and the servers have kept. systemd holds the descriptors across a restart and
//! a crash, and closes them when the unit is stopped. Without systemd, nothing is kept.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, FromRawFd};
use std::sync::atomic::{AtomicBool, Ordering};

use sd_notify::NotifyState;
use socket2::Socket;

/// The listeners that systemd holds.
#[derive(Debug, Default)]
pub struct KeptListeners {
    /// Those of the agent's predecessor that no port has taken yet.
    inherited: BTreeMap<SocketAddr, Socket>,
    /// The addresses of all listeners in systemd's store.
    stored: BTreeSet<SocketAddr>,
}

impl KeptListeners {
    /// Takes the descriptors that systemd has passed to this process. A second call gets none. Children that start
    /// before the first call would hold them, too.
    pub fn inherit() -> Self {
        static ARE_TAKEN: AtomicBool = AtomicBool::new(false);
        if ARE_TAKEN.swap(true, Ordering::Relaxed) {
            return Self::default();
        }

        let descriptors = sd_notify::listen_fds().into_iter().flatten();
        // SAFETY: systemd has opened each descriptor, and no other code of dmux takes such descriptors.
        Self::of(descriptors.map(|descriptor| unsafe { Socket::from_raw_fd(descriptor) }))
    }

    fn of(sockets: impl Iterator<Item = Socket>) -> Self {
        let mut kept = Self::default();
        for socket in sockets {
            if let Some(address) = socket.local_addr().ok().and_then(|address| address.as_socket()) {
                kept.stored.insert(address);
                kept.inherited.insert(address, socket);
            }
        }
        kept
    }

    /// The predecessor's listener at an address, or else a new one, which systemd then holds as well.
    pub(super) fn take_or_open(
        &mut self,
        address: SocketAddr,
        open: impl FnOnce(SocketAddr) -> io::Result<Socket>,
    ) -> io::Result<Socket> {
        if let Some(listener) = self.inherited.remove(&address) {
            return Ok(listener);
        }

        let listener = open(address)?;
        let name = name_of(address);
        let store = [NotifyState::FdStore, NotifyState::FdName(&name)];
        warn_on_failure(sd_notify::notify_with_fds(&store, &[listener.as_fd()]));
        self.stored.insert(address);
        Ok(listener)
    }

    /// Frees all other ports for other programs.
    pub(super) fn keep_only(&mut self, in_use: &BTreeSet<SocketAddr>) {
        self.inherited.clear();
        for address in self.stored.extract_if(.., |address| !in_use.contains(address)) {
            warn_on_failure(sd_notify::notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(&name_of(address))]));
        }
    }
}

/// systemd forbids colons in the name of a descriptor.
fn name_of(address: SocketAddr) -> String {
    address.to_string().replace(':', "-")
}

fn warn_on_failure(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "systemd does not follow the public ports, so a restart of the agent may reset visitors");
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn listen(address: SocketAddr) -> io::Result<Socket> {
        TcpListener::bind(address).map(Socket::from)
    }

    #[test]
    fn an_inherited_listener_is_used_again_or_closed() {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [used, unused] = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        let mut kept = KeptListeners::of(listeners.into_iter().map(Socket::from));

        let _listener = kept.take_or_open(used, listen).expect("a second listener would find the port taken");
        kept.keep_only(&[used].into());
        assert_eq!(kept.stored, [used].into());
        assert!(kept.inherited.is_empty() && !kept.stored.contains(&unused));
    }
}

//! Reports of daemons to systemd.

use sd_notify::NotifyState;
use thiserror::Error;

/// Exit status of [`Unsupported`], from sysexits.h. Units list it in `RestartPreventExitStatus`.
pub const EX_CONFIG: u8 = 78;

/// The context of an error that no restart mends, with the option that causes it.
#[derive(Debug, Error)]
#[error("{0} cannot work with this kernel")]
pub struct Unsupported(pub &'static str);

/// Ends the start of a unit of `Type=notify`: the daemon's sockets and devices are open. No daemon waits for other
/// machines first, because that would delay the boot.
pub fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::warn!(%error, "systemd cannot be notified; allow AF_UNIX in the unit's RestrictAddressFamilies");
    }
}

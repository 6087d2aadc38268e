//! IPv6 forwarding for the clients of dmux's IPv6 router, and for nobody else. The agent enables it, and `dmux down`
//! undoes what a crashed agent has left.
//!
//! Before Linux 6.17, IPv6 forwarding is on for all interfaces or for none. So a filter drops the packets of others:
//!
//! ```text
//!  enable:   write the record ──▶ add the filter ─────▶ turn forwarding on
//!  restore:  turn forwarding off ──▶ remove the filter ──▶ remove the record
//! ```
//!
//! The *record* is a file with the kernel's former settings. After a crash at any step, the kernel does not forward
//! without the filter, and the record has all that has changed.

mod filter;
mod record;
mod settings;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};

use self::filter::Filter;
use self::settings::Settings;

/// Makes the kernel forward the IPv6 packets from and to one device. Dropping it restores the kernel's settings.
#[derive(Debug)]
pub struct ClientForwarding {
    /// `None` on a machine that forwards by the administrator's choice.
    change: Option<Change>,
}

#[derive(Debug)]
struct Change {
    former: Settings,
    record: PathBuf,
    filter: Filter,
}

impl ClientForwarding {
    /// The device need not exist yet. The file `record` gets the former settings, and its directory must be writable.
    /// Requires CAP_NET_ADMIN, and Linux 5.12 with nftables. A failure turns no forwarding on.
    pub fn enable(device: &str, record: &Path) -> io::Result<Self> {
        // After a crash, the kernel's settings are those of dmux, and the administrator's are in the record.
        let former = match record::read(record)? {
            Some(former) => former,
            None => Settings::read()?,
        };
        if former.forwards() {
            // A record of an earlier boot may be left, and the administrator's saved ruleset may have the filter.
            restore(record)?;
            filter::remove()?;
            return Ok(Self { change: None });
        }

        record::write(record, &former)?;
        let filter = Filter::add(device, &former.forced_interfaces())?;
        let change = Change { former: former.clone(), record: record.to_owned(), filter };
        // Made first, so that its drop undoes a partial change.
        let forwarding = Self { change: Some(change) };
        former.turn_forwarding_on()?;
        Ok(forwarding)
    }

    /// To be called every second, so that the filter also passes the frames within new bridges.
    pub fn refresh(&mut self) -> io::Result<()> {
        self.change.as_mut().map_or(Ok(()), |change| change.filter.refresh())
    }
}

impl Drop for ClientForwarding {
    fn drop(&mut self) {
        if let Some(change) = &self.change
            && let Err(error) = undo(Some(&change.former), &change.record)
        {
            tracing::warn!(%error, "the kernel's IPv6 settings are not restored; `dmux down` tries again");
        }
    }
}

/// Undoes the [`ClientForwarding`] of a process that has crashed. Does nothing without the file `record`, and changes
/// no setting if the machine has rebooted since.
pub fn restore(record: &Path) -> io::Result<()> {
    if !record.try_exists()? {
        return Ok(());
    }
    undo(record::read(record)?.as_ref(), record)
}

fn undo(former: Option<&Settings>, record: &Path) -> io::Result<()> {
    if let Some(former) = former {
        former.restore()?;
    }
    // Also after a reboot, because the administrator may have saved the filter with the machine's other rules.
    filter::remove()?;
    record::remove(record)
}

/// Adds the name of a file to its error.
fn about(file: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", file.display()))
}

//! The sysctls that change when IPv6 forwarding is turned on and off.
//!
//! [`ClientForwarding`](super::ClientForwarding) reads them before it turns forwarding on, and restores them later. An
//! interface that forwards ignores router advertisements unless its `accept_ra` is 2, so that setting changes too.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::about;

const DIRECTORY: &str = "/proc/sys/net/ipv6/conf";
/// The entry whose `forwarding` decides. Writing it overwrites that of each interface.
const ALL: &str = "all";
/// The entry that new interfaces inherit.
const DEFAULT: &str = "default";
/// Values of `accept_ra`.
const ACCEPT_UNLESS_FORWARDING: i32 = 1;
const ACCEPT_ALWAYS: i32 = 2;

/// The settings at one time, by interface.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Settings(BTreeMap<String, Interface>);

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct Interface {
    forwarding: bool,
    /// Forwarding for this interface alone (Linux 6.17).
    force_forwarding: bool,
    accept_ra: i32,
}

impl Interface {
    /// Whether forwarding would make it ignore router advertisements, and so cost the machine its default route.
    fn would_lose_advertisements(self) -> bool {
        !self.forwarding && self.accept_ra == ACCEPT_UNLESS_FORWARDING
    }
}

impl Settings {
    /// The kernel's present settings.
    pub(super) fn read() -> io::Result<Self> {
        let mut all = BTreeMap::new();
        for name in interfaces()? {
            let interface = Interface {
                forwarding: get(&name, "forwarding")? != 0,
                force_forwarding: get(&name, "force_forwarding")? != 0,
                accept_ra: get(&name, "accept_ra")?,
            };
            all.insert(name, interface);
        }
        Ok(Self(all))
    }

    /// Whether the kernel forwards between all interfaces.
    pub(super) fn forwards(&self) -> bool {
        self.of(ALL).forwarding || self.of(ALL).force_forwarding
    }

    /// The interfaces whose packets the kernel forwards in any case.
    pub(super) fn forced_interfaces(&self) -> Vec<&str> {
        self.0.iter().filter(|(_, interface)| interface.force_forwarding).map(|(name, _)| name.as_str()).collect()
    }

    /// The settings that an interface had, or would have inherited.
    fn of(&self, name: &str) -> Interface {
        self.0.get(name).or(self.0.get(DEFAULT)).copied().unwrap_or_default()
    }

    /// Makes a kernel with these settings forward.
    pub(super) fn turn_forwarding_on(&self) -> io::Result<()> {
        self.change_accept_ra(ACCEPT_UNLESS_FORWARDING, ACCEPT_ALWAYS)?;
        set(ALL, "forwarding", 1)
    }

    /// Gives the kernel these settings again.
    pub(super) fn restore(&self) -> io::Result<()> {
        set(ALL, "forwarding", 0)?;
        // The names are the kernel's, because root reads a record that the agent's user can write.
        for name in interfaces()? {
            let former = self.of(&name);
            if former.forwarding {
                set(&name, "forwarding", 1)?;
            }
            if former.force_forwarding {
                set(&name, "force_forwarding", 1)?;
            }
        }
        self.change_accept_ra(ACCEPT_ALWAYS, ACCEPT_UNLESS_FORWARDING)
    }

    /// Any value but `from` stays, because a network manager has set it meanwhile.
    fn change_accept_ra(&self, from: i32, to: i32) -> io::Result<()> {
        for name in interfaces()? {
            if self.of(&name).would_lose_advertisements() && get(&name, "accept_ra")? == from {
                set(&name, "accept_ra", to)?;
            }
        }
        Ok(())
    }
}

fn interfaces() -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(DIRECTORY).map_err(|error| about(Path::new(DIRECTORY), error))? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}

/// 0 if the interface is gone, or the kernel lacks the setting.
fn get(interface: &str, setting: &str) -> io::Result<i32> {
    let file = Path::new(DIRECTORY).join(interface).join(setting);
    match fs::read_to_string(&file) {
        Ok(text) => text.trim().parse().map_err(|error| about(&file, io::Error::other(error))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(about(&file, error)),
    }
}

/// Does nothing if the interface is gone.
fn set(interface: &str, setting: &str, value: i32) -> io::Result<()> {
    // In a container, /proc/sys is read-only, and restoring what could not be changed must succeed.
    if get(interface, setting)? == value {
        return Ok(());
    }

    let file = Path::new(DIRECTORY).join(interface).join(setting);
    match fs::write(&file, value.to_string()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(about(&file, error)),
        _ => Ok(()),
    }
}

//! The users of a gateway's machine who may change the network without sudo.

use std::process::Command;

use dmux_cli::output::print_warning;
use dmux_kernel::process::run;

use crate::files::Files;

/// The `admin_group` of a new gateway.
pub(crate) const DEFAULT: &str = "dmux-admin";
/// The longest name that `groupadd` takes.
const MAX_NAME_LEN: usize = 32;

/// Checks the value of `--admin-group`.
pub(crate) fn parse(name: &str) -> Result<String, &'static str> {
    let has_plain_characters = name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    if !has_plain_characters || name.starts_with('-') || !(1..=MAX_NAME_LEN).contains(&name.len()) {
        return Err("a group's name has up to 32 letters, digits, `_`, `-` and `.`");
    }
    Ok(name.to_owned())
}

/// Creates the group if it is missing, and adds the user who has called sudo. A failure locks out nobody, since root may
/// always make changes.
pub(crate) fn add_caller(files: &Files, group: &str) {
    // A gateway in another directory is a trial, which leaves the machine's users alone.
    if !files.is_default() {
        return;
    }
    if let Err(error) = try_to_add_caller(group) {
        print_warning(format_args!("warning: changes need sudo, because the group {group} cannot be changed: {error}"));
    }
}

fn try_to_add_caller(group: &str) -> anyhow::Result<()> {
    if run(Command::new("getent").args(["group", group])).is_err() {
        run(Command::new("groupadd").args(["--system", group]))?;
    }

    let caller = std::env::var("SUDO_USER").unwrap_or_default();
    if !caller.is_empty() && caller != "root" {
        run(Command::new("usermod").args(["--append", "--groups", group, "--", &caller]))?;
    }
    Ok(())
}

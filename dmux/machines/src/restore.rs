//! `dmux up --restore`: makes an empty machine the gateway in a file of `dmux backup --with-keys`.
//!
//! It writes the keys, then the data, and last the configuration, which thus shows that all is there.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use dmux_cli::gateway_backup::{CONFIGURATION, GatewayBackup, MACHINE_KEY, NETWORK};
use dmux_cli::output::print_line;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::internal::identify;
use dmux_controller::machines::{Answer, Caller, Site, replace_file};
use dmux_controller::runtime;
use futures_util::future::join_all;

use crate::address::resolve;
use crate::files::{Files, delete};
use crate::site;

const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// A file in the machine's directory that exists while a restore is under way.
const UNFINISHED: &str = "restoring";

/// Does nothing if this machine is that gateway already, so that the command can be repeated.
pub(crate) async fn restore(files: &Files, file: &Path) -> anyhow::Result<()> {
    let backup = GatewayBackup::read(file)?;
    let site = ConfigFile::parse(backup.file(CONFIGURATION), &files.configuration())?;
    ensure!(
        site.data == files.data(),
        "the backup's gateway kept its data in {}; give the same --dir",
        site.data.display()
    );
    let state = backup.state()?;

    let own_key = fs::read_to_string(files.dir.join(MACHINE_KEY)).ok();
    let has_begun = own_key.as_deref() == Some(backup.file(MACHINE_KEY));
    ensure!(own_key.is_none() || has_begun, "this machine has keys of its own; run `dmux leave` first");
    if has_begun && files.configuration().exists() && files.has_data() {
        delete(&files.machine().0.join(UNFINISHED))?;
        return print_line(
            "this machine is that gateway already, so nothing is restored; to go back to the backup, run `dmux leave --only-here --force` first",
        );
    }

    // Only the data of an interrupted restore may be replaced.
    let unfinished = files.machine().0.join(UNFINISHED);
    if !unfinished.exists() {
        site::check_no_data(files)?;
    }
    site::check_ports().context("if dmux still runs here, stop it with `dmux down`")?;
    check_network_is_down(&backup).await?;

    let _lock = files.begin()?;
    replace_file(&unfinished, "", 0o644)?;
    backup.write_keys(&files.dir)?;
    files.delete_data()?;
    runtime::restore(&site, &state).with_context(|| file.display().to_string())?;
    replace_file(&files.configuration(), backup.file(CONFIGURATION), 0o644)?;
    delete(&unfinished)?;
    print_line(format_args!("{} is restored, as the only node of its cluster", site.gateway.name))
}

/// A restored cluster beside a running one would split the network in two.
async fn check_network_is_down(backup: &GatewayBackup) -> anyhow::Result<()> {
    let known: Answer =
        serde_json::from_str(backup.file(NETWORK)).context("the backup's list of gateways is damaged")?;
    let caller = Caller::new(backup.file(MACHINE_KEY))?;

    let sites = &known.network.sites;
    let answers = join_all(sites.iter().map(|site| is_running(site, &caller))).await;
    for (site, is_running) in sites.iter().zip(answers) {
        if is_running {
            bail!(
                "the gateway {} of this backup still runs at {}, so nothing is restored; stop it, or join its network with a token",
                site.machine.name,
                site.host
            );
        }
    }
    Ok(())
}

/// Whether a controller with the site's key answers at any of its addresses.
async fn is_running(site: &Site, caller: &Caller) -> bool {
    let addresses = resolve(&site.host).await;
    let keys = join_all(addresses.into_iter().map(|address| identify(caller, address.into(), ANSWER_WITHIN))).await;
    keys.contains(&Some(site.issuer))
}

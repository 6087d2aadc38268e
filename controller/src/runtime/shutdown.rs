//! The last messages of a controller that is asked to stop. `Controller::serve` sends them before it ends the tasks.
//!
//! | what stops | the switch | the routes that the gateway announces by BGP |
//! | --- | --- | --- |
//! | only the controller | goes on forwarding | stay, by graceful restart (RFC 4724) |
//! | the whole machine | stops, too | are withdrawn |
//!
//! In both cases the members, which are the servers of anycast groups, get shorter leases. The messages are sent by the
//! actor, the controller's central task.

use std::path::Path;
use std::time::Duration;

use tokio::process::Command;

use super::reload::Configuration;
use crate::actor::inbox::Input;

/// Time for the BGP sessions to send the withdrawal.
const WITHDRAW_TIME: Duration = Duration::from_millis(300);
/// Time for the last frames to reach the switch.
const LAST_FRAMES_TIME: Duration = Duration::from_millis(20);
/// Timeout of systemd's answer.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(1);
/// The environment variable that names a file which exists during a shutdown (deploy/systemd/dmux-shutdown.service).
const SHUTDOWN_FILE_VARIABLE: &str = "DMUX_SHUTDOWN_FILE";

/// Lets the actor send the last messages of this process to members of groups and to BGP neighbours.
pub(super) async fn notify_neighbours(configuration: &Configuration) {
    // A restarted controller learns of members from their renewals. An idle member has a long lease and renews rarely,
    // so the actor shortens its lease.
    let _ = configuration.actor.try_send(Input::ControllerStops);
    tokio::time::sleep(LAST_FRAMES_TIME).await;

    let announces = configuration.current.borrow().routing.announce.is_some();
    if announces && machine_shuts_down().await {
        // Fails only if the actor has ended.
        let _ = configuration.actor.send(Input::MachineShutsDown).await;
        tokio::time::sleep(WITHDRAW_TIME).await;
    }
}

/// Whether this machine is stopping.
async fn machine_shuts_down() -> bool {
    match std::env::var_os(SHUTDOWN_FILE_VARIABLE) {
        Some(file) => Path::new(&file).exists(),
        None => systemd_is_stopping().await,
    }
}

/// Asks systemd, for units that do not set the variable. That works for root; other users need D-Bus, which may have
/// stopped already.
async fn systemd_is_stopping() -> bool {
    let state = Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    match tokio::time::timeout(SYSTEMD_TIMEOUT, state).await {
        Ok(Ok(output)) => output.stdout.starts_with(b"stopping"),
        _ => false,
    }
}

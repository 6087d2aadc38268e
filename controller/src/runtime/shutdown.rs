//! The end of the process. Neighbours keep the announced routes while the controller restarts (RFC 4724), because the
//! switch goes on forwarding. If the machine shuts down, the switch ends as well, so the routes are withdrawn.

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
/// The variable that names a file which exists during a shutdown (deploy/systemd/dmux-shutdown.service).
const SHUTDOWN_FILE_VARIABLE: &str = "DMUX_SHUTDOWN_FILE";

/// Lets the actor send the last messages of this process to members of groups and to BGP neighbours.
pub(super) async fn notify_neighbours(configuration: &Configuration) {
    // Members with idle leases renew rarely. Without a shorter lease, the next controller would hear of them late.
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

/// The way for units without the variable. It works for root; other users need D-Bus, which may have stopped already.
async fn systemd_is_stopping() -> bool {
    let state = Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    match tokio::time::timeout(SYSTEMD_TIMEOUT, state).await {
        Ok(Ok(output)) => output.stdout.starts_with(b"stopping"),
        _ => false,
    }
}

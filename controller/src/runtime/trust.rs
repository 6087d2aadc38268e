//! The task that keeps TLS in step with the replicated state, which says whom the cluster trusts.
//!
//! A gateway may have two CAs of its own: one for the machines that join there, and one for controllers. They have
//! "ended" once that gateway is removed or revoked. Single keys are refused when an operator has revoked them, or has
//! removed their machine.
//!
//! ```text
//!  state ──▶ revoked and removed keys ──▶ Raft transport, remote API     in memory, whatever the files say
//!        ──▶ CAs that have ended ───────▶ Raft transport                 likewise
//!        ──▶ CAs of the gateways ───────▶ files in the data directory ──▶ renewal.rs, and the next start
//! ```

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dmux_raft_store::Store;
use dmux_tls::internal::Recheck;
use dmux_wire::GatewayId;
use tokio::time::{sleep, timeout};

use crate::config::ControllerConfig;
use crate::disk;
use crate::internal::machines::MachinesView;
use crate::internal::model::Fingerprint;
use crate::machines::{EndedAuthorities, pem_blocks, replace_file, site_authorities};
use crate::registration::Authorities;
use crate::registration::chain::certificate_fingerprint;
use crate::replicated::Replicated;

/// The files in the data directory with all gateways' CAs, for machines and for controllers. They exist because a start
/// needs the CAs before it has the replicated state.
pub(super) const FILES: [&str; 2] = [MACHINES_FILE, CONTROLLERS_FILE];
pub(super) const MACHINES_FILE: &str = "machines.crt";
pub(super) const CONTROLLERS_FILE: &str = "controllers.crt";
/// Minimum interval between two readings of the state.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum interval between two comparisons of [`FILES`] with the state.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which a CA outlasts its gateway. A controller that has just joined has a certificate of that CA, and must
/// learn from the leader that it needs another one.
const AUTHORITY_GRACE: Duration = Duration::from_secs(1);

/// The fingerprints of revoked and removed keys.
type Keys = Arc<BTreeSet<Fingerprint>>;

/// Runs until the controller stops.
pub(super) async fn follow(store: Store<Replicated>, config: Arc<ControllerConfig>, operators: Recheck) {
    // The two loops are separate, so that no revocation waits for the disk.
    tokio::join!(keep_refusals(store.clone(), config.gateway_id(), operators), keep_files(&store, &config.data));
}

/// Keeps the listeners' refusals in step with the state. A key is refused at once, and the CA of a removed or revoked
/// gateway after [`AUTHORITY_GRACE`].
async fn keep_refusals(store: Store<Replicated>, gateway: GatewayId, operators: Recheck) {
    let mut changed = store.changed();

    let mut keys = refused_keys(&store);
    let mut ended = store.read(|replica| EndedAuthorities::of(replica, gateway));
    install_refusals(&store, &operators, &keys, &ended);

    loop {
        changed.mark_unchanged();
        let new_ended = store.read(|replica| EndedAuthorities::of(replica, gateway));
        let new_keys = refused_keys(&store);
        if new_keys != keys {
            keys = new_keys;
            install_refusals(&store, &operators, &keys, &ended);
        }

        if new_ended != ended {
            sleep(AUTHORITY_GRACE).await;
            ended = new_ended;
            install_refusals(&store, &operators, &keys, &ended);
        }

        sleep(MIN_INTERVAL).await;
        // Fails only while the controller stops.
        let _ = changed.changed().await;
    }
}

fn refused_keys(store: &Store<Replicated>) -> Keys {
    store.read(|replica| Arc::new(MachinesView(replica).refused_keys().copied().collect()))
}

/// Ends the connections with such certificates. The remote API needs no CAs here, because it checks each call against
/// the grants in the state.
fn install_refusals(store: &Store<Replicated>, operators: &Recheck, keys: &Keys, ended: &EndedAuthorities) {
    let of_operators = keys.clone();
    operators.set_revoked(Arc::new(move |der| has_key_among(der, &of_operators)));

    let keys = keys.clone();
    let ended = ended.clone();
    store.refuse_certificates(move |der| has_key_among(der, &keys) || ended.have_issued(der));
}

fn has_key_among(der: &[u8], keys: &Keys) -> bool {
    certificate_fingerprint(der).is_ok_and(|(key, _)| keys.contains(&key))
}

/// Makes [`FILES`] agree with the state, after its changes and after damage.
async fn keep_files(store: &Store<Replicated>, data: &Path) {
    let mut changed = store.changed();
    let mut has_failed = false;
    loop {
        changed.mark_unchanged();
        let result = write_files(store, data).await;
        if !has_failed && let Err(error) = &result {
            tracing::warn!(%error, "the CAs of the gateways cannot be stored; that is tried again");
        }
        has_failed = result.is_err();

        sleep(MIN_INTERVAL).await;
        // A change of the state and a timeout both lead to the next comparison.
        let _ = timeout(REPAIR_INTERVAL, changed.changed()).await;
    }
}

/// Writes those of [`FILES`] that differ from the state. Returns whether one did.
pub(super) async fn write_files(store: &Store<Replicated>, data: &Path) -> io::Result<bool> {
    let wanted = store.read(|replica| site_authorities(replica));
    let files = FILES.map(|name| data.join(name));
    disk::on_own_thread(move || {
        let mut has_written = false;
        for (file, pem) in files.iter().zip(wanted) {
            if std::fs::read(file).unwrap_or_default() != pem.as_bytes() {
                replace_file(file, &pem, 0o644)?;
                has_written = true;
            }
        }
        Ok(has_written)
    })
    .await
}

/// The readable certificates in one of [`FILES`]. Damage must not prevent the start after which the state repairs it.
pub(super) fn read_file(file: &Path) -> String {
    let bytes = std::fs::read(file).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    pem_blocks(&text).filter(|block| Authorities::from_pem(block).is_ok()).flat_map(|block| [block, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn authority() -> String {
        CertificateParams::default().self_signed(&KeyPair::generate().unwrap()).unwrap().pem()
    }

    #[test]
    fn a_damaged_certificate_spoils_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILES[0]);
        let intact = authority();
        let bytes = [intact.clone(), authority()].concat().into_bytes();

        for at in intact.len()..bytes.len() {
            let mut zeroed = bytes.clone();
            zeroed[at] = 0;
            let mut flipped = bytes.clone();
            flipped[at] ^= 1 << (at % 8);
            for damaged in [&bytes[..at], &zeroed, &flipped] {
                std::fs::write(&file, damaged).unwrap();
                let read = read_file(&file);
                assert!(read.starts_with(&intact), "byte {at}");
                assert!(Authorities::from_pem(&read).is_ok(), "byte {at}");
            }
        }
    }
}

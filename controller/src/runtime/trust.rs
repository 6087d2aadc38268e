//! Passes revoked keys and the sites' authorities from the replicated state to the listeners.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dmux_raft_store::Store;
use dmux_tls::internal::Recheck;

use crate::machines::{replace_file, site_authorities};
use crate::registration::chain::certificate_fingerprint;
use crate::replicated::Replicated;

/// The authorities for machines and for controllers, in the data directory. A start needs them before the state.
pub(super) const FILES: [&str; 2] = ["machines.crt", "controllers.crt"];
/// Minimum interval between two readings of the state.
const PAUSE: Duration = Duration::from_millis(250);

/// Runs until the controller stops.
pub(super) async fn follow(store: Store<Replicated>, data: PathBuf, operators: Recheck) {
    let mut changed = store.changed();
    let mut revoked = Arc::new(BTreeSet::new());
    let mut written = FILES.map(|file| std::fs::read_to_string(data.join(file)).unwrap_or_default());
    loop {
        changed.mark_unchanged();
        let keys = store.read(|r| Arc::new(r.revocations().map(|(key, _)| *key).collect()));
        if keys != revoked {
            revoked = Arc::clone(&keys);
            let is_revoked = move |der: &[u8]| certificate_fingerprint(der).is_ok_and(|(key, _)| keys.contains(&key));
            operators.set_revoked(Arc::new(is_revoked.clone()));
            store.refuse_certificates(is_revoked);
        }

        for ((file, written), pem) in FILES.iter().zip(&mut written).zip(store.read(|r| site_authorities(r))) {
            if *written != pem {
                match replace_file(&data.join(file), &pem, 0o644) {
                    Ok(()) => *written = pem,
                    Err(error) => tracing::warn!(%error, file, "the authorities of the sites cannot be stored"),
                }
            }
        }

        tokio::time::sleep(PAUSE).await;
        // Fails only while the controller stops.
        let _ = changed.changed().await;
    }
}

//! Passes trust from the replicated state to the TLS listeners.
//!
//! ```text
//!  state ──▶ revoked and removed keys ──▶ Raft transport, remote API     in memory, whatever the files say
//!        ──▶ CAs that have ended ───────▶ Raft transport                 likewise
//!        ──▶ CAs of the gateways ───────▶ files in the data directory ──▶ renewal.rs, and the next start
//! ```

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dmux_raft_store::Store;
use dmux_tls::internal::Recheck;
use tokio::time::sleep;

use crate::config::ControllerConfig;
use crate::internal::machines::MachinesView;
use crate::machines::{EndedAuthorities, replace_file, site_authorities};
use crate::model::Fingerprint;
use crate::registration::chain::certificate_fingerprint;
use crate::replicated::Replicated;

/// The authorities for machines and for controllers, in the data directory. A start needs them before the state.
pub(super) const FILES: [&str; 2] = ["machines.crt", "controllers.crt"];
/// Minimum interval between two readings of the state.
const PAUSE: Duration = Duration::from_millis(250);
/// Time for which a CA outlasts its gateway. A controller that has just joined has a certificate of that CA, and must
/// learn from the leader that it needs another one.
const AUTHORITY_GRACE: Duration = Duration::from_secs(1);

type Keys = Arc<BTreeSet<Fingerprint>>;

/// Runs until the controller stops.
pub(super) async fn follow(store: Store<Replicated>, config: Arc<ControllerConfig>, operators: Recheck) {
    let gateway = config.gateway_id();
    let mut changed = store.changed();
    let mut written = FILES.map(|file| std::fs::read_to_string(config.data.join(file)).unwrap_or_default());

    let mut keys = refused_keys(&store);
    let mut ended = store.read(|r| EndedAuthorities::of(r, gateway));
    refuse(&store, &operators, &keys, &ended);

    loop {
        changed.mark_unchanged();
        let new_ended = store.read(|r| EndedAuthorities::of(r, gateway));
        let new_keys = refused_keys(&store);
        if new_keys != keys {
            keys = new_keys;
            refuse(&store, &operators, &keys, &ended);
        }

        write_authorities(&store, &config.data, &mut written);

        if new_ended != ended {
            sleep(AUTHORITY_GRACE).await;
            ended = new_ended;
            refuse(&store, &operators, &keys, &ended);
        }

        sleep(PAUSE).await;
        // Fails only while the controller stops.
        let _ = changed.changed().await;
    }
}

fn refused_keys(store: &Store<Replicated>) -> Keys {
    store.read(|r| Arc::new(MachinesView(r).refused_keys().copied().collect()))
}

/// Ends the connections with such certificates. The remote API needs no CAs here, because it checks each call against
/// the grants in the state.
fn refuse(store: &Store<Replicated>, operators: &Recheck, keys: &Keys, ended: &EndedAuthorities) {
    let of_operators = keys.clone();
    operators.set_revoked(Arc::new(move |der| has_key_among(der, &of_operators)));

    let keys = keys.clone();
    let ended = ended.clone();
    store.refuse_certificates(move |der| has_key_among(der, &keys) || ended.have_issued(der));
}

fn has_key_among(der: &[u8], keys: &Keys) -> bool {
    certificate_fingerprint(der).is_ok_and(|(key, _)| keys.contains(&key))
}

/// Updates [`FILES`]. `written` has their texts.
fn write_authorities(store: &Store<Replicated>, data: &Path, written: &mut [String; 2]) {
    for (n, pem) in store.read(|r| site_authorities(r)).into_iter().enumerate() {
        if written[n] == pem {
            continue;
        }
        match replace_file(&data.join(FILES[n]), &pem, 0o644) {
            Ok(()) => written[n] = pem,
            Err(error) => tracing::warn!(%error, file = FILES[n], "the authorities of the sites cannot be stored"),
        }
    }
}

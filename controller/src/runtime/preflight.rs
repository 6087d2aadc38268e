//! The checks of `dmux controller --check` beyond the configuration itself: [`check`] reads the files that it names,
//! and [`preflight_check`] calls the other nodes and the switch. Neither changes anything.

use std::path::Path;
use std::time::Duration;

use dmux_p4rt::client::{Session, Target};
use dmux_raft_store::{Start, who_listens};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::ControllerError;
use super::credentials::{LoadedFiles, operator_api_identity, read_pem, switch_target};
use super::store::store_config;
use crate::actor::clock::WallClock;
use crate::config::ControllerConfig;
use crate::disk;
use crate::switch::links;

/// Timeout for a peer or switch.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads all files that a configuration names, as the controller does at its start. Returns warnings that do not
/// prevent a start.
pub fn check(config: &ControllerConfig) -> Result<Vec<String>, ControllerError> {
    let wall = WallClock::system();
    // `ControllerConfig` has no keys for peering or IPv6, so this assumes no `[peering.tls]`, and IPv6 clients.
    let peering_tls = None;
    let has_ipv6 = true;
    let LoadedFiles { mut warnings, expiries, pipeline, .. } = LoadedFiles::of(config, peering_tls, has_ipv6, &wall)?;
    // A certificate that has expired has its warning already.
    if warnings.is_empty() {
        warnings.extend(expiries.iter().filter_map(|expiry| expiry.warning(wall.now())));
    }
    if let Some(remote) = &config.api.remote {
        let (_, expired_authorities) = operator_api_identity(remote, &wall)?;
        warnings.extend(expired_authorities.iter().map(ToString::to_string));
    }

    warnings.extend(pipeline.missing_features());
    warnings.extend(shared_authorities(config)?);
    warnings.extend(disk::low_space(&config.data, disk::free_bytes(&config.data)).map(|problem| problem.to_string()));
    Ok(warnings)
}

/// A warning for each CA of controllers or operators that also certifies protocol routers, because a certificate for
/// one purpose would be accepted for the other.
fn shared_authorities(config: &ControllerConfig) -> Result<Vec<String>, ControllerError> {
    let of_routers = read_certificates("authority", &config.authority)?;
    let cluster = config.cluster.tls.iter().map(|tls| ("cluster.tls.ca", &tls.ca, "controllers"));
    let remote = config.api.remote.iter().map(|remote| ("api.remote.ca", &remote.ca, "operators"));

    let mut warnings = Vec::new();
    for (key, path, holders) in cluster.chain(remote) {
        if read_certificates(key, path)?.iter().any(|authority| of_routers.contains(authority)) {
            let path = path.display();
            warnings
                .push(format!("{key}: {path} is `authority`, too; make another one for {holders} (`dmux ca init`)"));
        }
    }
    Ok(warnings)
}

fn read_certificates(key: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, ControllerError> {
    // `check` has refused files with other contents already, so errors are skipped here.
    Ok(CertificateDer::pem_slice_iter(read_pem(key, path)?.text.as_bytes()).flatten().collect())
}

/// Checks the configured remote parties: whether the other initial members answer at their addresses, and whether the
/// switch has the ports.
pub async fn preflight_check(config: &ControllerConfig) -> Result<Vec<String>, ControllerError> {
    let tls = store_config(config, Start::Existing)?.tls;
    let mut warnings = Vec::new();
    for (node, address) in &config.cluster.members {
        match who_listens(address, tls.as_ref(), PROBE_TIMEOUT).await {
            Ok(id) if id.to_string() == *node => {}
            Ok(id) => warnings.push(format!("{address} should be node {node}, but node {id} answers there")),
            // This is the node that is going to be started.
            Err(_) if *node == config.node.to_string() => {}
            Err(why) => warnings.push(format!("node {node} does not answer at {address}: {why}")),
        }
    }

    let switch = Target { connect_timeout: PROBE_TIMEOUT, ..switch_target(config)? };
    // Without an election id the session is read-only and does not disturb the primary.
    match Session::connect(switch, None).await {
        Ok((session, _events)) => {
            if let Ok(Some(ports)) = session.read_port_states().await {
                warnings.extend(links::missing_ports(&config.site, &ports));
            }
        }
        Err(why) => warnings.push(format!("the switch does not answer at {}: {why}", config.switch.p4runtime)),
    }
    Ok(warnings)
}

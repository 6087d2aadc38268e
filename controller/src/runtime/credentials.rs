//! Reads and validates the files that a configuration names: the switch's program, CAs and certificates.
//!
//! The start and `dmux controller --check` read all of them through [`LoadedFiles::of`]. A reload and the renewal of
//! certificates read single ones again.
//!
//! The configuration names these certificates:
//!
//! | setting | use |
//! | --- | --- |
//! | `authority` | the CAs of those who register here: protocol routers, servers of groups, and hosts on LANs |
//! | `cluster.tls` | connections between the controllers of this cluster |
//! | `switch.tls` | the P4Runtime connection to the switch |
//! | `api.remote` | operators on other machines |
//! | `peering.tls` | connections to other operators' clusters |
//!
//! A gateway may also have CAs of its own. `trust.rs` copies those of all gateways into the data directory, and they
//! are appended to `authority` and to `cluster.tls.ca`.

use std::path::Path;

use dmux_p4rt::client::Target;
use dmux_raft_store::TlsConfig;
use dmux_tls::TlsIdentity;
use dmux_wire::text;

use super::ControllerError;
use super::own_certificates::OwnCertificates;
use super::trust::{self, CONTROLLERS_FILE, MACHINES_FILE};
use crate::actor::clock::WallClock;
use crate::certificates::{self, CertificateError, Expiry, Pem};
use crate::config::{ConfigFile, ControllerConfig, PeeringTls, RemoteApiConfig};
use crate::registration::Authorities;
use crate::switch::Pipeline;

/// The loaded files.
pub(super) struct LoadedFiles {
    /// The switch's P4 program.
    pub(super) pipeline: Pipeline,
    /// The CAs of routers, members and endpoints.
    pub(super) authorities: Authorities,
    /// Faults that do not prevent a start, such as an expired certificate: existing registrations continue, and not
    /// every peer checks certificates.
    pub(super) warnings: Vec<String>,
    /// Whether each of this controller's own certificates is good.
    pub(super) own: OwnCertificates,
    /// Expiry of all configured certificates.
    pub(super) expiries: Vec<Expiry>,
}

impl LoadedFiles {
    /// Reads all files. `peering` is the table `[peering.tls]`, and `has_ipv6` says whether the site serves IPv6
    /// clients.
    pub(super) fn of(
        config: &ControllerConfig,
        peering: Option<&PeeringTls>,
        has_ipv6: bool,
        wall: &WallClock,
    ) -> Result<Self, ControllerError> {
        let pipeline = load_pipeline(config, has_ipv6)?;
        let (authorities, mut warnings) = authorities(config, wall)?;
        let (own, own_warnings) = OwnCertificates::of(config, wall)?;
        warnings.extend(own_warnings);
        warnings.extend(pipeline.unusable_ports(&config.site));
        warnings.extend(pipeline.repeated_meters(&config.site));
        Ok(Self { pipeline, authorities, warnings, own, expiries: Self::read_expiries(config, peering)? })
    }

    /// The expiry of all certificates that the file names.
    pub(super) fn read_expiries(
        config: &ControllerConfig,
        peering: Option<&PeeringTls>,
    ) -> Result<Vec<Expiry>, ControllerError> {
        let mut expiries = Vec::new();
        for (key, path_in) in CERTIFICATE_SETTINGS {
            if let Some(path) = path_in(config, peering) {
                expiries.push(Expiry::of(&read_pem(key, path)?)?);
            }
        }
        Ok(expiries)
    }
}

/// The configured program, or else the built-in one. Flow addresses are the source addresses of the gateway's
/// connections to the servers of anycast groups. The program needs register space for the connections of each.
fn load_pipeline(config: &ControllerConfig, has_ipv6: bool) -> Result<Pipeline, ControllerError> {
    let flow_addresses = config.gateway.flow_addresses.map_or(0, |prefix| 1 << (32 - prefix.length()));
    let path = &config.switch.pipeline;
    let pipeline = if path.as_os_str().is_empty() {
        Pipeline::built_in_with(flow_addresses, has_ipv6)?
    } else {
        Pipeline::read(path)?
    };

    if flow_addresses > pipeline.flow_addresses() {
        return Err(ControllerError::FlowAddresses { wanted: flow_addresses, has: pipeline.flow_addresses() });
    }
    Ok(pipeline)
}

/// The file that a setting names, if it is set.
type PathOfSetting = for<'a> fn(&'a ControllerConfig, Option<&'a PeeringTls>) -> Option<&'a Path>;

/// All settings that name a file with certificates. [`read_pem`] reads no other certificate, so each one's expiry is
/// watched.
const CERTIFICATE_SETTINGS: [(&str, PathOfSetting); 9] = [
    ("cluster.tls.cert", |config, _| Some(&config.cluster.tls.as_ref()?.cert)),
    ("cluster.tls.ca", |config, _| Some(&config.cluster.tls.as_ref()?.ca)),
    ("api.remote.cert", |config, _| Some(&config.api.remote.as_ref()?.cert)),
    ("api.remote.ca", |config, _| Some(&config.api.remote.as_ref()?.ca)),
    ("switch.tls.cert", |config, _| Some(&config.switch.tls.as_ref()?.cert)),
    ("switch.tls.ca", |config, _| Some(&config.switch.tls.as_ref()?.ca)),
    ("peering.tls.cert", |_, peering| Some(&peering?.cert)),
    ("peering.tls.ca", |_, peering| Some(&peering?.ca)),
    ("authority", |config, _| Some(&config.authority)),
];

/// The table `[peering.tls]`. Without it, peering uses the certificates of the cluster.
pub(super) fn peering_tls(file: &ConfigFile) -> Option<&PeeringTls> {
    file.peering.as_ref()?.tls.as_ref()
}

/// The authorities of routers and endpoints, and a warning for each one outside its validity period.
pub(super) fn authorities(
    config: &ControllerConfig,
    wall: &WallClock,
) -> Result<(Authorities, Vec<String>), ControllerError> {
    let authority = read_pem("authority", &config.authority)?;
    let expired = certificates::wrong_dates(&authority, wall.now())?;
    let warnings = expired.iter().map(|why| format!("{why}: no router and no endpoint of this CA is accepted"));
    Ok((Authorities::from_pem(&with_gateway_authorities(authority.text, config, MACHINES_FILE))?, warnings.collect()))
}

/// Appends the CAs of the cluster's gateways, which `trust` keeps in this file of the data directory.
fn with_gateway_authorities(pem: String, config: &ControllerConfig, file: &str) -> String {
    pem + "\n" + &trust::read_file(&config.data.join(file))
}

/// The certificate that this controller presents to its peers, and their authority.
pub(super) fn cluster_tls(config: &ControllerConfig) -> Result<Option<TlsConfig>, ControllerError> {
    let Some(tls) = &config.cluster.tls else { return Ok(None) };
    let certificate = read_pem("cluster.tls.cert", &tls.cert)?;
    let key = read_pem("cluster.tls.key", &tls.key)?;
    let authority = read_pem("cluster.tls.ca", &tls.ca)?;
    Ok(Some(TlsConfig {
        cert_pem: certificate.text.into_bytes(),
        key_pem: key.text.into_bytes(),
        ca_pem: with_gateway_authorities(authority.text, config, CONTROLLERS_FILE).into_bytes(),
        server_name: tls.name.clone(),
    }))
}

/// The switch, and the TLS identity for it.
pub(super) fn switch_target(config: &ControllerConfig) -> Result<Target, ControllerError> {
    let address = &config.switch.p4runtime;
    let device_id = config.switch.device_id;
    let Some(tls) = &config.switch.tls else { return Ok(Target::new(format!("http://{address}"), device_id)) };

    let certificate = read_pem("switch.tls.cert", &tls.cert)?;
    let key = read_pem("switch.tls.key", &tls.key)?;
    let authority = read_pem("switch.tls.ca", &tls.ca)?;
    let identity = (certificate.text.as_bytes(), key.text.as_bytes());
    let target = Target::new(format!("https://{address}"), device_id);
    Ok(target.with_tls(authority.text.as_bytes(), &tls.name, Some(identity)))
}

/// The TLS identity of the remote operator API, and the operators' authorities that are outside their validity period.
pub(super) fn operator_api_identity(
    config: &RemoteApiConfig,
    wall: &WallClock,
) -> Result<(TlsIdentity, Vec<CertificateError>), ControllerError> {
    let certificate = read_pem("api.remote.cert", &config.cert)?;
    let key = read_pem("api.remote.key", &config.key)?;
    let authority = read_pem("api.remote.ca", &config.ca)?;
    let expired = certificates::wrong_dates(&authority, wall.now())?;
    let identity = TlsIdentity {
        cert_pem: certificate.text.into_bytes(),
        key_pem: key.text.into_bytes(),
        client_ca_pem: Some(authority.text.into_bytes()),
    };
    Ok((identity, expired))
}

/// Maximum size of a file with certificates or a key, in bytes: far more than all public CAs together have.
const MAX_PEM_FILE: u64 = 16 << 20;

/// Reads the certificates or the private key at `path`, which the configuration has under `key`.
pub(super) fn read_pem(key: &'static str, path: &Path) -> Result<Pem, ControllerError> {
    let is_watched = CERTIFICATE_SETTINGS.iter().any(|(setting, _)| *setting == key);
    let is_private_key = key.rsplit('.').next() == Some("key");
    debug_assert!(is_watched || is_private_key, "{key} is missing in CERTIFICATE_SETTINGS");

    let text = std::fs::File::open(path).and_then(|file| text::read(file, MAX_PEM_FILE));
    let text = text.map_err(|source| ControllerError::File { key, path: path.to_owned(), source })?;
    Ok(Pem { name: format!("{key}: {}", path.display()), text })
}

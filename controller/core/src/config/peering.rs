//! `[peering]`: the listener at which the controllers of peers, other operators' clusters, connect to this one.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::ControllerConfig;
use crate::model::peering::check_name;

/// `[peering]`
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PeeringConfig {
    /// The name of this cluster for its peers.
    pub name: String,
    /// Address for the controllers of peers.
    pub listen: SocketAddr,
    /// `HOST:PORT` at which peers reach `listen`, if that differs.
    #[serde(default)]
    pub advertise: Option<String>,
    /// The certificate for peers; by default that of `[cluster.tls]`.
    #[serde(default)]
    pub tls: Option<PeeringTls>,
}

/// `[peering.tls]`: PEM files.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PeeringTls {
    /// This controller's certificate chain.
    pub cert: PathBuf,
    /// The private key of that certificate.
    pub key: PathBuf,
    /// The CAs of this cluster's controllers.
    pub ca: PathBuf,
}

impl PeeringTls {
    /// The files of `[cluster.tls]`.
    pub(super) fn of_cluster(config: &ControllerConfig) -> Option<Self> {
        config.cluster.tls.clone().map(|tls| Self { cert: tls.cert, key: tls.key, ca: tls.ca })
    }
}

impl PeeringConfig {
    /// `HOST:PORT` for peers.
    pub fn address(&self) -> String {
        self.advertise.clone().unwrap_or_else(|| self.listen.to_string())
    }

    /// Makes relative paths relative to the configuration file's directory.
    pub(super) fn resolve_paths(&mut self, base: &Path) {
        for file in self.tls.iter_mut().flat_map(|tls| [&mut tls.cert, &mut tls.key, &mut tls.ca]) {
            *file = base.join(&*file);
        }
    }

    /// Checks the values, also against the rest of the file. The error names the key and its correction.
    pub(super) fn check(&self, config: &ControllerConfig) -> Result<(), String> {
        check_name(&self.name).map_err(|why| format!("name: {why}"))?;
        if self.tls.is_none() && config.cluster.tls.is_none() {
            return Err("tls: give cert, key and ca, as `dmux ca controller` writes them, or add [cluster.tls]".into());
        }
        if let Some((other, _)) = config.listeners().find(|(_, other)| super::check::is_taken(self.listen, *other)) {
            return Err(format!("listen: {} is taken by {other}; give each a port of its own", self.listen));
        }

        match &self.advertise {
            Some(address) if !is_host_and_port(address) => Err(format!("advertise: {address:?} is not HOST:PORT")),
            None if self.listen.ip().is_unspecified() || self.listen.port() == 0 => {
                Err(format!("advertise: peers cannot connect to {}; give the HOST:PORT that they can", self.listen))
            }
            _ => Ok(()),
        }
    }
}

fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_host = !host.is_empty() && host.chars().all(|c| c.is_ascii_graphic());
    is_host && port.parse::<u16>().is_ok_and(|port| port != 0)
}

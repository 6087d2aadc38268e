//! Validates this controller's own certificates as those who see them will: other controllers, the switch, and remote
//! operators.
//!
//! The start checks all three, and `renewal` checks each again when its files change. This file only reads the files.
//! `OwnCertificate` decides about a faulty certificate. One that TLS cannot use, as with a wrong key, is refused. One
//! that is not valid yet is used with a warning, because this machine's clock may be behind. With any other fault, it
//! is refused if the current one is good, and otherwise used with a warning.

use super::ControllerError;
use super::credentials::read_pem;
use crate::actor::clock::WallClock;
use crate::certificates::{CertificateUse, OwnCertificate, check_member, check_pair};
use crate::config::ControllerConfig;

/// One certificate for each kind of peer. Each is validated when its files are read.
pub(super) struct OwnCertificates {
    cluster: OwnCertificate,
    switch: OwnCertificate,
    operators: OwnCertificate,
}

impl OwnCertificates {
    /// The certificates at the start, and warnings about them.
    pub(super) fn of(config: &ControllerConfig, wall: &WallClock) -> Result<(Self, Vec<String>), ControllerError> {
        let mut own = Self {
            cluster: OwnCertificate::new(CertificateUse::Cluster),
            switch: OwnCertificate::new(CertificateUse::SwitchClient),
            operators: OwnCertificate::new(CertificateUse::Operators),
        };
        let warnings = [
            own.accept_new_for_cluster(config, wall)?,
            own.accept_new_for_switch(config, wall)?,
            own.accept_new_for_operators(config, wall)?,
        ];
        Ok((own, warnings.into_iter().flatten().collect()))
    }

    /// Checks the files of the certificate for other controllers. Returns a warning if it is faulty, but has to be
    /// used.
    ///
    /// # Errors
    /// The files are invalid, or the current certificate is better.
    pub(super) fn accept_new_for_cluster(
        &mut self,
        config: &ControllerConfig,
        wall: &WallClock,
    ) -> Result<Option<String>, ControllerError> {
        let Some(tls) = &config.cluster.tls else { return Ok(None) };
        let certificate = read_pem("cluster.tls.cert", &tls.cert)?;
        let key = read_pem("cluster.tls.key", &tls.key)?;
        let authority = read_pem("cluster.tls.ca", &tls.ca)?;
        Ok(self.cluster.replace(check_member(&certificate, &key, &authority, &tls.name, wall.now()))?)
    }

    /// The same for the certificate that the switch sees.
    pub(super) fn accept_new_for_switch(
        &mut self,
        config: &ControllerConfig,
        wall: &WallClock,
    ) -> Result<Option<String>, ControllerError> {
        let Some(tls) = &config.switch.tls else { return Ok(None) };
        let certificate = read_pem("switch.tls.cert", &tls.cert)?;
        let key = read_pem("switch.tls.key", &tls.key)?;
        Ok(self.switch.replace(check_pair(&certificate, &key, wall.now()))?)
    }

    /// The same for the certificate that remote operators see.
    pub(super) fn accept_new_for_operators(
        &mut self,
        config: &ControllerConfig,
        wall: &WallClock,
    ) -> Result<Option<String>, ControllerError> {
        let Some(remote) = &config.api.remote else { return Ok(None) };
        let certificate = read_pem("api.remote.cert", &remote.cert)?;
        let key = read_pem("api.remote.key", &remote.key)?;
        Ok(self.operators.replace(check_pair(&certificate, &key, wall.now()))?)
    }
}

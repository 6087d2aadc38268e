//! TLS of the switch's P4Runtime server.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use dmux_controller::certificates::{self, CertificateError, CertificateUse, OwnCertificate, Pem};
use dmux_tls::{Acceptor, FileWatch, Refusals, TlsIdentity};

use crate::credentials::warn_of_expiry;
use dmux_cli::input::{read_text, unix_now};

/// TLS options of the P4Runtime server.
#[derive(Debug, Args)]
pub struct TlsArgs {
    /// Serve P4Runtime with TLS: the switch's certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key of --tls-cert (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Require client certificates (mutual TLS) of this CA (PEM). Without it any client that reaches the address
    /// controls the switch.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_ca: Option<PathBuf>,
}

impl TlsArgs {
    /// `None` without TLS. A certificate that controllers may refuse is only a warning, because the switch forwards
    /// packets without a controller, too.
    pub fn acceptor(&self) -> anyhow::Result<Option<Acceptor>> {
        let Some((shown, checked)) = self.read()? else { return Ok(None) };
        warn(OwnCertificate::new(CertificateUse::Switch).replace(checked)?);
        let acceptor = Acceptor::new("the P4Runtime server", &shown, Refusals::default());
        acceptor.map(Some).context("--tls-cert, --tls-key and --tls-ca")
    }

    /// The state of the files before [`acceptor`](Self::acceptor) reads them.
    pub fn watch(&self) -> FileWatch {
        FileWatch::new([&self.tls_cert, &self.tls_key, &self.tls_ca].into_iter().flatten().cloned().collect())
    }

    /// Uses new certificates when their files change, and warns of those that expire soon.
    pub(crate) async fn follow(&self, acceptor: Acceptor, files: FileWatch) {
        let shown = [&self.tls_cert, &self.tls_ca].into_iter().flatten().cloned().collect();
        let mut own = OwnCertificate::new(CertificateUse::Switch);
        if let Ok(Some((_, checked))) = self.read() {
            // `acceptor` has logged the warning already.
            let _ = own.replace(checked);
        }
        let mut renew = || -> anyhow::Result<()> {
            let Some((shown, checked)) = self.read()? else { return Ok(()) };
            warn(own.replace(checked)?);
            Ok(acceptor.renew(&shown)?)
        };
        tokio::join!(files.follow(|| std::future::ready(renew())), warn_of_expiry(shown));
    }

    /// Reads the files, and checks the certificate as a controller does.
    fn read(&self) -> anyhow::Result<Option<(TlsIdentity, Result<(), CertificateError>)>> {
        let read = |flag: &str, path: &Path| {
            let name = format!("{flag}: {}", path.display());
            let text = read_text(path).with_context(|| format!("{name} cannot be read"))?;
            anyhow::Ok(Pem { name, text })
        };
        let (Some(cert), Some(key)) = (&self.tls_cert, &self.tls_key) else { return Ok(None) };
        let (cert, key) = (read("--tls-cert", cert)?, read("--tls-key", key)?);
        let checked = certificates::check_pair(&cert, &key, unix_now());
        let authority = self.tls_ca.as_deref().map(|path| read("--tls-ca", path)).transpose()?;
        if let Some(authority) = &authority {
            certificates::wrong_dates(authority, unix_now())?.iter().for_each(|why| tracing::warn!("{why}"));
        }
        let shown = TlsIdentity {
            cert_pem: cert.text.into_bytes(),
            key_pem: key.text.into_bytes(),
            client_ca_pem: authority.map(|pem| pem.text.into_bytes()),
        };
        Ok(Some((shown, checked)))
    }
}

fn warn(warning: Option<String>) {
    if let Some(warning) = warning {
        tracing::warn!("{warning}");
    }
}

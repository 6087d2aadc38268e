//! Certificates and keys of routers, endpoints and servers. Files are read again when they change, and a warning is
//! logged before a certificate expires.

use std::future::ready;
use std::path::{Path, PathBuf};

use dmux_cli::input::{read_text, unix_now};
use dmux_controller::certificates::{CertificateError, Expiry, Holder, OwnCertificate, Pem, check_holder, warn_daily};
use dmux_host_base::credentials::Credentials;
use dmux_tls::FileWatch;
use tokio::sync::watch;

/// Files with a certificate chain and its private key.
#[derive(Debug, Clone)]
pub struct Files {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub holder: Holder,
}

impl Files {
    /// Reads the files. Faults for which a gateway may refuse them are logged as warnings only, because not every
    /// gateway requires a certificate, and this machine's clock may be wrong.
    pub fn load(&self) -> anyhow::Result<Credentials> {
        self.renew(&mut OwnCertificate::new(self.holder.into()))
    }

    fn renew(&self, own: &mut OwnCertificate) -> anyhow::Result<Credentials> {
        let credentials = Credentials::load_files(&self.certificate, &self.key)?;
        if let Some(warning) = own.replace(self.check(&credentials))? {
            tracing::warn!("{warning}");
        }
        Ok(credentials)
    }

    fn check(&self, credentials: &Credentials) -> Result<(), CertificateError> {
        let [file, key] = [&self.certificate, &self.key].map(|path| path.display().to_string());
        let public = credentials.key.verifying_key();
        check_holder(&file, &credentials.chain, &key, public.as_bytes(), self.holder, unix_now())
    }

    /// Watches the files and sends their contents after each change; `credentials` are the current ones. Logs a warning
    /// before the certificate expires. Runs until the process ends.
    pub fn follow(self, credentials: Credentials) -> watch::Receiver<Credentials> {
        let files = FileWatch::new(vec![self.certificate.clone(), self.key.clone()]);
        // The files may have changed since `load`.
        let credentials = Credentials::load_files(&self.certificate, &self.key).unwrap_or(credentials);
        let mut own = OwnCertificate::new(self.holder.into());
        // `load` has logged the warning already.
        let _ = own.replace(self.check(&credentials));
        let (renewed, credentials) = watch::channel(credentials);
        tokio::spawn(warn_of_expiry(vec![self.certificate.clone()]));
        tokio::spawn(async move {
            let mut renew = || self.renew(&mut own).map(|credentials| drop(renewed.send_replace(credentials)));
            files.follow(|| ready(renew())).await;
        });
        credentials
    }
}

/// Logs a warning every day for each file whose certificate expires soon.
pub(crate) async fn warn_of_expiry(files: Vec<PathBuf>) {
    warn_daily(|| files.iter().filter_map(|file| expiry(file)).collect(), unix_now).await;
}

/// Expiry of the first certificate in a file, if there is one.
fn expiry(file: &Path) -> Option<Expiry> {
    // Errors are logged where the certificate is used.
    Expiry::of(&Pem { name: file.display().to_string(), text: read_text(file).ok()? }).ok()
}

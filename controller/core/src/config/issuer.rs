//! `[issuer]`: the listener at which machines join, and get their certificates.
//!
//! An invited machine connects there to become a part of this site's network. The controller then acts as a CA: it
//! issues the machine's certificates from the site's own authorities, and renews them.

use std::path::PathBuf;

use serde::Deserialize;

/// The lifetimes of certificates, in seconds. The shortest leaves time for a renewal to arrive.
const LIFETIMES_S: std::ops::RangeInclusive<u32> = 60..=3650 * 86_400;

/// Maximum length of a DNS name as text.
const MAX_DNS_NAME: usize = 253;

/// `[issuer]`
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IssuerConfig {
    /// The IPv4 address or DNS name at which other machines reach this one.
    pub host: String,
    /// The directory with the site's CAs.
    pub authorities: PathBuf,
    /// The lifetime of the certificates that machines get.
    pub certificate_lifetime_s: u32,
}

impl IssuerConfig {
    /// Checks the values. The error names the key and its correction.
    pub(super) fn check(&self) -> Result<(), String> {
        let is_name = self.host.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
        if !is_name || !(1..=MAX_DNS_NAME).contains(&self.host.len()) {
            return Err(format!("host: {:?} is no IPv4 address or DNS name", self.host));
        }
        if !LIFETIMES_S.contains(&self.certificate_lifetime_s) {
            return Err("certificate_lifetime_s: give a time from one minute to ten years".into());
        }
        Ok(())
    }
}

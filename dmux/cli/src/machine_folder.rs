//! The folder of a machine that has joined: its key, its certificates, and the last answer of a site.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context;
use dmux_controller::machines::{Answer, Caller, Join, Refused, Request, create_key, replace_file};
use dmux_controller::peering::Token;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::input::unix_now;

pub const KEY: &str = "machine.key";
const CERTIFICATE: &str = "machine.crt";
const NETWORK: &str = "network.json";
/// The only files that a site's answer may write.
const FROM_SITES: [&str; 4] = [CERTIFICATE, "controller.crt", "ca.crt", "operators.crt"];
/// The names by which the commands with `--credentials` find the machine's key and certificate.
const ALIASES: [&str; 4] = ["router", "member", "endpoint", "operator"];

#[derive(Debug, Clone)]
pub struct MachineFolder(pub PathBuf);

impl MachineFolder {
    /// Creates the key if it is missing.
    pub fn caller(&self) -> anyhow::Result<Caller> {
        let key = self.0.join(KEY);
        create_key(&key).and_then(|pem| Caller::new(&pem)).with_context(|| format!("{}: cannot be used", key.display()))
    }

    /// The last answer; `None` before the machine has joined.
    pub fn answer(&self) -> anyhow::Result<Option<Answer>> {
        let file = self.0.join(NETWORK);
        match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => {
                let bytes = read.with_context(|| format!("{}: cannot be read", file.display()))?;
                serde_json::from_slice(&bytes)
                    .with_context(|| format!("{}: is damaged; delete it, and join with a new token", file.display()))
            }
        }
    }

    pub fn changed_at(&self) -> Option<SystemTime> {
        fs::metadata(self.0.join(NETWORK)).and_then(|file| file.modified()).ok()
    }

    pub fn store_files(&self, files: &[(String, String)]) -> anyhow::Result<()> {
        for (name, pem) in files.iter().filter(|(name, _)| FROM_SITES.contains(&name.as_str())) {
            replace_file(&self.0.join(name), pem, 0o644)?;
        }
        for (alias, target) in
            ALIASES.iter().flat_map(|alias| [(format!("{alias}.key"), KEY), (format!("{alias}.crt"), CERTIFICATE)])
        {
            if !self.0.join(&alias).is_symlink() {
                std::os::unix::fs::symlink(target, self.0.join(alias))?;
            }
        }
        Ok(())
    }

    /// The certificates come first, so that an interruption only causes another renewal.
    pub fn store(&self, answer: &Answer) -> anyhow::Result<()> {
        let lock = File::open(&self.0)?;
        lock.lock()?;
        self.store_files(&answer.files)?;
        if self.answer()?.is_none_or(|old| old.network != answer.network || old.issue != answer.issue) {
            replace_file(
                &self.0.join(NETWORK),
                &serde_json::to_string(&Answer { files: Vec::new(), ..answer.clone() })?,
                0o600,
            )?;
        }
        Ok(())
    }

    /// Presents a token to its sites, one after the other. `host` is the address of a new site.
    pub async fn join(&self, token: &Token, name: &str, host: Option<String>) -> anyhow::Result<Answer> {
        let caller = self.caller()?;
        let mut refusal = None;
        // A cloud may not pass packets from a site to its own public address.
        let own = self.0.join("controller.crt").exists().then_some("127.0.0.1");
        for site in own.into_iter().chain(token.addresses.iter().map(String::as_str)) {
            let join = Join { secret: token.secret, name: name.to_owned(), unix_s: unix_now().as_secs() };
            match caller
                .ask(site, &token.authorities, &Request { join: Some(join), host: host.clone(), ..Request::default() })
                .await
            {
                Ok(answer) => return self.store(&answer).map(|()| answer),
                Err(why @ Refused::Final(_)) => return Err(why.into()),
                Err(why) => refusal = refusal.max(Some(why)),
            }
        }
        Err(refusal.context("the token has no address")?.into())
    }

    /// A request for certificates if those in the folder are due.
    pub fn request(&self) -> Request {
        let held = self.answer().ok().flatten().filter(|_| self.0.join(CERTIFICATE).exists());
        Request { held: held.map(|answer| answer.issue), ..Request::default() }
    }
}

pub fn authorities(known: &Answer) -> BTreeSet<dmux_controller::model::Fingerprint> {
    known.network.sites.iter().map(|site| site.issuer).collect()
}

/// The first answer with a quorum, or else the newest that is not behind the `known` one. `first` is that of a preferred
/// site; all others are asked at once.
pub async fn best_answer(
    caller: &Caller,
    known: &Answer,
    request: &Request,
    first: Option<Result<Answer, Refused>>,
) -> Result<Answer, Refused> {
    let authorities = authorities(known);
    let others = known.network.sites.iter().filter(|site| site.machine != known.network.own);
    let others: FuturesUnordered<_> = others.map(|site| caller.ask(&site.host, &authorities, request)).collect();
    let mut outcomes = futures_util::stream::iter(first).chain(others);

    let (mut best, mut refusal) = (None::<Answer>, None);
    while let Some(outcome) = outcomes.next().await {
        match outcome {
            Ok(answer) if answer.has_quorum => return Ok(answer),
            Ok(answer) if answer.applied >= best.as_ref().unwrap_or(known).applied => best = Some(answer),
            outcome => refusal = refusal.max(outcome.err()),
        }
    }
    best.ok_or_else(|| refusal.unwrap_or(Refused::Unavailable("no site has a quorum".to_owned())))
}

/// Renews the certificate of an operator that has joined, if that is due. Returns the sites' addresses then.
pub async fn renew_operator(credentials: &Path) -> anyhow::Result<Option<String>> {
    let folder = MachineFolder(credentials.to_owned());
    let Some(known) = folder.answer()?.filter(|known| unix_now().as_secs() >= known.issue.renew_at) else {
        return Ok(None);
    };
    let answer = best_answer(&folder.caller()?, &known, &Request::default(), None).await?;
    folder.store(&answer)?;
    Ok(Some(hosts(&answer)))
}

/// The addresses of all sites, separated by commas.
pub fn hosts(answer: &Answer) -> String {
    answer.network.sites.iter().map(|site| site.host.as_str()).collect::<Vec<_>>().join(",")
}

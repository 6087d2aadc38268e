//! Changes by the operator. Each runs a command of `dmux`, so that it has the checks, the messages and the entry in
//! the audit log of the command line. Only the command of a successful dry run can be applied.

use std::collections::{BTreeMap, VecDeque};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use dmux_controller::certificates::{Operator, Role};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::process::Command;

use super::guard::secret;
use crate::api_client::ApiArgs;

/// Maximum number of dry runs that can still be applied.
const MAX_PENDING: usize = 32;
/// Time in which a dry run can be applied. The cluster may have changed after that.
const VALIDITY: Duration = Duration::from_secs(300);
/// Timeout of a command, which makes a few calls.
const TIMEOUT: Duration = Duration::from_secs(30);
/// This program, even after an upgrade has replaced its file.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// A command that the pages may run.
struct Permitted {
    command: &'static str,
    /// Its gRPC call, which determines the required role.
    call: &'static str,
    options: &'static [&'static str],
}

const PERMITTED: [Permitted; 18] = [
    Permitted { command: "router drain", call: "Drain", options: &["protocol"] },
    Permitted { command: "router undrain", call: "Drain", options: &["protocol"] },
    Permitted { command: "router clear-penalty", call: "ClearPenalty", options: &["protocol"] },
    Permitted { command: "gateway drain", call: "DrainGateway", options: &[] },
    Permitted { command: "gateway undrain", call: "DrainGateway", options: &[] },
    Permitted { command: "member drain", call: "DrainMember", options: &[] },
    Permitted { command: "member undrain", call: "DrainMember", options: &[] },
    Permitted { command: "member weight", call: "SetMemberWeight", options: &[] },
    Permitted {
        command: "group set",
        call: "PutGroup",
        options: &["name", "policy", "margin-ms", "within-ms", "affinity", "copies"],
    },
    Permitted {
        command: "metanet set",
        call: "PutMetanet",
        options: &["name", "admit-up-to", "by-owner", "allow", "deny", "multipoint"],
    },
    Permitted { command: "invite client", call: "InviteMachine", options: &["uses", "valid-for"] },
    Permitted { command: "invite member", call: "InviteMachine", options: &["uses", "valid-for", "group"] },
    Permitted { command: "invite router", call: "InviteMachine", options: &["uses", "valid-for", "protocol"] },
    Permitted { command: "invite gateway", call: "InviteMachine", options: &["uses", "valid-for"] },
    Permitted { command: "invite operator", call: "InviteMachine", options: &["uses", "valid-for", "role"] },
    Permitted { command: "invite withdraw", call: "WithdrawInvitation", options: &[] },
    Permitted { command: "machine remove", call: "RemoveMachine", options: &[] },
    Permitted { command: "machine withdraw", call: "WithdrawGroup", options: &["group"] },
];

/// A command line in parts.
#[derive(Debug, Clone, Deserialize)]
pub struct Change {
    command: String,
    /// Names of options, with their values unless they are flags.
    options: Vec<(String, Option<String>)>,
    operands: Vec<String>,
}

impl Change {
    /// The arguments of `dmux`, with `more` options. No value can become an option: values follow `=`, and operands
    /// do not begin with a hyphen.
    fn arguments(&self, more: &[String]) -> anyhow::Result<Vec<String>> {
        let permitted = PERMITTED.iter().find(|permitted| permitted.command == self.command);
        let permitted = permitted.with_context(|| format!("the dashboard does not run {:?}", self.command))?;
        let mut arguments: Vec<_> = permitted.command.split(' ').map(String::from).collect();
        for operand in &self.operands {
            ensure!(!operand.starts_with('-'), "{operand:?} is invalid: give an address or a number without a sign");
            arguments.push(operand.clone());
        }
        for (name, value) in &self.options {
            ensure!(permitted.options.contains(&name.as_str()), "the dashboard does not set --{name}");
            arguments.push(value.as_ref().map_or_else(|| format!("--{name}"), |value| format!("--{name}={value}")));
        }
        arguments.extend_from_slice(more);
        Ok(arguments)
    }
}

/// The commands that an operator's role does not permit, each with the role that it requires.
pub fn forbidden(operator: Option<&Operator>) -> BTreeMap<&'static str, String> {
    let required = PERMITTED.iter().map(|known| (known.command, Role::needed_for(&format!("/dmux/{}", known.call))));
    let forbidden = required.filter(|(_, required)| operator.is_some_and(|operator| operator.role < Some(*required)));
    forbidden.map(|(command, required)| (command, required.to_string())).collect()
}

/// A successful dry run.
struct Pending {
    confirmation: String,
    change: Change,
    at: Instant,
}

/// The dry runs that can be applied.
#[derive(Default)]
pub struct Changes(Mutex<VecDeque<Pending>>);

impl Changes {
    /// Runs a change with `--dry-run`. The answer has the confirmation that applies it.
    pub(crate) async fn dry_run(&self, api: &ApiArgs, change: Change) -> anyhow::Result<Value> {
        let Printed { output, .. } =
            run(change.arguments(&[api.options(), vec!["--dry-run".into()]].concat())?).await?;
        let words: Vec<_> = change.arguments(&[])?.iter().map(|word| quoted(word)).collect();
        let confirmation = self.remember(change, Instant::now());
        Ok(json!({ "command": format!("dmux {}", words.join(" ")), "output": output, "confirmation": confirmation }))
    }

    /// Runs the change of a dry run, once. The answer is not kept, because it may have the token of an invitation.
    pub(crate) async fn apply(&self, api: &ApiArgs, confirmation: &str) -> anyhow::Result<Value> {
        let change = self.take(confirmation, Instant::now());
        let change = change.context("the dry run has expired or was applied; make a new one")?;
        Ok(json!(run(change.arguments(&api.options())?).await?))
    }

    fn remember(&self, change: Change, at: Instant) -> String {
        let (mut pending, confirmation) = (self.0.lock(), secret());
        pending.truncate(MAX_PENDING - 1);
        pending.push_front(Pending { confirmation: confirmation.clone(), change, at });
        confirmation
    }

    fn take(&self, confirmation: &str, now: Instant) -> Option<Change> {
        let mut pending = self.0.lock();
        let position = pending.iter().position(|pending| pending.confirmation == confirmation)?;
        pending.remove(position).filter(|found| now.duration_since(found.at) < VALIDITY).map(|found| found.change)
    }
}

/// What a successful command has printed.
#[derive(Serialize)]
struct Printed {
    output: String,
    /// The lines of its standard error, such as the gateways that have not confirmed a removal.
    warnings: Vec<String>,
}

/// Runs `dmux`. Returns its output, or fails with its message.
async fn run(arguments: Vec<String>) -> anyhow::Result<Printed> {
    let mut command = Command::new(OWN_PROGRAM);
    command.arg0("dmux").args(arguments).env_remove("DMUX_API").env_remove("DMUX_CONTEXT").env("NO_COLOR", "1");
    let output = tokio::time::timeout(TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output())
        .await
        .context("the command did not finish; the list of changes shows whether it took effect")?
        .context("the command cannot be started")?;
    if !output.status.success() {
        // The first paragraph, because clap adds the usage.
        let message = String::from_utf8_lossy(&output.stderr);
        let message = message.split("\n\n").next().unwrap_or_default().trim();
        bail!("{}", message.trim_start_matches("dmux: ").trim_start_matches("error: "));
    }
    Ok(Printed {
        output: String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        warnings: String::from_utf8_lossy(&output.stderr).lines().map(str::to_owned).collect(),
    })
}

/// A word for a POSIX shell.
fn quoted(word: &str) -> String {
    let is_plain = !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_=.:/".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(command: &str, options: Value, operands: &[&str]) -> Change {
        serde_json::from_value(json!({ "command": command, "options": options, "operands": operands }))
            .expect("a change")
    }

    #[test]
    fn only_listed_commands_and_options_are_run() {
        let named = change("group set", json!([["name", "--api=elsewhere"]]), &["198.51.100.20:80/tcp"]);
        assert_eq!(named.arguments(&[]).unwrap(), ["group", "set", "198.51.100.20:80/tcp", "--name=--api=elsewhere"]);
        for refused in [
            change("node remove", json!([]), &["1"]),
            change("gateway", json!([]), &["remove", "1"]),
            change("router drain", json!([["api", "elsewhere:1"]]), &[]),
            change("gateway drain", json!([]), &["1", "--"]),
        ] {
            assert!(refused.arguments(&[]).is_err(), "{refused:?}");
        }
    }

    #[test]
    fn a_dry_run_is_applied_once_and_expires() {
        let (changes, now) = (Changes::default(), Instant::now());
        let remember = || changes.remember(change("gateway drain", json!([]), &["1"]), now);
        let [once, late, evicted] = [(); 3].map(|()| remember());
        assert!(changes.take(&once, now).is_some() && changes.take(&once, now).is_none());
        assert!(changes.take(&late, now + VALIDITY).is_none());
        let newer: Vec<_> = (0..MAX_PENDING).map(|_| remember()).collect();
        assert!(changes.take(&evicted, now).is_none() && changes.take(&newer[0], now).is_some());
    }

    #[test]
    fn roles_are_those_of_the_controller() {
        let fingerprint = "00".repeat(32).parse().expect("a fingerprint");
        let of = |role| forbidden(Some(&Operator { name: "alice".into(), role, fingerprint }));
        assert_eq!([of(None).len(), of(Some(Role::Read)).len()], [PERMITTED.len(); 2]);
        let for_operate = of(Some(Role::Operate));
        for Permitted { command, .. } in &PERMITTED {
            let needs_admin = ["metanet ", "invite ", "machine "].iter().any(|start| command.starts_with(start));
            assert_eq!(for_operate.get(command).map(String::as_str), needs_admin.then_some("admin"), "{command}");
        }
        assert!(of(Some(Role::Admin)).is_empty() && forbidden(None).is_empty());
    }

    #[test]
    fn the_shown_command_can_be_pasted_into_a_shell() {
        let words = ["--name=it's $HOME `id` \"a\"", "", "198.51.100.20:80/tcp"];
        let script = format!("printf '%s\\n' {}", words.map(quoted).join(" "));
        let output = std::process::Command::new("sh").args(["-c", &script]).output().expect("a shell");
        assert_eq!(String::from_utf8_lossy(&output.stdout).lines().collect::<Vec<_>>(), words);
    }
}

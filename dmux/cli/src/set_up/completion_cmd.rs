//! `dmux completion`: completion in shells, with the names of the cluster's objects.

use std::time::Duration;

use anyhow::Context;
use clap::{Arg, Args, Command};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate};
use dmux_api::v1::ListMembersRequest;

use crate::api_client::ApiArgs;
use crate::listing::list_members;
use crate::names;
use crate::output::print_line;

/// The variable with which a shell calls `dmux` for completions.
const VARIABLE: &str = "DMUX_COMPLETE";
/// Time after which no names are offered.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Print a script that completes commands, options, and names of gateways, groups, members and routers.
///
/// For bash, add `source <(dmux completion bash)` to ~/.bashrc.
#[derive(Debug, Args)]
pub struct CompletionArgs {
    /// The shell.
    #[arg(value_parser = ["bash", "zsh", "fish"])]
    shell: String,
}

/// Runs `dmux completion`.
pub fn run(args: &CompletionArgs) -> anyhow::Result<()> {
    let shells = Shells::builtins();
    let shell = shells.completer(&args.shell.to_lowercase()).context("this shell is not supported")?;
    let mut script = Vec::new();
    shell.write_registration(VARIABLE, "dmux", "dmux", "dmux", &mut script)?;
    print_line(String::from_utf8_lossy(&script))
}

/// Prints the completions and ends the process, if a shell has called it for them.
pub fn answer_shell(program: fn() -> Command) {
    CompleteEnv::with_factory(|| with_names(program())).var(VARIABLE).complete();
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Gateway,
    Group,
    Member,
    Router,
    Metanet,
}

/// Gives names to the arguments that take them, by the word for their value.
fn with_names(command: Command) -> Command {
    let complete = |argument: Arg| {
        let kind = match argument.get_value_names().and_then(<[_]>::first).map(|name| name.as_str()) {
            Some("GATEWAY" | "NODE" | "OBJECT") => Kind::Gateway,
            Some("GROUP") => Kind::Group,
            Some("SERVER") => Kind::Member,
            Some("ROUTER") => Kind::Router,
            Some("METANET") => Kind::Metanet,
            _ => return argument,
        };
        argument.add(ArgValueCandidates::new(move || candidates(kind)))
    };
    command.mut_args(complete).mut_subcommands(with_names)
}

/// Empty after any failure, because a message would garble the command line.
fn candidates(kind: Kind) -> Vec<CompletionCandidate> {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return Vec::new() };
    let api = ApiArgs::with(typed("--api", "DMUX_API"), typed("--context", "DMUX_CONTEXT")).quietly();
    let found = runtime.block_on(async { tokio::time::timeout(TIMEOUT, read(&api, kind)).await });
    runtime.shutdown_background();
    let mut found = found.ok().and_then(Result::ok).unwrap_or_default();
    // Other names would need quotes.
    found.retain(|name| !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c)));
    found.sort();
    found.dedup();
    found.into_iter().map(CompletionCandidate::new).collect()
}

/// The value of an option in the line so far, or else in the environment.
fn typed(option: &str, variable: &str) -> Option<String> {
    let words: Vec<_> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let separate = words.windows(2).find(|pair| pair[0] == option).map(|pair| pair[1].as_str());
    let joined = words.iter().find_map(|word| word.strip_prefix(option)?.strip_prefix('='));
    separate.or(joined).map(str::to_owned).or_else(|| std::env::var(variable).ok())
}

async fn read(api: &ApiArgs, kind: Kind) -> anyhow::Result<Vec<String>> {
    Ok(match kind {
        Kind::Gateway => {
            let gateways = names::gateways(api).await?;
            gateways.ids().map(|id| gateways.name(id)).collect()
        }
        Kind::Group => names::groups(api).await?.into_iter().map(|group| group.name).collect(),
        Kind::Member => {
            let all = list_members(&mut api.groups().await?, ListMembersRequest::default()).await?;
            all.members.into_iter().map(|member| member.name).collect()
        }
        Kind::Router => names::registrations(api).await?.into_iter().map(|router| router.subject).collect(),
        Kind::Metanet => names::metanets(api).await?.into_iter().map(|metanet| metanet.name).collect(),
    })
}

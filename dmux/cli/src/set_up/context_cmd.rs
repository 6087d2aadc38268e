//! `dmux context`: changes the user's contexts.

use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};

use crate::contexts::{Context, Contexts, file};
use crate::output::{print_line, table};

/// Save addresses and credentials of remote controllers as named contexts.
///
/// All commands that query a controller use the current context, unless --context or --api is given.
#[derive(Debug, Args)]
pub struct ContextArgs {
    #[command(subcommand)]
    command: ContextCommand,
}

#[derive(Debug, Subcommand)]
enum ContextCommand {
    /// Create or change a context, and make it the current one.
    #[command(aliases = ["put", "set"])]
    Create {
        /// Name of the context.
        name: String,
        /// Address of a controller's remote API (`[api.remote]`), by a name or IP address that its certificate contains.
        /// The port is 51711 unless given. Repeat, or separate by commas: commands use the first one that answers.
        #[arg(long, value_name = "HOST[:PORT]", required = true)]
        api: Vec<String>,
        /// Directory written by `dmux ca operator`.
        #[arg(long, value_name = "DIR")]
        credentials: PathBuf,
    },
    /// Make a context the current one; `none` selects the controller of this machine.
    Use {
        /// Name of the context.
        name: String,
    },
    /// List all contexts.
    List,
    /// Remove a context.
    #[command(alias = "delete")]
    Remove {
        /// Name of the context.
        name: String,
    },
}

/// Runs `dmux context`.
pub fn run(args: ContextArgs) -> anyhow::Result<()> {
    let file = file()?;
    let mut all = Contexts::read_from(&file)?;
    match args.command {
        ContextCommand::Create { name, api, credentials } => {
            let credentials = fs::canonicalize(&credentials)
                .with_context(|| format!("--credentials {}: there is no such directory", credentials.display()))?;
            all.contexts.insert(name.clone(), Context { api: api.join(","), credentials });
            all.current = Some(name.clone());
            all.write_to(&file)?;
            print_line(format_args!("context {name} is in use; `dmux status` queries its controllers"))
        }
        ContextCommand::Use { name } => {
            all.current = Some(name.clone()).filter(|name| name != "none");
            let known = all.current.is_none() || all.contexts.contains_key(&name);
            if !known {
                // Fails with a list of the known contexts.
                all.get(Some(&name))?;
                return Ok(());
            }
            all.write_to(&file)?;
            print_line(format_args!("{name} is in use"))
        }
        ContextCommand::List => {
            let mut shown = table(&["CONTEXT", "IN USE", "API", "CREDENTIALS"]);
            for (name, context) in &all.contexts {
                let is_current = if all.current.as_ref() == Some(name) { "yes" } else { "-" };
                shown.add_row([name, is_current, &context.api, &context.credentials.display().to_string()]);
            }
            print_line(shown)?;
            // The file may have been edited.
            all.get(None).map(drop)
        }
        ContextCommand::Remove { name } => {
            all.contexts.remove(&name);
            all.current = all.current.filter(|current| *current != name);
            all.write_to(&file)?;
            print_line(format_args!("context {name} is removed"))
        }
    }
}

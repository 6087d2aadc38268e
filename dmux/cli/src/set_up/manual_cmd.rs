//! `dmux manual`: manual pages and shell completions for packages, and the reference of commands.

mod markdown;

use std::fs::{self, File};
use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Command};
use clap_complete::Shell;

use crate::output::print_line;

/// Write manual pages, and completions for bash, zsh and fish.
#[derive(Debug, Args)]
pub struct ManualArgs {
    /// Directory for dmux*.1, dmux.bash, _dmux and dmux.fish; created if missing.
    #[arg(long, value_name = "DIR", required_unless_present = "markdown")]
    out: Option<PathBuf>,
    /// Print the help of all commands as one page of Markdown instead.
    #[arg(long, conflicts_with = "out")]
    markdown: bool,
}

/// Removes the `help` subcommands, because each would get a manual page without content.
fn without_help(program: Command) -> Command {
    program.disable_help_subcommand(true).mut_subcommands(without_help)
}

/// Runs `dmux manual`.
pub fn run(args: &ManualArgs, program: Command) -> anyhow::Result<()> {
    let mut program = without_help(program);
    if args.markdown {
        return print_line(markdown::page(program).trim_end());
    }

    let out = args.out.as_ref().context("give --out or --markdown")?;
    let write = |program: &mut Command| -> std::io::Result<()> {
        fs::create_dir_all(out)?;
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            clap_complete::generate_to(shell, program, "dmux", out)?;
        }
        clap_mangen::generate_to(program.clone(), out)
    };
    write(&mut program).with_context(|| format!("--out {}: cannot be written", out.display()))?;
    // `clap_mangen` can succeed without writing a page, and the package would contain an empty directory.
    File::open(out.join("dmux.1")).context("there is no manual page")?;
    print_line(format_args!("manual pages and completions are in {}", out.display()))
}

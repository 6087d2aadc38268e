//! `dmux-conformance` tests dmux's own P4 software switch, the *embedded switch*: by packet tests, by comparison with
//! the reference switch BMv2, and by fuzzers. This file parses the command line, and each subcommand has a module in
//! `commands`. See docs/internals/conformance.md.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use dmux_conformance::program::on_path;
use dmux_softswitch::pipeline::FlowCaching;

mod commands;

/// Compares the embedded switch with BMv2.
#[derive(Debug, Parser)]
#[command(version, about)]
struct Options {
    #[command(subcommand)]
    command: Command,
    /// The embedded switch's flow cache in packet tests and the differential test.
    #[arg(long, global = true, value_enum, default_value = "on")]
    flow_cache: FlowCache,
}

// The flow cache lets a packet repeat the result of an earlier one of its flow, and compiles the *hot* paths, which
// many packets take. Each mode runs other code of the switch, and all must give the same results.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum FlowCache {
    Off,
    On,
    /// Compile the path of each packet as a hot one.
    Forced,
    /// Have eBPF run each packet that it can. Needs root.
    Kernel,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run packet tests: `.stf` files beside `.p4` (or `.json` and `.p4info.txtpb`) of the same name.
    Stf(commands::stf::Options),
    /// Run generated entries and frames on the embedded switch and on BMv2, and compare the results.
    Diff(commands::diff::Options),
    /// Run a fuzzer.
    Fuzz(commands::fuzz::Options),
}

/// The BMv2 option of the commands.
#[derive(Debug, clap::Args)]
struct Bmv2 {
    /// Also run BMv2: simple_switch_grpc at this path, or from PATH without one.
    #[arg(long, value_name = "PATH", num_args = 0..=1)]
    bmv2: Option<Option<PathBuf>>,
}

impl Bmv2 {
    /// Path of BMv2; `None` if the option is not set.
    fn path(&self) -> Result<Option<PathBuf>> {
        match &self.bmv2 {
            None => Ok(None),
            Some(Some(path)) => Ok(Some(path.clone())),
            Some(None) => {
                on_path("simple_switch_grpc").map(Some).context("simple_switch_grpc is not on PATH: give its path")
            }
        }
    }
}

fn main() -> Result<std::process::ExitCode> {
    let options = Options::parse();
    dmux_conformance::target::set_flow_cache(match options.flow_cache {
        FlowCache::Off => FlowCaching::Off,
        FlowCache::On => FlowCaching::On,
        FlowCache::Forced => FlowCaching::Forced,
        FlowCache::Kernel => FlowCaching::Kernel,
    });
    // One thread, because BMv2 ends with the thread that started it.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    let has_passed = match options.command {
        Command::Stf(options) => runtime.block_on(commands::stf::run(&options))?,
        Command::Diff(options) => runtime.block_on(commands::diff::run(&options))?,
        Command::Fuzz(options) => commands::fuzz::run(&options)?,
    };

    if matches!(options.flow_cache, FlowCache::Kernel) {
        println!("{} packets took the kernel path", dmux_softswitch_pipeline::internal::kernel::forced_packets());
    }
    Ok(if has_passed { std::process::ExitCode::SUCCESS } else { std::process::ExitCode::FAILURE })
}

//! The P4 program that a switch loads at the start.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use dmux_controller::runtime::Pipeline;
use dmux_p4rt::P4Info;
use dmux_p4rt::p4::config::v1;

use dmux_cli::input::read_text;

#[derive(Debug, Args)]
pub struct ProgramArgs {
    /// P4 program to load at the start: the BMv2 JSON that p4c writes. Without it the switch drops all packets until a
    /// controller loads a program.
    ///
    /// Without --p4info, controllers cannot write the program's tables until one loads a pipeline configuration; the
    /// program's const entries and default actions apply.
    #[arg(value_name = "JSON", conflicts_with = "pipeline")]
    json: Option<PathBuf>,
    /// P4Info of the program in text format (p4c --p4runtime-files): controllers can write its tables at once.
    #[arg(long, value_name = "FILE", requires = "json")]
    p4info: Option<PathBuf>,
    /// Load PREFIX.json and PREFIX.p4info.txtpb.
    #[arg(long, value_name = "PREFIX")]
    pipeline: Option<PathBuf>,
    /// Start without a program, which is the default.
    #[arg(long, hide = true, conflicts_with_all = ["json", "pipeline"])]
    no_p4: bool,
}

impl ProgramArgs {
    /// Reads P4Info and JSON, if a program is given.
    pub fn read(&self) -> anyhow::Result<Option<(v1::P4Info, Vec<u8>)>> {
        let (json, p4info) = match (&self.pipeline, &self.json) {
            (Some(prefix), _) => match pair(prefix) {
                Some((json, p4info)) => (json, Some(p4info)),
                None => return without_files(prefix).map(Some),
            },
            (None, Some(json)) => (json.clone(), self.p4info.clone()),
            (None, None) => return Ok(None),
        };
        let p4info = p4info.as_deref().map(read_p4info).transpose()?.unwrap_or_default();
        let json = read_text(&json).with_context(|| format!("the program {} cannot be read", json.display()))?;
        Ok(Some((p4info, json.into_bytes())))
    }
}

/// Paths of JSON and P4Info. `None` if neither exists.
fn pair(prefix: &Path) -> Option<(PathBuf, PathBuf)> {
    let with = |suffix: &str| {
        let mut name: OsString = prefix.as_os_str().to_owned();
        name.push(suffix);
        PathBuf::from(name)
    };
    let (json, p4info) = (with(".json"), with(".p4info.txtpb"));
    (json.exists() || p4info.exists()).then_some((json, p4info))
}

/// The program of a prefix without files, which the controller can derive for `gateway-16`.
fn without_files(prefix: &Path) -> anyhow::Result<(v1::P4Info, Vec<u8>)> {
    let Ok(pipeline) = Pipeline::read(prefix) else {
        bail!(
            "--pipeline {0}: neither {0}.json nor {0}.p4info.txtpb exists; give the path of both files without their extensions, such as bmv2-configs/gateway",
            prefix.display()
        );
    };
    Ok((pipeline.p4info().raw().clone(), pipeline.to_config().p4_device_config))
}

fn read_p4info(path: &Path) -> anyhow::Result<v1::P4Info> {
    let text = read_text(path).with_context(|| format!("the P4Info {} cannot be read", path.display()))?;
    let p4info = P4Info::from_text(&text).with_context(|| {
        format!("{} is not a P4Info in text format (p4c writes it with --p4runtime-files)", path.display())
    })?;
    Ok(p4info.raw().clone())
}

#[cfg(test)]
mod tests {
    use dmux_softswitch::pipeline::{Program, Target};

    use super::*;

    fn read(prefix: &Path) -> anyhow::Result<Option<(v1::P4Info, Vec<u8>)>> {
        ProgramArgs { json: None, p4info: None, pipeline: Some(prefix.to_owned()), no_p4: false }.read()
    }

    #[test]
    fn gateway_16_loads_without_files() {
        let dir = tempfile::tempdir().unwrap();
        let (p4info, json) = read(&dir.path().join("gateway-16")).unwrap().unwrap();
        let flows = p4info.registers.iter().find(|r| r.preamble.as_ref().unwrap().name == "flow_client").unwrap();
        assert_eq!(flows.size, 2_097_152);
        Program::compile_tiered(&json, Target::default()).unwrap();
        let error = read(&dir.path().join("gateway")).unwrap_err().to_string();
        assert!(error.contains("gateway.json") && error.contains("gateway.p4info.txtpb"), "{error}");
    }
}

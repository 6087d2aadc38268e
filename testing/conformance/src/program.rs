//! A compiled P4 program: the BMv2 JSON and the P4Info that p4c makes of it. All tests and fuzzers begin with a
//! [`Program`], which is read from files or made by the [`Compiler`].

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use dmux_p4rt::P4Info;
use dmux_p4rt::p4::config::v1;
use prost::Message;
use serde_json::Value;

/// The compiler's output for a program.
#[derive(Debug, Clone)]
pub struct Program {
    /// File name without its extension.
    pub name: String,
    /// The BMv2 JSON, as bytes.
    pub json: Vec<u8>,
    /// The P4Info; empty if p4c could not create one.
    pub info: v1::P4Info,
}

impl Program {
    /// Reads `prefix.json` and `prefix.p4info.txtpb`.
    pub fn load(prefix: &Path) -> Result<Self> {
        let json = with_suffix(prefix, ".json");
        let info = with_suffix(prefix, ".p4info.txtpb");
        let text = std::fs::read_to_string(&info).with_context(|| format!("{} cannot be read", info.display()))?;
        let info = P4Info::from_text(&text).with_context(|| format!("{} is not a P4Info", info.display()))?;
        Ok(Self {
            name: name(prefix),
            json: std::fs::read(&json).with_context(|| format!("{} cannot be read", json.display()))?,
            info: info.raw().clone(),
        })
    }

    /// Loads every program in a directory with JSON and P4Info, sorted by name.
    pub fn load_all(directory: &Path) -> Result<Vec<Self>> {
        let entries =
            std::fs::read_dir(directory).with_context(|| format!("{} cannot be read", directory.display()))?;
        let mut prefixes: Vec<PathBuf> = entries
            .filter_map(|e| Some(e.ok()?.path()))
            .filter(|p| p.extension().is_some_and(|e| e == "json"))
            .map(|p| p.with_extension(""))
            .collect();
        prefixes.sort();
        prefixes.iter().map(|p| Self::load(p)).collect()
    }

    /// The JSON as a tree.
    pub fn tree(&self) -> Result<Value> {
        serde_json::from_slice(&self.json).context("the BMv2 file is not JSON")
    }
}

fn with_suffix(prefix: &Path, suffix: &str) -> PathBuf {
    let mut name = prefix.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn name(path: &Path) -> String {
    path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

/// p4c for BMv2, with a cache directory.
#[derive(Debug, Clone)]
pub struct Compiler {
    /// `p4c-bm2-ss`.
    pub program: PathBuf,
    /// Cache directory. A program is compiled again only if it is newer than its result.
    pub cache: PathBuf,
}

impl Compiler {
    /// Compiles a P4 program.
    ///
    /// # Errors
    /// The compiler's message if it refuses the program.
    pub fn compile(&self, source: &Path) -> Result<Program> {
        let name = name(source);
        let json = self.cache.join(format!("{name}.json"));
        let info = self.cache.join(format!("{name}.p4info.bin"));
        if !is_up_to_date(&json, source) {
            // Some programs use features that P4Runtime does not support. Those are compiled without a P4Info.
            if let Err(why) = self.run(source, &json, Some(&info)) {
                self.run(source, &json, None).map_err(|_| why)?;
                std::fs::write(&info, []).with_context(|| format!("{} cannot be written", info.display()))?;
            }
        }

        let info = std::fs::read(&info).with_context(|| format!("{} cannot be read", info.display()))?;
        Ok(Program {
            name,
            json: std::fs::read(&json).with_context(|| format!("{} cannot be read", json.display()))?,
            info: v1::P4Info::decode(info.as_slice()).context("p4c wrote no P4Info")?,
        })
    }

    fn run(&self, source: &Path, json: &Path, info: Option<&Path>) -> Result<()> {
        let mut command = Command::new(&self.program);
        command.args(["--arch", "v1model", "--std", "p4-16", "--Wdisable"]).arg(source).arg("-o").arg(json);
        if let Some(info) = info {
            command.arg("--p4runtime-files").arg(info);
        }

        let output = command.stdin(Stdio::null()).output().context("p4c-bm2-ss cannot be started")?;
        if !output.status.success() {
            // Otherwise the next run would use the incomplete file.
            let _ = std::fs::remove_file(json);
            let messages = String::from_utf8_lossy(&output.stderr);
            let line = messages.lines().find(|l| l.contains("error")).unwrap_or("no word why").to_owned();
            bail!("p4c: {line}");
        }
        Ok(())
    }
}

fn is_up_to_date(result: &Path, source: &Path) -> bool {
    let time = |path: &Path| path.metadata().and_then(|m| m.modified());
    matches!((time(result), time(source)), (Ok(result), Ok(source)) if result >= source)
}

/// The program's path, if it is on PATH and can be run.
pub fn on_path(program: &str) -> Option<PathBuf> {
    use std::os::unix::fs::PermissionsExt;
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|dir| dir.join(program))
        .find(|file| file.metadata().is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0))
}

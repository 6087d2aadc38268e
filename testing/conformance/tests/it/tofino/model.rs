//! Runs tofino-configs/ on Intel's model of the chip, by the scripts of its `tofino_test_harness`.
//!
//! Ports are those of v1model: the controller's is translated.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead, BufReader, Lines, PipeReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dmux_conformance::stf::expect::hex;
use dmux_conformance::target::{CPU_PORT, Frame};
use dmux_p4rt::P4Info;
use dmux_p4rt::bytestring::decode;
use dmux_p4rt::p4::v1::field_match::FieldMatchType;
use dmux_p4rt::p4::v1::table_action::Type;
use dmux_p4rt::p4::v1::{FieldMatch, TableEntry};
use tempfile::TempDir;

use super::context;
use super::memory::{self, CHIP_CPU_PORT};

/// As in p4src/arch/tna/types.p4.
const LOOPBACK_PORT: u16 = 68;
/// A port of a pipe without the program, which drops all frames.
const UNUSED_PORT: u16 = 384;
/// Lines of the model's packet thread, which may interrupt any other line.
const THREAD_MESSAGES: [&str; 2] =
    [":-:-:<0,-,0>:Begin packet processing", ":-:-:<0,-,0>:Waiting for packets to process"];
/// Steps of the clock until a meter's new colour is stored.
const COLOUR_DELAY: usize = 4;
const PATIENCE: Duration = Duration::from_secs(20);
/// The pipes of the loopback port and of the controller's port. Each has its own counters.
const PIPES: [u8; 2] = [0, 1];

static INFO: LazyLock<P4Info> =
    LazyLock::new(|| P4Info::from_text(&fs::read_to_string(file("gateway.p4info.txtpb")).unwrap()).unwrap());

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tofino-configs").join(name)
}

/// What the chip has made of a frame.
#[derive(Debug, Default)]
pub struct Outcome {
    pub frames: Vec<Frame>,
    /// The queue before each pass through egress.
    pub queues: Vec<u8>,
}

/// A running harness.
pub struct Model {
    process: Child,
    output: Lines<BufReader<PipeReader>>,
    /// Writes that restore the memory from before the entries. The harness has no command that removes an entry.
    undoing: Vec<Vec<u8>>,
    folder: TempDir,
}

impl Model {
    /// Loads the program.
    pub fn start() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        fs::write(
            folder.path().join("tofino.bin"),
            [fs::read(file("gateway.tofino.bin"))?, memory::internal_ports(), memory::green_meters()].concat(),
        )?;
        let (context, constant_entries) = context::for_harness();
        fs::write(folder.path().join("context.json"), context)?;
        let (reader, writer) = std::io::pipe()?;
        let mut command = Command::new("tofino_test_harness");
        command.args(["-l01", "tofino.bin", "-l01", "context.json"]);
        // The logs show the queue, and the memory that an entry takes.
        command.args(["-p", "-T", "table.cpp:4"]);
        // Raw mode keeps later loads from adding the program's constant entries again.
        command.args(["-r", "-"]).current_dir(&folder);
        command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer);
        let process = command.spawn().context("tofino_test_harness does not start")?;
        drop(command);
        let mut model = Self { process, output: BufReader::new(reader).lines(), undoing: Vec::new(), folder };
        // Waits until the program is loaded.
        model.run("wait")?;
        for entry in constant_entries {
            model.run(&entry)?;
        }
        Ok(model)
    }

    /// Runs a command, and returns its output.
    fn run(&mut self, command: &str) -> Result<Vec<String>> {
        // The complaint about an unknown command marks the end of the output.
        writeln!(self.process.stdin.as_mut().context("no input")?, "{command}\nend")?;
        let mut lines = Vec::new();
        let mut begun = String::new();
        for line in &mut self.output {
            let line = std::mem::take(&mut begun) + &line?;
            if let Some(before) = THREAD_MESSAGES.iter().find_map(|message| line.strip_suffix(message)) {
                before.clone_into(&mut begun);
                continue;
            }
            let is_last = line.contains("Unknown command end");
            // The log of a recirculated frame may interrupt the marker. Its lines have a part such as <0,0,0>.
            ensure!(is_last || !line.starts_with("<stdin>:") || line.contains(":<0,"), "{command}: {line}");
            lines.push(line);
            if is_last {
                return Ok(lines);
            }
        }
        bail!("the harness has ended at {command}: {:?}", &lines[lines.len().saturating_sub(5)..])
    }

    /// Adds entries, which have the ids of the P4Info, to empty tables.
    pub fn add(&mut self, entries: &[TableEntry]) -> Result<()> {
        let mut entries: Vec<_> = entries.iter().collect();
        // A higher address of a ternary table wins.
        entries.sort_by_key(|entry| (entry.priority, entry.r#match.iter().map(prefix_length).sum::<i32>()));
        let mut addresses = BTreeMap::new();
        for entry in entries {
            let address = addresses.entry(entry.table_id).and_modify(|last| *last += 1).or_default();
            let log = self.run(&addition(entry, *address)?)?;
            self.undoing.extend(log.iter().filter_map(|line| memory::undoing(line)));
        }
        Ok(())
    }

    /// Removes all entries.
    pub fn clear(&mut self) -> Result<()> {
        let writes: Vec<_> = self.undoing.drain(..).rev().flatten().collect();
        self.load(&writes)
    }

    /// Makes a meter's cell red or green for this frame. The frame is sent twice: the chip computes a colour after
    /// a packet, and the model stores it with the next.
    pub fn set_meter(&mut self, meter: &str, index: u64, is_red: bool, frame: &Frame) -> Result<()> {
        self.load(&memory::meter_cell(meter, index, if is_red { memory::RED } else { memory::GREEN }))?;
        for _ in 0..2 {
            self.send_and_store_colours(frame)?;
        }
        Ok(())
    }

    /// Gives a meter's cell tokens for this number of bytes in each pipe, and no rate. The cell keeps its colour.
    pub fn fill_bucket(&mut self, meter: &str, index: u64, bytes: usize) -> Result<()> {
        self.load(&memory::meter_cell(meter, index, memory::bucket(bytes)))
    }

    /// Sends a frame, and lets the time pass that its meters need.
    pub fn send_and_store_colours(&mut self, frame: &Frame) -> Result<Outcome> {
        let outcome = self.send(frame)?;
        for _ in 0..COLOUR_DELAY {
            self.advance_clock()?;
        }
        Ok(outcome)
    }

    /// Advances the model's clock by 8 ns, which only a frame can do. Returns the output.
    fn advance_clock(&mut self) -> Result<Vec<String>> {
        self.run(&format!("packet {UNUSED_PORT} {}\nwait", hex(&[0; 64])))
    }

    fn load(&mut self, writes: &[u8]) -> Result<()> {
        if !writes.is_empty() {
            fs::write(self.folder.path().join("writes.bin"), writes)?;
            self.run("load writes.bin")?;
        }
        Ok(())
    }

    pub fn send(&mut self, (port, frame): &Frame) -> Result<Outcome> {
        let port = if *port == CPU_PORT { CHIP_CPU_PORT } else { *port };
        let mut outcome = Outcome::default();
        let mut log = self.run(&format!("packet {port} {}\nwait", hex(frame)))?;
        let has =
            |log: &[String], text: &str| log.iter().any(|line| line.contains(&format!("{text} {LOOPBACK_PORT} ")));
        if has(&log, "Tx Pkt to port") {
            log.extend(self.advance_clock()?);
            let deadline = Instant::now() + PATIENCE;
            while !has(&log, "Ingress Pkt from port") {
                ensure!(Instant::now() < deadline, "the frame does not return from the loopback port");
                log.extend(self.run("sleep 0.01\nwait")?);
            }
            log.extend(self.run("wait")?);
        }
        let mut selected = 0;
        for line in log {
            ensure!(!line.starts_with("ERROR"), "the model has failed: {line}");
            if let Some(port) = line.strip_prefix("unexpected packet output on port ") {
                let port = port.trim_end_matches(':').parse()?;
                outcome.frames.push((if port == CHIP_CPU_PORT { CPU_PORT } else { port }, Vec::new()));
            } else if let Some((_, queue)) = line.split_once("ig_intr_md_for_tm.qid[4:0] = 0x") {
                selected = u8::from_str_radix(queue.trim(), 16)?;
            } else if line.contains("Egress Pkt from TM") {
                outcome.queues.push(selected);
            } else if let Some(((_, frame), bytes)) = outcome.frames.last_mut().zip(dumped_bytes(&line)) {
                frame.extend(bytes);
            }
        }
        // A packet-in begins with its ingress port.
        for (_, packet_in) in outcome.frames.iter_mut().filter(|(port, _)| *port == CPU_PORT) {
            if packet_in.starts_with(&CHIP_CPU_PORT.to_be_bytes()) {
                packet_in[..2].copy_from_slice(&CPU_PORT.to_be_bytes());
            }
        }
        Ok(outcome)
    }

    /// Packets of a counter's cell since the start.
    pub fn count(&mut self, counter: &str, index: u64) -> Result<u64> {
        let mut sum = 0;
        for pipe in PIPES {
            let lines = self.run(&format!("check_counter {pipe}:{counter}({index})"))?;
            let packets = lines.iter().flat_map(|line| line.split(' ')).find_map(|word| word.strip_prefix("packets="));
            sum += packets.with_context(|| format!("no count in {lines:?}"))?.parse::<u64>()?;
        }
        Ok(sum)
    }
}

impl Drop for Model {
    fn drop(&mut self) {
        // An error means that it has ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The bytes of a line of a hex dump: an offset, up to 16 bytes, and their characters.
fn dumped_bytes(line: &str) -> Option<Vec<u8>> {
    line.get(5..54)?.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).ok()).collect()
}

fn prefix_length(field: &FieldMatch) -> i32 {
    if let Some(FieldMatchType::Lpm(prefix)) = &field.field_match_type { prefix.prefix_len } else { 0 }
}

/// The command that adds an entry. `address` is its place, if the table is ternary.
fn addition(entry: &TableEntry, address: usize) -> Result<String> {
    let table = INFO.table(entry.table_id).with_context(|| format!("Tofino has no table for {entry:?}"))?;
    let number = |bytes: &[u8]| decode(bytes, u128::BITS);
    let mut keys = String::new();
    let mut is_exact = true;
    for field in &table.fields {
        let given = entry.r#match.iter().find(|given| given.field_id == field.id);
        let (value, mask) = match given.and_then(|given| given.field_match_type.as_ref()) {
            Some(FieldMatchType::Exact(exact)) => {
                let value = number(&exact.value)?;
                let is_cpu_port = field.name == "port" && value == CPU_PORT.into();
                let name = context::key_name(&table.name, &field.name);
                write!(keys, " {name}:{:#x}", if is_cpu_port { CHIP_CPU_PORT.into() } else { value })?;
                continue;
            }
            Some(FieldMatchType::Lpm(prefix)) => {
                (number(&prefix.value)?, u128::MAX << (field.bits - prefix.prefix_len.unsigned_abs()))
            }
            Some(FieldMatchType::Ternary(ternary)) => (number(&ternary.value)?, number(&ternary.mask)?),
            None => (0, 0),
            Some(other) => bail!("the harness cannot match {other:?}"),
        };
        write!(keys, " {}:{}", field.name, context::ternary(value, mask, field.bits))?;
        is_exact = false;
    }
    let Some(Type::Action(call)) = entry.action.as_ref().and_then(|action| action.r#type.as_ref()) else {
        bail!("{entry:?} has no action");
    };
    let action = INFO.action(call.action_id).with_context(|| format!("Tofino has no action for {entry:?}"))?;
    let mut arguments = Vec::new();
    for argument in &call.params {
        let parameter = action.param(argument.param_id).context("an unknown parameter")?;
        arguments.push(format!("{}:{:#x}", parameter.name, number(&argument.value)?));
    }
    let address = if is_exact { String::new() } else { format!(" {address}") };
    Ok(format!("add {}{address}{keys} {}({})", table.name, action.name, arguments.join(", ")))
}

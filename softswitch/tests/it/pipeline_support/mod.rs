//! Common helpers of the pipeline's tests: a clock, frames, and the gateway program with entries.

pub mod build;
pub mod gateway;
pub mod v1model;

use dmux_softswitch::pipeline::{
    ActionCall, ActionIx, Clock, Dataplane, EntrySpec, MatchValue, Program, TableIx, Worker,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// A clock with a constant time.
pub struct Still(pub u64);

impl Clock for Still {
    fn now_us(&self) -> u64 {
        self.0
    }
}

/// A program with machine code. Each JSON is compiled once for all tests and cases, because that takes longer than most
/// of them do. They share its hot paths, too.
pub fn compiled(json: &[u8]) -> Arc<Program> {
    type Compilation = Arc<OnceLock<Arc<Program>>>;
    static PROGRAMS: Mutex<BTreeMap<Vec<u8>, Compilation>> = Mutex::new(BTreeMap::new());

    let compilation = Arc::clone(PROGRAMS.lock().entry(json.to_vec()).or_default());
    let compile = || Program::compile(json).unwrap_or_else(|e| panic!("the program does not load: {e}"));
    Arc::clone(compilation.get_or_init(compile))
}

/// The program with machine code, and as a reference without the optimizer.
pub fn compiled_and_plain(json: &[u8]) -> [Arc<Program>; 2] {
    [compiled(json), Program::compile_plainly(json).unwrap()]
}

/// A data plane for a program.
pub fn dataplane(json: &[u8]) -> Dataplane {
    Dataplane::new(compiled(json), Arc::new(Still(1_000_000)))
}

/// The table of that name.
pub fn table(dp: &Dataplane, name: &str) -> TableIx {
    dp.program().table_by_name(name).unwrap_or_else(|| panic!("no table {name}"))
}

/// An action of a table, with arguments.
pub fn call(dp: &Dataplane, t: TableIx, action: &str, args: &[u128]) -> ActionCall {
    let p = dp.program();
    let found = p.tables()[t.0].actions.iter().find(|a| p.actions()[a.0].name == action);
    let ActionIx(ix) = *found.unwrap_or_else(|| panic!("{} has no action {action}", p.tables()[t.0].name));
    ActionCall { action: ActionIx(ix), args: args.to_vec() }
}

/// Adds an entry, by names.
pub fn insert(dp: &Dataplane, name: &str, key: &[MatchValue], priority: i32, action: &str, args: &[u128]) {
    let t = table(dp, name);
    let spec = EntrySpec { key: key.to_vec(), priority, action: call(dp, t, action, args) };
    dp.insert(t, &spec).unwrap_or_else(|e| panic!("{e}"));
}

/// The frames that a data plane sends for one received frame.
pub fn run(dp: &Dataplane, port: u16, frame: &[u8]) -> Vec<(u16, Vec<u8>)> {
    let mut out = Vec::new();
    Worker::new(dp).process(dp, port, frame, 1_000_000, &mut |p, f| out.push((p, f.to_vec())));
    out
}

/// The checksum of RFC 1071, in a simple, slow implementation.
pub fn checksum(data: &[u8]) -> u16 {
    let mut sum = 0u32;
    for c in data.chunks(2) {
        sum += u32::from(c[0]) << 8 | u32::from(c.get(1).copied().unwrap_or(0));
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

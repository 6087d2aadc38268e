//! Writes to the chip's memories and registers, in the format of `tofino.bin`. They do the work of the driver, for which
//! the harness has no commands.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::Value;

/// `CPU_PORT_2` of p4src/arch/tna/types.p4.
pub const CHIP_CPU_PORT: u16 = 192;

const STAGE_MEMORY: u64 = 1 << 41 | 2 << 30;
const TCAM: u64 = 4 << 18;
/// Units in a row of SRAMs, and in a column of TCAMs.
const UNITS: u64 = 12;
const VIRTUAL_METER: u64 = 1 << 41 | 3 << 30 | 1 << 25;
/// A meter's cell with the highest rates and bursts.
pub const GREEN: u128 = (1 << 54) - 1;
/// A meter's cell without rates and bursts, and with a committed level of -1.
pub const RED: u128 = 0x7f_ffff << 54;

/// A meter's cell whose buckets hold this number of bytes, at most 16,320, and are never refilled.
pub fn bucket(bytes: usize) -> u128 {
    // A mantissa of 0. The chip takes a relative exponent of 0 for a meter that is always red.
    const NO_RATE: u128 = 31 << 9;
    // 255 × 2^6 bytes.
    const BURST: u128 = 6 << 8 | 255;
    // The lowest bits of the rate, the burst and the level, for the committed and for the peak bucket.
    const FIELDS: [(u32, u32, u32); 2] = [(0, 28, 54), (14, 41, 77)];

    let mut cell = 0;
    for (rate_at, burst_at, level_at) in FIELDS {
        cell |= NO_RATE << rate_at | BURST << burst_at | (bytes as u128) << level_at;
    }
    cell
}

pub static CONTEXT: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("../../../../../tofino-configs/gateway.context.json")).unwrap());

/// The virtual address of each meter's first cell, and its number of cells. The chip moves cells between SRAMs.
static METERS: LazyLock<BTreeMap<&str, (u64, usize)>> = LazyLock::new(|| {
    let cells = |meter: &Value| {
        let number = |key: &str| meter["stage_tables"][0][key].as_u64().unwrap();
        let address = VIRTUAL_METER | number("stage_number") << 33 | number("logical_table_id") << 21;
        (address, meter["size"].as_u64().unwrap() as usize)
    };
    let meters = CONTEXT["tables"].as_array().unwrap().iter().filter(|table| table["table_type"] == "meter");
    meters.map(|meter| (meter["name"].as_str().unwrap(), cells(meter))).collect()
});

/// Fills `count` words from an address on.
fn fill(address: u64, count: usize, word: u128) -> Vec<u8> {
    let header = [&b"\0\0\0D"[..], &address.to_le_bytes(), &u128::BITS.to_le_bytes(), &(count as u32).to_le_bytes()];
    [header.concat(), word.to_le_bytes().repeat(count)].concat()
}

/// Makes all meters green, as they are in P4Runtime before a configuration.
pub fn green_meters() -> Vec<u8> {
    METERS.values().flat_map(|(address, cells)| fill(*address, *cells, GREEN)).collect()
}

/// Sets a meter's cell.
pub fn meter_cell(meter: &str, index: u64, word: u128) -> Vec<u8> {
    fill(METERS[meter].0 + index, 1, word)
}

/// The reversal of a write in the harness's log.
pub fn undoing(line: &str) -> Option<Vec<u8>> {
    // Each write of SRAM first reads the word. A TCAM row of zeros matches nothing.
    let (name, rest) = line.split_once("(0, ")?;
    let place: Vec<u64> = rest.split(',').next()?.split(':').map(|n| n.parse().ok()).collect::<Option<_>>()?;
    let [stage, unit, word] = place[..] else { return None };
    let (memory, before) = match name.rsplit(':').next()? {
        "read_sram" => ((unit / UNITS) << 14 | (unit % UNITS) << 10, rest.split_once(" = ")?.1.get(..32)?),
        "write_tcam" => (TCAM | (unit % UNITS) << 14 | (unit / UNITS) << 10, "0"),
        _ => return None,
    };
    Some(fill(STAGE_MEMORY | stage << 33 | memory | word, 1, u128::from_str_radix(before, 16).ok()?))
}

/// Enables the ports 64 of each pipe, as the controller's is one, and makes the ports 68 recirculate.
pub fn internal_ports() -> Vec<u8> {
    const PORT_64_CONTROL: u32 = 0x0273_d018;
    const PORT_68_CONTROL: u32 = PORT_64_CONTROL + 4;
    const PORT_68_CHANNELS: u32 = PORT_64_CONTROL + 8;
    const FIRST_CHANNEL: u32 = 1 << 16;
    const RECIRCULATES: u32 = 1;
    const TRANSMITS: u32 = 1 << 1;
    registers(&[
        (PORT_64_CONTROL, FIRST_CHANNEL | TRANSMITS),
        (PORT_68_CONTROL, FIRST_CHANNEL | RECIRCULATES),
        (PORT_68_CHANNELS, RECIRCULATES),
    ])
}

/// Writes of values to registers, by their addresses.
fn registers(writes: &[(u32, u32)]) -> Vec<u8> {
    let words = writes.iter().flat_map(|(address, value)| [u32::from(b'R') << 24, *address, *value]);
    words.flat_map(u32::to_le_bytes).collect()
}

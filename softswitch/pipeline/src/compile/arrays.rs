//! The compiler's reading of the counters, meters and registers that a program's JSON (p4c's output for BMv2) declares.
//! It generates no code. Each is an array, whose elements are called *cells*. `context` names the JSON's object in
//! errors.
//!
//! A counter or meter may be *direct*: it then belongs to a table and has a cell for each entry, so it has no size of
//! its own. That is why the arrays are read after the tables.

use serde_json::Value;

use super::Compiler;
use crate::error::LoadError;
use crate::info::{CounterInfo, MeterInfo, MeterUnit, RegisterInfo, TableIx};
use crate::json;
use crate::layout::words;
use crate::numbers::MAX_WIDTH;
use crate::ops::Op;
use crate::program::Program;
use crate::tree::{LValue, Slow};

/// Maximum cells of a counter, meter or register array, and maximum 64-bit words of a register array.
const MAX_CELLS: u64 = 1 << 24;

/// A register array, as expressions and primitives refer to it.
#[derive(Clone, Copy)]
pub(super) struct Register {
    /// The index among the program's registers.
    pub index: u16,
    /// The width of a cell in bits.
    pub width: u32,
}

impl Compiler<'_> {
    /// Reads all counters, meters and registers.
    pub(super) fn read_arrays(&mut self) -> Result<(), LoadError> {
        for counter in json::list_or_empty(self.root, "counter_arrays", "program")? {
            self.read_counter(counter)?;
        }
        for meter in json::list_or_empty(self.root, "meter_arrays", "program")? {
            self.read_meter(meter)?;
        }
        for register in json::list_or_empty(self.root, "register_arrays", "program")? {
            self.read_register(register)?;
        }
        Ok(())
    }

    fn read_counter(&mut self, counter: &Value) -> Result<(), LoadError> {
        let name = json::text(counter, "name", "counter")?;
        let context = format!("counter {name}");
        let direct_table = self.direct_table(counter, &context)?;
        let size = if direct_table.is_some() { 0 } else { read_size(counter, &context)? };

        if let Some(table) = direct_table {
            self.program.tables[table.0].direct_counter = true;
        }
        self.counter_names.insert(name.to_owned(), self.program.counters.len());
        self.program.counters.push(CounterInfo { name: name.to_owned(), size, direct_table });
        Ok(())
    }

    fn read_meter(&mut self, meter: &Value) -> Result<(), LoadError> {
        let name = json::text(meter, "name", "meter")?;
        let context = format!("meter {name}");
        if json::optional_number(meter, "rate_count").unwrap_or(2) != 2 {
            return Err(LoadError::unsupported("a meter with other than two rates", &context));
        }
        let unit = match json::text(meter, "type", &context)? {
            "bytes" => MeterUnit::Bytes,
            "packets" => MeterUnit::Packets,
            other => return Err(LoadError::unsupported(format!("a meter of {other}"), &context)),
        };
        let direct_table = self.direct_table(meter, &context)?;
        let size = if direct_table.is_some() { 0 } else { read_size(meter, &context)? };

        // A direct meter is run by the table's lookup, which writes the colour to a field.
        if let Some(table) = direct_table {
            let (header, field) = json::pair(json::get(meter, "result_target", &context)?, &context)?;
            let colour = self.builder.layout.field(header, field, &context)?;
            if !colour.is_unsigned_word() {
                return Err(LoadError::unsupported("a colour in a signed field or one not of 1 to 64 bits", &context));
            }
            self.program.tables[table.0].direct_meter = Some((name.to_owned(), unit));
            self.meter_targets.insert(table.0, (colour.slot, colour.width as u8));
        }

        self.meter_names.insert(name.to_owned(), self.program.meters.len());
        self.program.meters.push(MeterInfo { name: name.to_owned(), size, unit, direct_table });
        Ok(())
    }

    fn read_register(&mut self, register: &Value) -> Result<(), LoadError> {
        let name = json::text(register, "name", "register")?;
        let context = format!("register {name}");
        let width = json::number(register, "bitwidth", &context)?;
        if width == 0 || width > u64::from(MAX_WIDTH) {
            return Err(LoadError::unsupported(format!("a register of {width} bits (1 to {MAX_WIDTH})"), &context));
        }

        let width = width as u32;
        let size = read_size(register, &context)?;
        if size as u64 * u64::from(words(width)) > MAX_CELLS {
            return Err(LoadError::unsupported(format!("a register of {size} cells of {width} bits"), &context));
        }

        let index = self.index_as_u16(self.program.registers.len(), "registers")?;
        self.registers.insert(name.to_owned(), Register { index, width });
        self.program.registers.push(RegisterInfo { name: name.to_owned(), size, width });
        Ok(())
    }

    /// The table of a direct counter or meter; `None` if the array is not direct.
    fn direct_table(&self, array: &Value, context: &str) -> Result<Option<TableIx>, LoadError> {
        if !json::flag(array, "is_direct") {
            return Ok(None);
        }
        let name = json::text(array, "binding", context)?;
        let index = self.table_names.get(name).ok_or_else(|| LoadError::unknown("table", name, context))?;
        Ok(Some(TableIx(*index)))
    }
}

fn read_size(array: &Value, context: &str) -> Result<usize, LoadError> {
    let size = json::number(array, "size", context)?;
    if size > MAX_CELLS {
        return Err(LoadError::unsupported(format!("an array of {size} cells (at most {MAX_CELLS})"), context));
    }
    Ok(size as usize)
}

/// For each register, whether packets both read and write it. Workers take a lock for such a register, so that no other
/// packet comes between a read and a write. An access is an instruction, or for wide cells an operation in
/// `Program::slow`.
pub(super) fn shared_registers(program: &Program) -> Box<[bool]> {
    let mut is_read = vec![false; program.registers.len()];
    let mut is_written = vec![false; program.registers.len()];

    for op in &program.code {
        match op {
            Op::RegRead { reg, .. } => is_read[usize::from(*reg)] = true,
            Op::RegWrite { reg, .. } => is_written[usize::from(*reg)] = true,
            _ => {}
        }
    }
    for operation in &program.slow {
        match operation {
            Slow::RegRead { reg, .. } => is_read[usize::from(*reg)] = true,
            Slow::Assign { to: LValue::Register { reg, .. }, .. } => is_written[usize::from(*reg)] = true,
            _ => {}
        }
    }

    is_read.into_iter().zip(is_written).map(|(is_read, is_written)| is_read && is_written).collect()
}

//! The `calculations` and `checksums` of the JSON.
//!
//! A *calculation* is a hash algorithm with its list of inputs. The `hash` primitive refers to one by its name, and so
//! does a *checksum*, which adds the field that the result is compared with after the parser, or written to before the
//! deparser.
//!
//! The JSON is p4c's output for BMv2, P4's reference switch. The calculations are read before any code is generated.
//! `gen_checksums` is called twice, and appends the instructions for one of the two places. `context` names the JSON's
//! object in errors. A *varbit* is a header's field of variable length.

use num_bigint::Sign;
use serde_json::Value;

use super::Compiler;
use crate::calc::{Calc, Input};
use crate::error::LoadError;
use crate::hashes::Algo;
use crate::json;
use crate::layout::Part;
use crate::numbers::MAX_WIDTH;
use crate::ops::{ChecksumOp, Op};

/// The two places where v1model computes checksums.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ChecksumStage {
    /// After the parser.
    Verify,
    /// Before the deparser.
    Update,
}

impl Compiler<'_> {
    /// Reads all calculations.
    pub(super) fn read_calculations(&mut self) -> Result<(), LoadError> {
        for calculation in json::list_or_empty(self.root, "calculations", "program")? {
            self.read_calculation(calculation)?;
        }
        Ok(())
    }

    fn read_calculation(&mut self, calculation: &Value) -> Result<(), LoadError> {
        let name = json::text(calculation, "name", "calculation")?;
        let context = format!("calculation {name}");
        let algorithm = read_algorithm(calculation, &context)?;

        let mut inputs = Vec::new();
        let mut has_payload = false;
        for input in json::list(calculation, "input", &context)? {
            match json::text(input, "type", &context)? {
                "field" => inputs.extend(self.field_input(input, &context)?),
                "hexstr" => inputs.extend(constant_inputs(input, &context)?),
                "header" => inputs.extend(self.header_inputs(input, &context)?),
                "payload" => has_payload = true,
                other => return Err(LoadError::unsupported(format!("an input of type {other}"), &context)),
            }
        }

        self.calc_names.insert(name.to_owned(), self.program.calcs.len());
        self.program.calc_names.push(name.to_owned());
        self.program.calcs.push(Calc::new(algorithm, inputs, has_payload));
        Ok(())
    }

    /// The input for a field or varbit; `None` for a field of 0 bits.
    fn field_input(&self, input: &Value, context: &str) -> Result<Option<Input>, LoadError> {
        let layout = &self.builder.layout;
        let (header_name, field_name) = json::pair(json::get(input, "value", context)?, context)?;
        if let Some(header) = layout.varbit(header_name, field_name) {
            let header = &layout.headers[header];
            return Ok(header.varbit.map(|varbit| Input::Varbit(varbit, header.valid)));
        }

        let field = layout.field(header_name, field_name, context)?;
        Ok(if field.width == 0 { None } else { Some(Input::Field(field)) })
    }

    /// The inputs for all fields of a header.
    fn header_inputs(&self, input: &Value, context: &str) -> Result<Vec<Input>, LoadError> {
        let layout = &self.builder.layout;
        let header = &layout.headers[layout.header(json::text(input, "value", context)?, context)?];

        let mut inputs = Vec::new();
        while let Some(part) = header.part_by_number(inputs.len()) {
            inputs.push(match part {
                Part::Field(field) => Input::Field(field),
                Part::Varbit(varbit) => Input::Varbit(varbit, header.valid),
            });
        }
        Ok(inputs)
    }

    /// The index of the calculation `name`.
    pub(super) fn calculation(&self, name: &str, context: &str) -> Result<u16, LoadError> {
        let index = self.calc_names.get(name).ok_or_else(|| LoadError::unknown("calculation", name, context))?;
        u16::try_from(*index).map_err(|_| LoadError::unsupported("more than 65535 calculations", context))
    }

    /// Generates the verification or the update of all checksums, in the order of the JSON.
    pub(super) fn gen_checksums(&mut self, stage: ChecksumStage) -> Result<(), LoadError> {
        let flag = match stage {
            ChecksumStage::Verify => "verify",
            ChecksumStage::Update => "update",
        };

        for checksum in json::list_or_empty(self.root, "checksums", "program")? {
            let context = format!("checksum {}", json::text(checksum, "name", "checksum")?);
            self.builder.context.clone_from(&context);
            if json::text(checksum, "type", &context)? != "generic" {
                return Err(LoadError::unsupported("a checksum of a type other than generic", &context));
            }
            // A JSON of an older version has no such flags, and verifies and updates every checksum.
            if checksum.get(flag).and_then(Value::as_bool).unwrap_or(true) {
                self.gen_checksum(checksum, stage, &context)?;
            }
        }
        Ok(())
    }

    fn gen_checksum(&mut self, checksum: &Value, stage: ChecksumStage, context: &str) -> Result<(), LoadError> {
        let (header_name, field_name) = json::pair(json::get(checksum, "target", context)?, context)?;
        let field = self.builder.layout.field(header_name, field_name, context)?;
        if field.width == 0 {
            return Err(LoadError::unsupported("a checksum of no bits", context));
        }
        let calc = self.calculation(json::text(checksum, "calculation", context)?, context)?;

        // The checksum of an invalid header is not verified. The program may add a condition of its own.
        let skip = self.builder.new_label();
        if stage == ChecksumStage::Verify
            && let Some(validity) = field.valid
        {
            self.builder.jump_if_zero(validity, skip);
        }
        if let Some(condition) = json::optional(checksum, "if_cond") {
            let condition = self.scope(&[], context).parse_condition(condition)?;
            self.builder.gen_jump_unless(&condition, skip)?;
            self.builder.release_temps();
        }

        let ix = self.index_as_u16(self.program.checksums.len(), "checksums")?;
        self.program.checksums.push(ChecksumOp { calc, field });
        self.builder.emit(match stage {
            ChecksumStage::Verify => Op::VerifyChecksum { ix },
            ChecksumStage::Update => Op::UpdateChecksum { ix },
        });
        self.builder.place(skip);
        Ok(())
    }
}

/// The `algo` of a calculation or of an action selector.
pub(super) fn read_algorithm(object: &Value, context: &str) -> Result<Algo, LoadError> {
    let name = json::text(object, "algo", context)?;
    Algo::by_name(name).ok_or_else(|| LoadError::unsupported(format!("the algorithm {name}"), context))
}

/// A constant as inputs of at most 64 bits, the most significant first.
fn constant_inputs(input: &Value, context: &str) -> Result<Vec<Input>, LoadError> {
    let width = json::number(input, "bitwidth", context)?;
    let value = json::as_integer(json::get(input, "value", context)?, context)?;
    let fits = value.sign() != Sign::Minus && value.bits() <= width;
    if width > u64::from(MAX_WIDTH) || !fits {
        return Err(LoadError::invalid(format!("a constant that does not fit {width} bits"), context));
    }

    let mut inputs = Vec::new();
    let mut bits_below = width as u32;
    while bits_below > 0 {
        // The first piece has the bits that do not fill a whole word.
        let piece_width = (bits_below - 1) % 64 + 1;
        bits_below -= piece_width;
        let piece = (&value >> bits_below) % (1u128 << piece_width);
        inputs.push(Input::Const { value: u128::try_from(piece).unwrap_or(0), width: piece_width });
    }
    Ok(inputs)
}

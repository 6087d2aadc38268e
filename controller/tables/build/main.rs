//! Generates the typed tables from `bmv2-configs/gateway.p4info.txtpb`.
//!
//! `p4info` reads the relevant parts of a P4Info, `rules` selects the Rust type of a field, `order` computes the order
//! in which tables are written, `emit` writes the code. Only `rules` depends on names in the P4 program. Anything
//! unsupported in the P4Info stops the build with an explanation.

mod emit;
mod order;
mod p4info;
mod rules;

use std::path::PathBuf;

type Error = Box<dyn std::error::Error>;

fn main() -> Result<(), Error> {
    let here = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?);
    let source = here.join("../../bmv2-configs/gateway.p4info.txtpb");
    let proto = here.join("../../proto");
    println!("cargo:rerun-if-changed={}", source.display());
    println!("cargo:rerun-if-changed={}", proto.join("p4/config/v1").display());

    let text = std::fs::read_to_string(&source)
        .map_err(|e| format!("cannot read {}: {e}; `make p4` writes it", source.display()))?;
    let info = p4info::parse(&text, &proto)?;
    let code = emit::tables(&info)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("tables.rs"), code)?;
    Ok(())
}

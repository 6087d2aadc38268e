//! Compiles the messages and stubs of BF Runtime with protox, so the build needs no protoc.

use std::path::PathBuf;

const SOURCE: &str = "bfrt/bfruntime.proto";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let proto = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../proto");
    println!("cargo:rerun-if-changed={}", proto.join(SOURCE).display());
    tonic_prost_build::configure().compile_fds(protox::compile([SOURCE], [&proto])?)?;
    Ok(())
}

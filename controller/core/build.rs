//! Generates the messages between controllers, and between clusters, with protox, which needs no protoc.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let files = ["../../proto/dmux/peers/v1/peers.proto", "../../proto/dmux/peering/v1/peering.proto"];
    files.iter().for_each(|file| println!("cargo:rerun-if-changed={file}"));
    let descriptors = protox::compile(files, ["../../proto"])?;
    prost_build::Config::new().compile_fds(descriptors)?;
    Ok(())
}

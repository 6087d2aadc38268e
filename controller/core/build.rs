//! Generates the messages between controllers with protox, which needs no protoc.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let file = "../../proto/dmux/peers/v1/peers.proto";
    println!("cargo:rerun-if-changed={file}");
    let descriptors = protox::compile([file], ["../../proto"])?;
    prost_build::Config::new().compile_fds(descriptors)?;
    Ok(())
}

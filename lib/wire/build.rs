//! Generates the control messages with protox, so the build needs no protoc.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let root = "../../proto";
    let files = ["../../proto/dmux/control/v1/control.proto", "../../proto/dmux/control/v1/metalink.proto"];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, [root])?;
    let mut config = prost_build::Config::new();
    // Prost omits these traits for messages that contain a list of messages, but programs rely on them.
    for message in [".dmux.control.v1.ControlMessage", ".dmux.control.v1.PeerPage", ".dmux.control.v1.Rates"] {
        config.type_attribute(message, "#[derive(Eq, Hash)]");
    }
    config.compile_fds(descriptors)?;
    Ok(())
}

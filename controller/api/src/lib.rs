//! The operator API's messages and gRPC stubs (proto/dmux/api/v1: `Dmux`, `Registry` and `Access`).

mod compat;
mod names;
mod parts;
pub mod states;

pub use parts::{Part, collect_stream};

#[doc(hidden)]
pub use {compat::*, names::GatewayNames};

/// Version 1.
#[allow(missing_docs, clippy::all, rust_2018_idioms)]
pub mod v1 {
    tonic::include_proto!("dmux.api.v1");
}

/// Prefix of each call's path.
pub const PACKAGE: &str = "/dmux.api.v1.";
/// Prefix of each call's path for a dry run: the change is only checked. The answer is ABORTED, with [`TRIED_KEY`] in
/// its metadata, and describes what would change. A controller without dry runs has no such service, so it changes
/// nothing.
pub const DRY_RUN_PACKAGE: &str = "/dmux.try.v1.";
/// Metadata key that marks the answer of a dry run; see [`DRY_RUN_PACKAGE`].
pub const TRIED_KEY: &str = "dmux-tried";

/// Descriptors of the API (a `google.protobuf.FileDescriptorSet`), which the server offers by reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/api.binpb"));

#[cfg(test)]
mod tests {
    use std::path::Path;

    #[test]
    fn every_call_has_a_description() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/dmux/api/v1");
        let mut seen = 0;
        for file in std::fs::read_dir(dir).expect("the API's proto files") {
            let path = file.expect("a file").path();
            let text = std::fs::read_to_string(&path).expect("its text");
            let mut before = "";
            for line in text.lines().map(str::trim) {
                if line.starts_with("rpc ") {
                    assert!(before.starts_with("// "), "{}: no comment above `{line}`", path.display());
                    seen += 1;
                }
                before = line;
            }
        }
        assert!(seen >= 9, "only {seen} seen");
    }
}

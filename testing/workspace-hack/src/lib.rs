//! An empty crate that depends on every library of the workspace.
//!
//! Cargo enables only the features that the selected crates ask for. Without this crate, `cargo test -p CRATE` would
//! build some fifty libraries again, each with fewer features. Every crate has this one as a *development* dependency,
//! so applications that use a crate of dmux do not get these libraries.

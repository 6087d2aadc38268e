//! P4Runtime messages, a P4Info index, canonical byte strings, and the client session.
//!
//! | module | content |
//! | --- | --- |
//! | [`client`] | a controller's session with a switch: arbitration, reads, writes, packets |
//! | [`p4info`] | a validated P4Info with indexes by id and by name |
//! | [`p4`] | messages and gRPC stubs (client and server), generated from `proto/p4` |
//! | [`bytestring`] | P4Runtime's byte strings (specification §8.3), canonical and padded |
//! | [`status`] | the per-update results of a Write in a gRPC status (§12.3) |
//! | [`role`] | roles and their configuration (§5.2) |
//! | [`port_state`], [`port_counts`], [`port_faults`], [`port_shaping`] | link state, counters, faults and shapers of a switch's ports, if it reports them |
//! | [`tofino`] | a Tofino program as a device configuration |
//!
//! The crate is independent of any P4 program: names and ids come from its P4Info. A table entry for a program with one
//! table:
//!
//! ```
//! use std::net::Ipv4Addr;
//!
//! use dmux_p4rt::client::insert;
//! use dmux_p4rt::p4::v1::{Action, FieldMatch, TableAction, TableEntry, action, field_match, table_action};
//! use dmux_p4rt::{P4Info, bytestring};
//!
//! let info = P4Info::from_text(
//!     r#"
//!     tables {
//!       preamble { id: 0x02000001 name: "ingress.routes" alias: "routes" }
//!       match_fields { id: 1 name: "dst" bitwidth: 32 match_type: LPM }
//!       action_refs { id: 0x01000001 }
//!       size: 1024
//!     }
//!     actions {
//!       preamble { id: 0x01000001 name: "ingress.forward" alias: "forward" }
//!       params { id: 1 name: "port" bitwidth: 9 }
//!     }
//!     "#,
//! )?;
//! let table = info.table_named("routes").ok_or("no table")?;
//! let forward = info.action_named("forward").ok_or("no action")?;
//! let (dst, port) = (&table.fields[0], &forward.params[0]);
//!
//! // 203.0.113.0/24 -> forward(port=7)
//! let prefix = u32::from(Ipv4Addr::new(203, 0, 113, 0)).into();
//! let prefix = field_match::Lpm { value: bytestring::encode_checked(prefix, dst.bits)?, prefix_len: 24 };
//! let params = vec![action::Param { param_id: port.id, value: bytestring::encode_checked(7, port.bits)? }];
//! let entry = TableEntry {
//!     table_id: table.id,
//!     r#match: vec![FieldMatch {
//!         field_id: dst.id,
//!         field_match_type: Some(field_match::FieldMatchType::Lpm(prefix)),
//!     }],
//!     action: Some(TableAction {
//!         r#type: Some(table_action::Type::Action(Action { action_id: forward.id, params })),
//!     }),
//!     ..Default::default()
//! };
//! let update = insert(entry); // for `Session::write`
//! # assert!(update.entity.is_some());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! `examples/p4runtime_client.rs` connects to a switch and prints its tables.

pub mod bytestring;
pub mod client;
#[doc(hidden)]
pub mod device;
mod election;
pub mod p4info;
pub mod port_counts;
pub mod port_faults;
pub mod port_shaping;
pub mod port_state;
#[doc(hidden)]
pub mod register_cells;
#[doc(hidden)]
pub mod release;
pub mod role;
pub mod status;
pub mod tofino;

pub use election::ElectionId;
pub use p4info::P4Info;
pub use role::{Role, RoleConfig};

/// The messages and gRPC stubs of P4Runtime, generated from `proto/p4`.
#[allow(missing_docs, clippy::all, rust_2018_idioms, rustdoc::all)]
pub mod p4 {
    /// `p4.v1`: the P4Runtime service and its messages.
    pub mod v1 {
        tonic::include_proto!("p4.v1");
    }
    /// The description of a compiled program.
    pub mod config {
        /// `p4.config.v1`: P4Info and its types.
        pub mod v1 {
            tonic::include_proto!("p4.config.v1");
        }
    }
}

/// The serialized `FileDescriptorSet` of [`p4`], for gRPC reflection and for the text format.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/p4runtime.descriptors"));

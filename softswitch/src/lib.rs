//! The embedded switch: a software switch for P4 programs with the v1model architecture. It compiles p4c's BMv2 JSON to
//! machine code and implements P4Runtime.
//!
//! Tests can embed it, without privileges or external processes. Ports in memory connect it to the test:
//!
//! ```
//! use std::time::Duration;
//!
//! use dmux_p4rt::P4Info;
//! use dmux_softswitch::Switch;
//! use dmux_softswitch::pipeline::{ActionCall, EntrySpec, MatchValue};
//! use dmux_softswitch::ports::LinkConfig;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let programs = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/p4runtime_programs");
//! // P4Runtime device id 1; the program reaches the controller through port 510.
//! let switch = Switch::builder(1, 510).start()?;
//! let port1 = switch.add_memory_port(1, &LinkConfig::default())?;
//! let port2 = switch.add_memory_port(2, &LinkConfig::default())?;
//!
//! let p4info = P4Info::from_text(&std::fs::read_to_string(format!("{programs}/portal.p4info.txtpb"))?)?;
//! let json = std::fs::read(format!("{programs}/portal.json"))?;
//! switch.load_pipeline(p4info.raw().clone(), json)?;
//!
//! // A table entry that forwards frames from port 1 to port 2.
//! let pipeline = switch.pipeline().ok_or("no pipeline")?;
//! let program = pipeline.dataplane.program();
//! let table = program.table_by_name("PortalIngress.wire").ok_or("no such table")?;
//! let mut actions = program.tables()[table.0].actions.iter().copied();
//! let action = actions.find(|a| program.actions()[a.0].name == "PortalIngress.send").ok_or("no such action")?;
//! let action = ActionCall { action, args: vec![2] };
//! pipeline.dataplane.insert(table, &EntrySpec { key: vec![MatchValue::Exact(1)], priority: 0, action })?;
//!
//! port1.send(&[0xff; 60]);
//! assert_eq!(port2.receive(Duration::from_secs(5)), Some(vec![0xff; 60]));
//! # Ok(())
//! # }
//! ```
//!
//! `examples/embedded_switch.rs` connects a controller over P4Runtime instead. A switch between network interfaces, as
//! `dmux switch` runs it:
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use dmux_softswitch::Switch;
//! let switch = Switch::builder(1, 510).port("1@veth0".parse()?).start()?;
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:9559").await?;
//! switch.serve(listener, async { tokio::signal::ctrl_c().await.unwrap_or_default() }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! | module | content |
//! | --- | --- |
//! | [`pipeline`] | the compiler from BMv2 JSON to machine code, the packet pipeline, the tables |
//! | [`ports`] | ports: AF_PACKET, AF_XDP, TAP, UDP, memory, files; emulated links; captures |
//! | [`trace`] | selection and output of packet traces |
//! | `entities` | P4Runtime entities: a program with its P4Info, reads and writes |
//! | `saved_registers` | a copy of the registers that outlasts the process |
//! | `shared` | state shared by threads: the running program, port states, the primaries' streams |
//! | `worker`, `workers` | the packet threads |
//! | [`server`] | the P4Runtime server |
//! | [`switch`] | the switch, assembled from these modules |
//! | [`metrics`] | statistics for Prometheus |
//!
//! Each module uses only those above it. The packet threads and the server are independent of each other.

mod compat;
mod entities;
#[doc(hidden)]
pub mod internal;
mod kernel_path;
pub mod metrics;
pub mod pipeline;
pub mod ports;
mod saved_registers;
pub mod server;
mod shared;
pub mod switch;
pub mod trace;
mod worker;
mod workers;

pub use ports::{MemoryPort, PortError, PortId, PortSpec};
pub use switch::{Switch, SwitchBuilder, SwitchError};
pub use workers::MAX_WORKERS;

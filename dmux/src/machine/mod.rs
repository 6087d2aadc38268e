//! One command for each machine: `dmux up`, `invite`, `join` and `down`, and the agent that they start.

pub mod agent_cmd;
mod daemons;
mod files;
pub mod invite_cmd;
pub mod join_cmd;
mod site;
mod start;
mod supervisor;
pub mod up_cmd;

pub use files::Files;
pub(crate) use start::down;

//! BGP-4 (RFC 4271) with the routers of the site: announces this gateway's anycast prefixes. Routes of neighbours are
//! discarded, so that a full table takes no memory.
//!
//! | module | purpose |
//! | --- | --- |
//! | `session` | state machine of a session: timers, back-off, graceful restart (RFC 4724) |
//! | `adj_rib_out` | routes that the neighbour has, and the UPDATEs that it lacks |
//! | `path_attributes` | attributes of these routes |
//! | `message`, `open`, `notification` | formats |
//! | `received_update` | checks of received UPDATEs (RFC 7606) |
//! | `error` | reasons for which a session ends, with their NOTIFICATIONs |
//!
//! This speaker connects and never listens. The kernel refuses connections of neighbours, so there are no collisions
//! (RFC 4271 §6.8), and neighbours may be `passive` or not.

mod adj_rib_out;
mod error;
mod message;
mod notification;
mod open;
mod path_attributes;
mod received_update;
mod session;

#[cfg(test)]
mod tests;

pub use error::SessionError;
pub use notification::Notification;
pub use path_attributes::PathConfig;
pub use received_update::ReceivedRoute;
pub use session::{Action, Session, SessionConfig, State};

//! For the crates of dmux: any release may change it.

pub use crate::admission::Refused;
pub use crate::model::format::{decode, encode};
pub use crate::observed::NOT_EXPIRED;
pub use crate::probing::stamps::ClockUnit;
pub use crate::provisional::Provisional;
pub use crate::site::next_hop_cells::{Reachability, own_cells, routes_by};
pub use crate::{explain, model, plan};

pub mod census {
    pub use crate::groups::census::*;
}

pub mod change_log {
    pub use crate::groups::change_log::*;
}

pub mod messages {
    pub use crate::groups::messages::*;
}

pub mod path_checks {
    pub use crate::path_checks::*;
}

pub mod members {
    pub use crate::groups::member_state::ServerReport;
    pub use crate::groups::records::reported_count;
}

pub mod statistics {
    pub use crate::groups::statistics::*;
}

pub mod lines {
    pub use crate::site::lines::*;
}

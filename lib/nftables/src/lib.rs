//! nftables rules, most of which end with the process. They need no nftables program. `netlink-packet-route` has no
//! messages of netfilter, so they are built here.

mod attributes;
mod expression;
pub mod foreign;
mod matches;
mod message;
mod nf_tables;
pub mod selector;
mod table;

pub use self::expression::Expression;
pub use self::matches::Match;
pub use self::table::{Hook, OwnedRule, Rule, remove_table, replace_table};

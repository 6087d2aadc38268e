//! Rules of nftables: dmux's own, and those of a host's firewall. The daemons of hosts use this. It talks to the kernel
//! by netlink, so it needs no `nft` binary.
//!
//! A *table* has *chains*. A *base chain* gets packets at a *hook* of the kernel's network stack. A chain has *rules*,
//! and a rule is a list of *expressions*, which load a value, compare it, or act on the packet.
//!
//! | module | content |
//! | --- | --- |
//! | `table` | dmux's own tables and their rules; most end with the process |
//! | `expression`, `matches` | the steps of a rule; frequent conditions, each of several steps |
//! | [`foreign`] | reads and changes the chains of other programs |
//! | [`selector`] | the ports and senders that such a rule names |
//! | `message`, `attributes`, `nf_tables` | writing and reading of netlink messages; the kernel's constants |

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

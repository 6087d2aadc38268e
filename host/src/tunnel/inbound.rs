//! `--inbound no`: the kernel drops connections from outside, as home routers do.
//!
//! The rule uses connection tracking. So it also covers a LAN behind this host, and connections survive a restart of the
//! client.

use std::io;

use crate::nftables::{Expression, Hook, OwnedRule};

/// The bit of `ct state new`: `NF_CT_STATE_BIT(IP_CT_NEW)` of linux/netfilter/nf_conntrack_common.h.
const STATE_NEW: u32 = 8;

/// The rule, as long as this exists.
#[derive(Debug)]
pub(super) struct InboundFilter {
    _rule: OwnedRule,
}

impl InboundFilter {
    /// Drops new connections that arrive by a device. Requires CAP_NET_ADMIN, and Linux 5.12 with nftables.
    pub(super) fn new(device: &str, index: u32) -> io::Result<Self> {
        let name = format!("dmux-client-{device}");
        // `iif INDEX ct state new drop`.
        let rule = [
            Expression::Meta(libc::NFT_META_IIF),
            Expression::Compare(libc::NFT_CMP_EQ, &index.to_ne_bytes()),
            Expression::Conntrack(libc::NFT_CT_STATE),
            Expression::Mask(STATE_NEW.to_ne_bytes()),
            Expression::Compare(libc::NFT_CMP_NEQ, &[0; 4]),
            Expression::Drop,
        ];
        Ok(Self { _rule: OwnedRule::new(&name, Hook::Prerouting, &rule)? })
    }
}

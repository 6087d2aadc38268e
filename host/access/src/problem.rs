//! The reason why a connection has no working metalink, for `dmux client status`.
//!
//! `lan.rs` shows each event of the core to [`ReportedProblems`], which remembers the last bad news. When the status is
//! requested, it combines that with the core's present state.
//!
//! The endpoint first *attaches* to a gateway. Then each *connection* claims a *metalink*, a leased link, to one
//! *metanet*, a virtual network. Either step may be refused.

use std::collections::BTreeMap;

use dmux_wire::metalink::MetanetId;
use thiserror::Error;

use super::{EndReason, EndpointCore, Event};
use crate::interface::InterfaceFault;

/// The reason why a metalink is missing, does not work, or is not renewed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum MetalinkProblem {
    #[error(transparent)]
    Interface(InterfaceFault),
    #[error("no gateway answers on the LAN; check that it is an access LAN, and that the gateway's controller runs")]
    NoGateway,
    #[error("the gateway requires a certificate; issue one with `dmux ca endpoint`, and give it with --credentials")]
    NoCertificate,
    #[error("the gateway has refused the metalink: {0}")]
    Refused(String),
    #[error("the metanet's owner has not decided about the metalink yet; the owner runs `dmux metanet admit`")]
    Pending,
    #[error("the gateway was found, but does not answer in VLAN {0}; let the LAN's switches pass that VLAN")]
    NoAnswerInVlan(u16),
    #[error("the metalink has ended, because {0}; it is claimed again")]
    Ended(EndReason),
    #[error(
        "the metalink is unresponsive, and so is its gateway; check the LAN's switches, their VLANs, and the gateway"
    )]
    Silent,
    #[error("the gateway does not answer renewals of the metalink; check that its controller runs")]
    NotRenewed,
}

/// The last reported problem of the attachment and of each metanet, until a later event ends it.
#[derive(Debug, Default)]
pub(super) struct ReportedProblems {
    attachment: Option<MetalinkProblem>,
    metanets: BTreeMap<MetanetId, MetalinkProblem>,
}

impl ReportedProblems {
    /// Records the problem that an event reports, or forgets the one that it ends.
    pub(super) fn record(&mut self, event: &Event) {
        match event {
            Event::Found(_) | Event::Attached { .. } | Event::Lost => self.attachment = None,
            Event::NoCertificate => self.attachment = Some(MetalinkProblem::NoCertificate),
            Event::Refused { metanet, code, text, .. } => {
                let text = if text.is_empty() { format!("{code:?}") } else { text.clone() };
                let problem = MetalinkProblem::Refused(text);
                match metanet {
                    Some(metanet) => self.set(*metanet, problem),
                    None => self.attachment = Some(problem),
                }
            }
            Event::Pending { metanet, .. } => self.set(*metanet, MetalinkProblem::Pending),
            Event::Gone { held, why } => self.set(held.metanet, MetalinkProblem::Ended(*why)),
            Event::Connected(held) | Event::Adjusted(held) | Event::Renewed(held) => {
                self.metanets.remove(&held.metanet);
            }
        }
    }

    fn set(&mut self, metanet: MetanetId, problem: MetalinkProblem) {
        self.metanets.insert(metanet, problem);
    }

    /// The problem of connection `n` on a working interface. `is_silent`: its metalink has failed a check.
    pub(super) fn problem(&self, core: &EndpointCore, n: usize, is_silent: bool) -> Option<MetalinkProblem> {
        if self.attachment.is_some() {
            return self.attachment.clone();
        }

        let reported = self.metanets.get(&core.metanets().nth(n)?).cloned();
        // The pending request, such as a claim or a renewal, had to be repeated.
        let is_unanswered = core.unanswered(n).is_some();
        // `core.gateway()` is `None` unless the endpoint is attached.
        match (core.held(n), core.gateway()) {
            (Some(_), _) if is_silent => Some(MetalinkProblem::Silent),
            (Some(_), _) if is_unanswered => Some(MetalinkProblem::NotRenewed),
            (None, None) => Some(MetalinkProblem::NoGateway),
            // The attachment has worked in untagged frames, but requests travel in the VLAN that the gateway names.
            (None, Some(gateway)) if is_unanswered => Some(MetalinkProblem::NoAnswerInVlan(gateway.provisioned_vid)),
            _ => reported,
        }
    }
}

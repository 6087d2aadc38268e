//! Whether the replicated state admits a remote operator. Pure: the remote API asks at each call.

use dmux_wire::GatewayId;
use rustls_pki_types::CertificateDer;
use thiserror::Error;
use x509_parser::parse_x509_certificate;

use super::{EndedAuthorities, Grant};
use crate::certificates::{Operator, Role};
use crate::internal::is_of_site;
use crate::internal::machines::{MachinesView, Standing};
use crate::model::Model;

/// The reason why an operator is refused. Its text continues "the key of NAME".
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum OperatorRefusal {
    #[error("is revoked")]
    Revoked,
    #[error("is revoked for good, because its machine was removed")]
    Removed,
    #[error("has not joined with the role in its certificate; ask for a token of `dmux invite operator`")]
    NotGranted,
}

/// Checks an operator whose certificate chain the listener of gateway `own` has verified against its file of CAs.
pub(crate) fn check_operator(
    model: &Model,
    own: GatewayId,
    operator: &Operator,
    chain: &[CertificateDer<'_>],
) -> Result<(), OperatorRefusal> {
    let granted = match MachinesView(model).standing(&operator.fingerprint) {
        Standing::Revoked => return Err(OperatorRefusal::Revoked),
        Standing::Removed => return Err(OperatorRefusal::Removed),
        Standing::Trusted(machine) => machine.grants.iter().filter_map(role_of).max(),
        Standing::Unknown => None,
    };
    if granted.is_some() && granted >= operator.role {
        return Ok(());
    }

    // Only a hand-made CA can give a role that the state lacks. The file may still have the CA of a stolen gateway.
    let ended = EndedAuthorities::of(model, own);
    for der in chain {
        let is_from_gateway = parse_x509_certificate(der).is_ok_and(|(_, certificate)| is_of_site(&certificate));
        if is_from_gateway || ended.have_issued(der) {
            return Err(OperatorRefusal::NotGranted);
        }
    }
    Ok(())
}

fn role_of(grant: &Grant) -> Option<Role> {
    let Grant::Operator { role } = grant else { return None };
    role.parse().ok()
}

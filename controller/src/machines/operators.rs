//! Whether the replicated state admits a remote operator. Pure: the remote API asks at each call.
//!
//! TLS has verified the operator's certificate by then. It is refused all the same if its key is revoked, or if its CA
//! is. A certificate from a gateway's own CA also needs a *grant*: the record that the operator's machine has joined
//! with at least that role. A *hand-made* CA, which an administrator has added to the files, needs no such record.

use dmux_wire::GatewayId;
use rustls_pki_types::CertificateDer;
use thiserror::Error;
use x509_parser::parse_x509_certificate;

use super::{Authority, EndedAuthorities, Grant};
use crate::certificates::{Operator, Role};
use crate::internal::is_of_site;
use crate::internal::machines::{MachinesView, Standing};
use crate::internal::model::Model;

/// The reason why an operator is refused. Its text continues "the key of NAME".
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum OperatorRefusal {
    #[error("is revoked")]
    Revoked,
    #[error("is revoked for good, because its machine was removed")]
    Removed,
    #[error("has a certificate of a CA that is revoked or removed; get a new certificate")]
    AuthorityEnded,
    #[error("has not joined with the role in its certificate; ask for a token of `dmux invite operator`")]
    NotGranted,
}

/// Checks an operator whose certificate chain the listener of gateway `own` has verified against its `authorities`.
pub(crate) fn check_operator(
    model: &Model,
    own: GatewayId,
    authorities: &[Authority],
    operator: &Operator,
    chain: &[CertificateDer<'_>],
) -> Result<(), OperatorRefusal> {
    let granted = match MachinesView(model).standing(&operator.fingerprint) {
        Standing::Revoked => return Err(OperatorRefusal::Revoked),
        Standing::Removed => return Err(OperatorRefusal::Removed),
        Standing::Trusted(machine) => machine.grants.iter().filter_map(role_of).max(),
        Standing::Unknown => None,
    };

    // The file may still have the CA of a stolen gateway.
    let ended = EndedAuthorities::with_revoked(model, own, authorities);
    if chain.iter().any(|der| ended.have_issued(der)) {
        return Err(OperatorRefusal::AuthorityEnded);
    }

    // Only a hand-made CA can give a role that the state lacks.
    let is_granted = granted.is_some() && granted >= operator.role;
    let is_from_gateway = |der: &CertificateDer<'_>| parse_x509_certificate(der).is_ok_and(|(_, one)| is_of_site(&one));
    if !is_granted && chain.iter().any(is_from_gateway) {
        return Err(OperatorRefusal::NotGranted);
    }
    Ok(())
}

fn role_of(grant: &Grant) -> Option<Role> {
    let Grant::Operator { role } = grant else { return None };
    role.parse().ok()
}

//! gRPC statuses for the cluster's refusals. A refusal is the reply of the replicated state machine to a command that
//! it does not apply.
//!
//! A refused claim of a rate on a LAN also tells the client, as metadata, what it could ask for instead: a lower rate,
//! or the same at a later time.

use std::fmt::Display;

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::names::GatewayNames;
use crate::internal::model::{Model, Refusal};

/// Metadata key of a refusal: the highest rate that would have been granted, bit/s.
pub const FITS_KEY: &str = "dmux-fits-bit-s";
/// Metadata key of a refusal: when the claim fits, ms since the Unix epoch.
pub const RETRY_AT_KEY: &str = "dmux-retry-at-ms";

/// The status of a request with a wrong value.
pub(super) fn invalid_argument(error: impl Display) -> Status {
    Status::invalid_argument(error.to_string())
}

/// The status of a refusal that may be about a gateway. Refusals are stored, and contain only the gateway's id, which
/// is replaced by its name here.
pub(super) fn status_with_name(model: &Model, refusal: &Refusal) -> Status {
    use Refusal as R;
    let (R::BadGateway { gateway, .. }
    | R::AddressTaken { by: gateway, .. }
    | R::GatewayInUse { gateway, .. }
    | R::NotOwner(gateway)
    | R::GatewayHasAccessLinks { gateway, .. }
    | R::GatewayTaken { gateway, .. }) = refusal
    else {
        return status_of(refusal);
    };

    let status = status_of(refusal);
    let name = GatewayNames::of(model).name(*gateway);
    Status::new(status.code(), status.message().replacen(&format!("gateway {gateway}"), &format!("gateway {name}"), 1))
}

/// The gRPC status of a refusal. Its metadata has the rate that would have fitted and the time for a retry, if there
/// are any.
pub(crate) fn status_of(refusal: &Refusal) -> Status {
    let mut status = Status::new(code_of(refusal), refusal.to_string());
    let metadata = status.metadata_mut();
    match refusal {
        Refusal::NoRoom { fits, retry_at, .. } | Refusal::NoRoomOnUplink { fits, retry_at } => {
            metadata.insert(FITS_KEY, MetadataValue::from(*fits));
            if let Some(retry_at) = retry_at {
                metadata.insert(RETRY_AT_KEY, MetadataValue::from(*retry_at));
            }
        }
        Refusal::MlisRest { retry_at } => {
            metadata.insert(RETRY_AT_KEY, MetadataValue::from(*retry_at));
        }
        _ => {}
    }
    status
}

fn code_of(refusal: &Refusal) -> Code {
    use Refusal as R;

    match refusal {
        R::UnknownGateway(_)
        | R::NoSuchRegistration
        | R::NoSuchMetanet
        | R::NoSuchAccessLink
        | R::NoSuchMetalink
        | R::NoSuchMachine
        | R::NoSuchGroup => Code::NotFound,
        R::BadConfig(_)
        | R::Peering(_)
        | R::TooManyBuckets(_)
        | R::BadRevocation(_)
        | R::BadMetanet(_)
        | R::BadAccessLink(_)
        | R::BadClaim(_)
        | R::BadGroup(_)
        | R::EntryTooLarge(_)
        | R::BadPrefix(_) => Code::InvalidArgument,
        R::TooManyRevocations(_)
        | R::TooManyMetanets(_)
        | R::TooManyAccessLinks(_)
        | R::TooManyMetalinks(_)
        | R::TooManyGroups(_)
        | R::TooManyEntries(_)
        | R::MlisRest { .. }
        | R::NoRoom { .. }
        | R::NoRoomOnUplink { .. } => Code::ResourceExhausted,
        R::NotAdmitted(_) | R::NoLongerAdmitted => Code::PermissionDenied,
        // Another change came first, or the switch cannot take it: the client must read the state again before it
        // retries.
        R::ConfigVersion { .. } | R::GatewayTaken { .. } | R::NotProgrammed(_) => Code::Aborted,
        _ => Code::FailedPrecondition,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::model::{Command, Gateway, Limit};

    #[test]
    fn a_refusal_names_its_gateway() {
        let id = dmux_wire::GatewayId(1);
        let unicast = [192, 0, 2, 1].into();
        let gateway = Gateway { id, name: "berlin".into(), unicast, api: "192.0.2.1:51710".into(), node: 1 };
        let mut model = Model::default();
        model.apply_command(1, &Command::PutGateway { at: 0, gateway });
        let status = status_with_name(&model, &Refusal::GatewayTaken { gateway: id, node: 1 });
        assert_eq!(status.code(), Code::Aborted);
        assert!(status.message().starts_with("gateway berlin belongs to node 1;"), "{status}");
    }

    #[test]
    fn a_refusal_for_lack_of_capacity_contains_the_rate_that_fits() {
        let status = status_of(&Refusal::NoRoom { limit: Limit::Link, fits: 1_234, retry_at: Some(77) });
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().contains("1234 bit/s would fit; short-term leases yield"), "{status}");
        let key = |key| status.metadata().get(key).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
        assert_eq!((key(FITS_KEY), key(RETRY_AT_KEY)), ("1234".into(), "77".into()));
        let status = status_of(&Refusal::NoRoom { limit: Limit::Endpoint, fits: 0, retry_at: None });
        assert!(status.message().contains("this endpoint") && status.metadata().get(RETRY_AT_KEY).is_none());
    }
}

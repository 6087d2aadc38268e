//! Answers of the operator API that may exceed 4 MiB, the default limit of gRPC clients for one message. Stream calls
//! return them in parts. Get calls return them whole, for clients that have raised their limit.

use std::pin::Pin;

use prost::Message;
use tokio_stream::Stream;
use tonic::{Response, Status};

/// Size at which a part is closed, in bytes. No item of a list is longer than 100 KB.
const PART_SIZE: usize = 256 << 10;

/// An answer in parts.
pub(crate) type Parts<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;

/// Streams messages. Each is made when the client takes it, so few are in memory at a time.
pub(crate) fn stream<M: Send + 'static>(parts: impl Iterator<Item = M> + Send + 'static) -> Response<Parts<M>> {
    Response::new(Box::pin(tokio_stream::iter(parts.map(Ok))))
}

/// Splits a list into messages of about [`PART_SIZE`] bytes. `wrap` makes a message from its items.
pub(crate) fn split_list<T: Message, M>(
    mut items: impl Iterator<Item = T>,
    wrap: fn(Vec<T>) -> M,
) -> impl Iterator<Item = M> {
    std::iter::from_fn(move || {
        let mut list = Vec::new();
        let mut bytes = 0;
        while bytes < PART_SIZE
            && let Some(item) = items.next()
        {
            bytes += item.encoded_len();
            list.push(item);
        }
        if list.is_empty() { None } else { Some(wrap(list)) }
    })
}

#[cfg(test)]
mod tests {
    use dmux_api::v1::{
        Gateway, Gateways, Metalink, MetalinkName, MetanetName, Revocation, Revocations, Router, Routers,
    };

    use super::*;
    use crate::api::access::service::MAX_PAGE;
    use crate::internal::model::{MAX_GATEWAY_NAME, MAX_GATEWAYS, MAX_LINK_NAME, MAX_REVOCATION_NOTE, MAX_REVOCATIONS};

    /// The default limit of gRPC clients for one message.
    const MAX_MESSAGE: usize = 4 << 20;

    fn routers(count: u32) -> impl Iterator<Item = Router> {
        (0..count).map(|index| Router { index, name: "x".repeat(100), ..Router::default() })
    }

    #[test]
    fn parts_are_small_and_together_contain_the_list() {
        let parts: Vec<Routers> =
            split_list(routers(50_000), |routers| Routers { routers, silent: Vec::new() }).collect();
        assert!(parts.len() > 10 && parts.iter().all(|part| part.encoded_len() < 2 * PART_SIZE), "{}", parts.len());
        assert!(parts.into_iter().flat_map(|part| part.routers).eq(routers(50_000)));
        assert_eq!(split_list(routers(0), |routers| Routers { routers, silent: Vec::new() }).count(), 0);
    }

    /// Calls without a Stream variant, with the longest answers that the model allows.
    #[test]
    fn the_longest_single_answers_fit_into_one_message() {
        let text = |length| "x".repeat(length);
        let gateway = Gateway {
            id: u32::MAX,
            name: text(MAX_GATEWAY_NAME),
            address: text(15),
            node: u64::MAX,
            api: text(256),
            role: text(9),
            epoch: u64::MAX,
            rtt_us: Some(u32::MAX),
            reachable: true,
            unasked: true,
            switch: text(12),
            switch_by: u32::MAX,
            silent_ms: Some(u64::MAX),
            drained: true,
            public_addresses: vec![text(253), text(39)],
        };
        assert!(Gateways { gateways: vec![gateway; MAX_GATEWAYS], ..Gateways::default() }.encoded_len() < MAX_MESSAGE);
        let revocation = Revocation { fingerprint: text(64), revoked_at_ms: u64::MAX, note: text(MAX_REVOCATION_NOTE) };
        assert!(Revocations { revocations: vec![revocation; MAX_REVOCATIONS] }.encoded_len() < MAX_MESSAGE);
        let metalink = Metalink {
            id: Some(MetalinkName { gateway: u32::MAX, mli: u32::MAX }),
            cell: u32::MAX,
            link: text(MAX_LINK_NAME),
            port: u32::MAX,
            mac: text(17),
            metanet: Some(MetanetName { protocol: u32::MAX, provider: u32::MAX }),
            rate: u64::MAX,
            lease: text(5),
            until_ms: u64::MAX,
            granted_at_ms: u64::MAX,
            request: u64::MAX,
            yields: true,
            programmed: false,
            not_programmed: String::new(),
            automatic: true,
            renewal_rate: Some(u64::MAX),
        };
        assert!(
            crate::api::v1::MetalinkPage { metalinks: vec![metalink; MAX_PAGE], next: None }.encoded_len()
                < MAX_MESSAGE
        );
    }
}

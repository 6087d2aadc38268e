//! gRPC to other members: messages, connections and authentication. The server side is in `service`.

mod address;
mod append_stream;
mod bodies;
mod gathered_writes;
mod link;
mod member_channel;
mod network;
mod peer_activity;
mod peer_connection;
mod peers;
mod pieces;
mod remote;
mod tls;
mod write_series;

use std::time::Duration;

#[allow(missing_docs, clippy::all, clippy::pedantic, unreachable_pub)]
pub(crate) mod proto {
    tonic::include_proto!("dmux.raft.v1");
}

pub(crate) use address::{address_for_peer, bind, check_addr, is_unspecified};
pub(crate) use bodies::{AppendReply, Candidacy};
pub use link::{Answer, Call, CallFuture, Server, Transport, TransportError};
pub use member_channel::MemberChannel;
pub(crate) use member_channel::{insert_envelope, take_envelope};
pub(crate) use network::Network;
pub(crate) use peer_connection::{Accepted, PeerConnection};
pub(crate) use peers::Peers;
pub(crate) use pieces::{Inbox, MAX_UPLOAD_BYTES, UploadError};
pub(crate) use proto::propose_reply::Outcome;
pub use remote::who_listens;
pub(crate) use remote::{PreVote, Remote};
pub(crate) use tls::{Dialer, chain, server_identity};

/// Maximum message size: an append of 1 MiB, or one entry of the maximum size, with room to spare.
pub(crate) const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// A connection without incoming data for this long gets a keepalive ping.
///
/// With [`KEEPALIVE_TIMEOUT`] this bounds how long a member lags after an outage: TCP's own retransmission would pause
/// for as long as the outage lasted.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(1);
/// A connection without an answer to the ping within this time is closed, and the next call reconnects.
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

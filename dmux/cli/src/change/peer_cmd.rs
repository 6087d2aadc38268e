//! `dmux peer`: peering with the clusters of other operators.

use anyhow::Context;
use clap::{Args, Subcommand};
use dmux_api::v1::{AcceptPeerRequest, DestinationList, InvitePeerRequest, PeerName, PutPeerRequest};
use dmux_wire::text;
use dmux_wire::units::{date, parse_time};

use crate::api_client::{ApiArgs, ChangeArgs, status_error};
use crate::names::with_protocol_number;
use crate::output::{print_line, print_warning};
use crate::pasted_token::{self, PEER_PREFIX};

/// Maximum size of a token on standard input, in bytes.
const MAX_INPUT: u64 = 64 << 10;

/// The empty list on the command line.
const NONE: &str = "none";

/// Peer with another cluster, so that the clients of each get the closest router of both.
///
/// One operator runs `dmux peer invite`, the other `dmux peer accept`. Nothing is shared until each has listed its
/// exports and imports with `dmux peer set`. `dmux get peers` lists the peers.
#[derive(Debug, Args)]
pub struct PeerArgs {
    #[command(subcommand)]
    command: PeerCommand,
}

#[derive(Debug, Subcommand)]
enum PeerCommand {
    /// Print a token with which one other cluster becomes a peer. It is a secret until it is used.
    Invite {
        /// Name of the peer in this cluster [default: its own].
        #[arg(long)]
        name: Option<String>,
        /// Time after which the token expires, at most 30 days.
        #[arg(long, value_name = "TIME", default_value = "24h", value_parser = millis)]
        valid_for: u32,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Become a peer of the cluster that has printed a token. A known peer keeps its settings.
    Accept {
        /// The token, or - to read it from standard input.
        token: String,
        /// Name of the peer in this cluster [default: its own].
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Change what a peer gets and what is taken from it. Omitted options keep their values.
    Set(SetArgs),
    /// End a peering. Both clusters remove the other's routers.
    #[command(alias = "delete")]
    Remove {
        /// Name of the peer.
        peer: String,
        #[command(flatten)]
        api: ChangeArgs,
    },
}

#[derive(Debug, Args)]
struct SetArgs {
    /// Name of the peer.
    peer: String,
    /// All protocols (41 or ipv6) and providers (41:7) whose routers the peer gets, separated by commas, or `none`.
    #[arg(long, alias = "exports", value_name = "LIST", value_delimiter = ',')]
    export: Option<Vec<String>>,
    /// All protocols and providers whose routers are taken from the peer, in the same form. 41:7@FINGERPRINT trusts
    /// only that CA of the peer.
    #[arg(long, alias = "imports", value_name = "LIST", value_delimiter = ',')]
    import: Option<Vec<String>>,
    /// Own routers are preferred unless the peer's are closer by more than this. A new peer has 10ms.
    #[arg(long, value_name = "TIME", value_parser = millis)]
    margin: Option<u32>,
    /// Quota of the peer's routers. A new peer has 4096.
    #[arg(long, value_name = "N")]
    max_routers: Option<u32>,
    /// Time without a connection after which the peer's routers are removed. A new peer has 24h.
    #[arg(long, value_name = "TIME", value_parser = millis)]
    expire_after: Option<u32>,
    #[command(flatten)]
    api: ChangeArgs,
}

/// A time with its unit.
pub fn millis(text: &str) -> Result<u32, String> {
    parse_time(text)?.as_millis().try_into().map_err(|_| "give 30 days at most".to_owned())
}

/// Runs `dmux peer`.
pub(crate) async fn run(args: PeerArgs) -> anyhow::Result<()> {
    match args.command {
        PeerCommand::Invite { name, valid_for, api } => {
            let request = InvitePeerRequest { name: name.unwrap_or_default(), valid_for_ms: valid_for.max(1) };
            let invitation = api.peering().await?.invite_peer(request).await.map_err(status_error)?.into_inner();
            print_line(invitation.token)?;
            let until = date(invitation.expires_at_ms);
            print_warning(format_args!(
                "give this token to the other operator, for `dmux peer accept`; it works once, until {until}"
            ));
            Ok(())
        }
        PeerCommand::Accept { token, name, api } => {
            let token = match token.as_str() {
                "-" => text::read(std::io::stdin(), MAX_INPUT).context("the token cannot be read")?,
                _ => token,
            };
            let token = pasted_token::extract(PEER_PREFIX, &token)?;
            let request = AcceptPeerRequest { token, name: name.unwrap_or_default() };
            let peer = api.peering_patiently().await?.accept_peer(request).await.map_err(status_error)?.into_inner();
            let name = peer.name;
            match peer.exports.is_empty() && peer.imports.is_empty() {
                true => print_line(format_args!(
                    "{name} is a peer; each operator now lists what is shared, as in `dmux peer set {name} --export 41 --import 41`"
                )),
                false => print_line(format_args!("{name} is a peer again, with its exports and imports")),
            }
        }
        PeerCommand::Set(args) => set(args).await,
        PeerCommand::Remove { peer, api } => {
            api.peering().await?.remove_peer(PeerName { name: peer.clone() }).await.map_err(status_error)?;
            print_line(format_args!("peer {peer} is removed, with its routers"))
        }
    }
}

async fn set(SetArgs { peer, export, import, margin, max_routers, expire_after, api }: SetArgs) -> anyhow::Result<()> {
    let list = |given: Vec<String>| {
        let is_entry = |entry: &String| !entry.trim().is_empty() && !entry.eq_ignore_ascii_case(NONE);
        DestinationList {
            destinations: given.into_iter().filter(is_entry).map(|entry| with_protocol_number(entry.trim())).collect(),
        }
    };
    let request = PutPeerRequest {
        name: peer,
        exports: export.map(list),
        imports: import.map(list),
        margin_ms: margin,
        max_routers,
        expire_after_ms: expire_after,
    };
    let peer = api.peering().await?.put_peer(request).await.map_err(status_error)?.into_inner();
    let text = |list: &[String]| if list.is_empty() { NONE.to_owned() } else { list.join(", ") };
    print_line(format_args!("peer {}: exports {}; imports {}", peer.name, text(&peer.exports), text(&peer.imports)))
}

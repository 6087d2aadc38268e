//! A machine's side of the exchange with a site (a gateway), for `dmux join` and the agent.
//!
//! The machine connects by TLS with a self-signed certificate, which only proves its key. It accepts the site if the
//! key of that site's CA is among those that it knows, from its token or from an earlier answer. Then it sends one
//! request in JSON, and reads one answer.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use super::additions::{Additions, FullRequest};
use super::decision::REMOVED;
use super::{Answer, JOIN_PORT, MAX_MESSAGE, Refused, Request, issuer};
use crate::internal::model::Fingerprint;
use crate::peering::Connection;
use crate::peering::tls::{Tls, connect};
use crate::registration::chain::certificate_fingerprint;

/// Time for each step that takes one round trip: the lookup of a name, TCP's handshake, and that of TLS.
const STEP_WITHIN: Duration = Duration::from_secs(3);
/// The head start of a name's IPv4 addresses over its IPv6 addresses. A gateway that joins should connect over IPv4,
/// because the source of its connection becomes its address in the cluster unless it names another.
const IPV4_HEAD_START: Duration = Duration::from_millis(300);
/// Time for the answer. It is longer than the deadline of the proposal that the site may have to make.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
/// Maximum addresses of one name that are tried: both families of the most sites that a network can have.
const MAX_ADDRESSES: usize = 24;

/// A machine's TLS identity for calling sites.
#[derive(Clone)]
pub struct Caller(Tls);

impl Caller {
    /// `key_pem` is the machine's private key.
    pub fn new(key_pem: &str) -> io::Result<Self> {
        let key = issuer::parse_key(key_pem)?;
        let certificate = rcgen::CertificateParams::default().self_signed(&key).map_err(io::Error::other)?;
        super::tls(certificate.into(), &key).map(Self)
    }

    /// Asks the site at an address or name, if it has one of these authorities. A name may list other hosts, too.
    pub async fn ask(
        &self,
        host: &str,
        authorities: &BTreeSet<Fingerprint>,
        request: &Request,
    ) -> Result<Answer, Refused> {
        ask_with(self, host, authorities, request, &Additions::default()).await
    }

    /// A connection to the first address of a host that proves one of these authorities.
    async fn connect(&self, host: &str, authorities: &BTreeSet<Fingerprint>) -> Result<Connection, Refused> {
        let found = timeout(STEP_WITHIN, lookup_host((host, JOIN_PORT))).await;
        let found = found.map_err(|_| no_site_answers(host, "the DNS does not answer"))?;
        let addresses = found.map_err(|error| no_site_answers(host, &error.to_string()))?;
        let addresses: Vec<_> = addresses.take(MAX_ADDRESSES).collect();

        // All addresses are tried at the same time, and the first site of this network wins.
        let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
        let mut attempts = FuturesUnordered::new();
        for address in addresses {
            attempts.push(async move {
                if has_ipv4 && address.is_ipv6() {
                    sleep(IPV4_HEAD_START).await;
                }
                self.dial(address).await
            });
        }

        let mut refusal = None;
        while let Some(attempt) = attempts.next().await {
            let why = match attempt {
                Ok((connection, key)) if authorities.contains(&key) => return Ok(connection),
                Ok(_) => Refused::Unavailable(format!(
                    "{host}:{JOIN_PORT} is a gateway of another network; ask its operator for a token"
                )),
                Err(why) => no_site_answers(host, &why),
            };
            // A site of another network is the most telling failure, and is kept. Otherwise the last failure is
            // reported, because the first is often only that an address family has no route.
            if !matches!(refusal, Some(Refused::Unavailable(_))) {
                refusal = Some(why);
            }
        }
        Err(refusal.unwrap_or_else(|| no_site_answers(host, "the name has no address")))
    }

    /// A connection, and the authority that the other side has proved.
    async fn dial(&self, address: SocketAddr) -> Result<(Connection, Fingerprint), String> {
        let began = Instant::now();
        let tcp = timeout(STEP_WITHIN, connect(&address.to_string())).await.map_err(|_| "no answer")?;
        let tcp = tcp.map_err(|error| error.to_string())?;

        // The site has answered. On a slow line, TLS gets more time, in proportion to TCP's handshake.
        let within = STEP_WITHIN + 2 * began.elapsed();
        let connection = timeout(within, self.0.secure(tcp)).await.map_err(|_| "no answer")??;

        let certificate = connection.chain.first().ok_or("it shows no certificate")?;
        let (key, _) = certificate_fingerprint(certificate).map_err(|why| why.to_string())?;
        Ok((connection, key))
    }
}

fn no_site_answers(host: &str, why: &str) -> Refused {
    let place = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    Refused::Unreachable(format!("{place}:{JOIN_PORT}: {why}"))
}

/// As [`Caller::ask`], with the later parts of a request.
pub async fn ask_with(
    caller: &Caller,
    host: &str,
    authorities: &BTreeSet<Fingerprint>,
    request: &Request,
    additions: &Additions,
) -> Result<Answer, Refused> {
    let mut connection = caller.connect(host, authorities).await?;

    let additions = &Additions { version: dmux_metrics::build_info::VERSION.to_owned(), ..additions.clone() };
    let exchange = async {
        connection.send_bytes(&serde_json::to_vec(&FullRequest { request, additions }).unwrap_or_default()).await?;
        connection.receive_bytes(MAX_MESSAGE).await
    };
    let answer = timeout(ANSWER_WITHIN, exchange).await.map_err(|_| no_site_answers(host, "no answer"))?;
    let answer = answer.map_err(|why| no_site_answers(host, &why.text))?;
    serde_json::from_slice(&answer)
        .map_err(|_| Refused::Unavailable(format!("{host}:{JOIN_PORT} runs a later release; upgrade dmux here")))?
}

/// The authority of the site at an address. `None` if no site answers there in time.
pub async fn identify(caller: &Caller, address: IpAddr, within: Duration) -> Option<Fingerprint> {
    let (_, key) = timeout(within, caller.dial((address, JOIN_PORT).into())).await.ok()?.ok()?;
    Some(key)
}

/// Whether a site says that the asking machine has been removed. A released refusal has only its text to tell that.
pub fn is_removal(refusal: &Refused) -> bool {
    matches!(refusal, Refused::Final(text) if text.starts_with(REMOVED))
}

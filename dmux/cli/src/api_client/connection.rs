//! A connection to the first controller that answers, with errors that name a wrong port.

use std::error::Error;
use std::net::Ipv6Addr;
use std::pin::Pin;
use std::sync::{Arc, Once};
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use dmux_api::v1::GetRequest;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::{DRY_RUN_PACKAGE, PACKAGE};
use dmux_controller::api::{NO_QUORUM_KEY, OUTCOME_UNKNOWN, is_change};
use hyper_util::client::legacy::connect::HttpConnector;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response, Uri};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Status};

use crate::output::{error_text, print_warning};

/// Timeout of a call. The controller queries its peers within that time.
pub const DEADLINE: Duration = Duration::from_secs(5);
/// Default ports of the API, without and with TLS.
pub(super) const LOCAL_PORT: u16 = 51710;
const REMOTE_PORT: u16 = 51711;
/// Time after which the next controller is tried beside one that has not answered.
const NEXT_AFTER: Duration = Duration::from_millis(200);
/// Interval of pings during a call, so that a stream of events ends when its controller is gone.
const KEEPALIVE: Duration = Duration::from_secs(5);

const NO_QUORUM: &str = "no quorum: the controller answers from its own copy of the state, and changes fail; `dmux get nodes` shows which nodes are missing";

/// The address with the default port, unless it has one.
pub(super) fn with_port(address: &str, has_tls: bool) -> String {
    let port = if has_tls { REMOTE_PORT } else { LOCAL_PORT };
    match address.parse::<Ipv6Addr>() {
        Ok(_) => format!("[{address}]:{port}"),
        Err(_) if address.contains(':') && !address.ends_with(']') => address.to_owned(),
        Err(_) => format!("{address}:{port}"),
    }
}

/// A connection to a controller.
#[derive(Clone)]
pub struct Connection {
    channel: Channel,
    address: Arc<str>,
    has_tls: bool,
    /// Whether calls are dry runs.
    pub(super) is_dry_run: bool,
}

impl Connection {
    /// Connects to the first of the addresses that answers. Calls time out after `deadline`.
    pub(super) async fn open(
        addresses: Vec<String>,
        tls: Option<ClientTlsConfig>,
        deadline: Duration,
    ) -> anyhow::Result<Self> {
        let has_others = addresses.len() > 1;
        let mut waiting = addresses.into_iter();
        let mut attempts = JoinSet::new();
        let mut failures = Vec::new();
        loop {
            if let Some(address) = waiting.next() {
                attempts.spawn(Self::try_one(address, tls.clone(), deadline, has_others));
            }
            match tokio::time::timeout(NEXT_AFTER, attempts.join_next()).await {
                Ok(Some(attempt)) => match attempt? {
                    Ok(connection) => return Ok(connection),
                    Err(error) => failures.push(error_text(&error)),
                },
                Ok(None) => return Err(anyhow!("{}", failures.join("; "))),
                Err(_) => {}
            }
        }
    }

    async fn try_one(
        address: String,
        tls: Option<ClientTlsConfig>,
        deadline: Duration,
        has_others: bool,
    ) -> anyhow::Result<Self> {
        let has_tls = tls.is_some();
        let scheme = if has_tls { "https" } else { "http" };
        let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))
            .with_context(|| format!("--api {address}: give HOST:PORT of a controller's API"))?
            .http2_keep_alive_interval(KEEPALIVE)
            .timeout(deadline);
        if let Some(tls) = tls {
            endpoint = endpoint.tls_config(tls)?;
        }
        let connected = async {
            let channel = endpoint.connect_with_connector(tcp()).await;
            let channel = channel.map_err(|error| connection_error(&address, has_tls, &error))?;
            let connection = Self { channel, address: address.as_str().into(), has_tls, is_dry_run: false };
            // The kernel accepts connections for a controller that hangs.
            if (has_others || deadline > DEADLINE) && !connection.is_controller().await {
                if let Some(status) = connection.wrong_port().await {
                    return Err(anyhow!("{}", status.message()));
                }
                return Err(anyhow!("{address} is not a controller's API"));
            }
            Ok(connection)
        };
        let late = || anyhow!("the controller at {address} did not answer within {} s", DEADLINE.as_secs());
        tokio::time::timeout(DEADLINE, connected).await.map_err(|_| late())?
    }

    /// Whether a call that all releases have is answered, or refused for the operator's certificate.
    async fn is_controller(&self) -> bool {
        let answer = DmuxClient::new(self.channel.clone()).get_config(GetRequest::default()).await;
        answer.err().is_none_or(|status| matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied))
    }

    /// The error about an address at which no controller's API is. `None` if one is, or if it hangs.
    async fn wrong_port(&self) -> Option<Status> {
        let status = DmuxClient::new(self.channel.clone()).get_config(GetRequest::default()).await.err()?;
        let address = &self.address;
        let ports = format!("give the port of `[api] listen`, by default {LOCAL_PORT}");
        let text = match status.code() {
            _ if status.message().contains("envelope") => {
                format!("{address} is the port at which controllers talk to each other; {ports}")
            }
            Code::Unimplemented => format!("{address} is another gRPC server, such as a switch; {ports}"),
            _ if is_timeout(&status) => return None,
            // A server with another protocol closes the connection, or its first answer is no frame of HTTP/2.
            Code::Unknown | Code::Internal | Code::Cancelled if !self.has_tls => format!(
                "{address} does not speak gRPC without TLS; {ports}. The remote API needs a certificate: --context, see \
                 `dmux context create`"
            ),
            Code::Unknown | Code::Internal | Code::Cancelled | Code::Unavailable if self.has_tls => format!(
                "{address} refuses the operator's certificate ({}); give a context with one of the CA in its [api.remote]",
                root_cause(&status)
            ),
            _ => return None,
        };
        Some(Status::failed_precondition(text))
    }
}

/// The API's port is among those that Linux gives to clients. So a command that waits for a controller now and then connects
/// to itself, and without SO_REUSEADDR the remains of that connection would keep the controller from starting for a minute.
fn tcp() -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_reuse_address(true);
    tcp
}

fn connection_error(address: &str, has_tls: bool, error: &tonic::transport::Error) -> anyhow::Error {
    let cause = root_cause(error);
    if !has_tls {
        return anyhow!(
            "no controller answers at {address}: start one (`dmux up`, `dmux controller --config …`, or `dmux lab --hold`), \
             join a network (`dmux join`), or give another address with --api: {cause}"
        );
    }
    match cause.contains("corrupt message") {
        true => {
            anyhow!("{address} does not speak TLS; give the port of `[api.remote] listen`, by default {REMOTE_PORT}")
        }
        false => anyhow!("{address} refuses the connection: {cause}"),
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut TaskContext<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if self.is_dry_run {
            // A call without a dry run gets the default path, which no service has, so that it changes nothing.
            *request.uri_mut() = dry_run_uri(request.uri()).unwrap_or_default();
        }
        let path = request.uri().path();
        let is_change = !self.is_dry_run && is_change(path);
        // These answers have their own warning.
        let reports_quorum = ["/GetNodes", "/GetStatus", "/Backup"].iter().any(|call| path.ends_with(call));
        let response = self.channel.call(request);
        let connection = self.clone();
        Box::pin(async move {
            let response = response.await;
            let is_suspect = match &response {
                Ok(response) => Status::from_header_map(response.headers()).is_some_and(|status| {
                    status.code() == Code::Unimplemented || status.message().contains("envelope")
                }),
                Err(error) => !is_timeout(error),
            };
            if is_suspect && let Some(status) = connection.wrong_port().await {
                return Ok(status.into_http());
            }
            match response {
                Err(error) if is_change => Ok(unknown_outcome(&error).into_http()),
                Ok(response) if !reports_quorum && response.headers().contains_key(NO_QUORUM_KEY) => {
                    static WARNED: Once = Once::new();
                    WARNED.call_once(|| print_warning(NO_QUORUM));
                    Ok(response)
                }
                other => other,
            }
        })
    }
}

/// The error of a change without an answer. The controller may have received it.
fn unknown_outcome(error: &tonic::transport::Error) -> Status {
    Status::unavailable(format!("the controller did not answer ({}). {OUTCOME_UNKNOWN}", root_cause(error)))
}

/// The path of a call's dry run.
fn dry_run_uri(call: &Uri) -> Option<Uri> {
    let name = call.path().strip_prefix(PACKAGE)?;
    let mut uri = call.clone().into_parts();
    uri.path_and_query = Some(format!("{DRY_RUN_PACKAGE}{name}").parse().ok()?);
    Uri::from_parts(uri).ok()
}

/// Whether a call has reached its deadline. tonic has the same code for a closed connection.
pub(super) fn is_timeout(error: &dyn Error) -> bool {
    root_cause(error).contains("Timeout expired")
}

/// The root cause, because the errors above it are generic.
fn root_cause(error: &dyn Error) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_needs_no_port() {
        let plain = ["localhost", "a:1", "::1", "[::1]", "[::1]:1"].map(|address| with_port(address, false));
        assert_eq!(plain, ["localhost:51710", "a:1", "[::1]:51710", "[::1]:51710", "[::1]:1"]);
        assert_eq!(with_port("berlin.example", true), "berlin.example:51711");
    }
}

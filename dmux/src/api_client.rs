//! Connections to a controller's operator API.

use std::error::Error;
use std::ops::Deref;
use std::path::Path;
use std::pin::Pin;
use std::sync::Once;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};
use dmux_api::v1::GetRequest;
use dmux_api::v1::access_client::AccessClient;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::groups_client::GroupsClient;
use dmux_api::v1::metanet_service_client::MetanetServiceClient;
use dmux_api::v1::nodes_client::NodesClient;
use dmux_api::v1::registry_client::RegistryClient;
use dmux_api::{DRY_RUN_PACKAGE, PACKAGE, TRIED_KEY};
use dmux_controller::api::{NO_QUORUM_KEY, OUTCOME_UNKNOWN, is_change};
use dmux_controller::certificates::{Expiry, Operator, Pem, check_pair};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use thiserror::Error;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response, Uri};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::ca_cmd::{CA_CERTIFICATE_FILE, OPERATOR_CERTIFICATE_FILE, OPERATOR_KEY_FILE};
use crate::contexts::{Context, Contexts};
use crate::input::{read_text, unix_now};
use crate::output::print_warning;

/// Default API address: the controller of this machine.
const DEFAULT_API: &str = "127.0.0.1:51710";

/// Timeout of a call. The controller queries its peers within that time.
pub const DEADLINE: Duration = Duration::from_secs(5);

/// Interval of pings during a call, so that a stream of events ends when its controller is gone.
const KEEPALIVE: Duration = Duration::from_secs(20);

/// Maximum size of a message. Controllers of earlier releases do not stream long answers.
const MAX_MESSAGE: usize = 256 << 20;

const NO_QUORUM: &str = "no quorum: the controller answers from its own copy of the state, and changes wait; `dmux get nodes` shows which nodes are missing";

/// Output formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Text.
    Table,
    /// All fields as JSON, for programs.
    Json,
}

/// Options of commands that query a controller.
#[derive(Debug, Clone, Args)]
pub struct ApiArgs {
    /// API address of any controller of the cluster [default: the current context's, or else 127.0.0.1:51710].
    #[arg(long, env = "DMUX_API", value_name = "HOST:PORT", global = true)]
    api: Option<String>,
    /// Remote controller to use instead of --api, by its name in `dmux context list`.
    #[arg(long, env = "DMUX_CONTEXT", value_name = "NAME", global = true)]
    context: Option<String>,
    /// Show what the cluster would change, and change nothing.
    #[arg(long, global = true, hide = true)]
    dry_run: bool,
}

/// Options of commands that change the cluster's state. Their help shows `--dry-run`, which the other commands accept
/// only for compatibility.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("dry_run", |dry_run| dry_run.hide(false)))]
pub struct ChangeArgs {
    #[command(flatten)]
    api: ApiArgs,
}

impl Deref for ChangeArgs {
    type Target = ApiArgs;

    fn deref(&self) -> &ApiArgs {
        &self.api
    }
}

/// Request for a linearizable read, before the object is changed and written back.
pub const LINEARIZABLE_READ: GetRequest = GetRequest { local: false, gateway: 0, up_to_date: true };

/// A connection to a controller.
#[derive(Clone)]
pub struct Connection {
    channel: Channel,
    /// Whether calls are dry runs.
    is_dry_run: bool,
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
        // The list of nodes has its own warning, and a backup its own.
        let reports_quorum = path.ends_with("/GetNodes") || path.ends_with("/Backup");
        let response = self.channel.call(request);
        Box::pin(async move {
            match response.await {
                Err(error) if is_change => Ok(unknown_outcome(error).into_http()),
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
fn unknown_outcome(error: tonic::transport::Error) -> tonic::Status {
    let why = status_error(tonic::Status::from_error(Box::new(error)));
    tonic::Status::unavailable(format!("{why}. {OUTCOME_UNKNOWN}"))
}

/// The path of a call's dry run.
fn dry_run_uri(call: &Uri) -> Option<Uri> {
    let name = call.path().strip_prefix(PACKAGE)?;
    let mut uri = call.clone().into_parts();
    uri.path_and_query = Some(format!("{DRY_RUN_PACKAGE}{name}").parse().ok()?);
    Uri::from_parts(uri).ok()
}

/// Result of a dry run. Not a failure: `main` prints it and exits with success.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct DryRunResult(String);

impl ApiArgs {
    /// A controller by its API address.
    pub fn at(api: String) -> Self {
        Self { api: Some(api), context: None, dry_run: false }
    }

    /// Whether `--dry-run` is given.
    pub fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    /// Whether the controller is remote, so that it is reachable only through its context.
    pub fn is_remote(&self) -> bool {
        self.context().ok().flatten().is_some()
    }

    fn context(&self) -> anyhow::Result<Option<Context>> {
        match (&self.context, &self.api) {
            (Some(name), _) => Contexts::read()?.get(Some(name)),
            (None, Some(_)) => Ok(None),
            (None, None) => Contexts::in_use(),
        }
    }

    /// The same controller, regardless of a later `dmux context use`.
    pub fn pinned(&self) -> anyhow::Result<Self> {
        Ok(match self.context()? {
            None => Self::at(self.address()),
            Some(_) if self.context.is_some() => Self { api: None, context: self.context.clone(), dry_run: false },
            Some(_) => Self { api: None, context: Contexts::read()?.current, dry_run: false },
        })
    }

    /// The option that selects this controller on a command line.
    pub fn option(&self) -> String {
        match &self.context {
            Some(name) => format!("--context={name}"),
            None => format!("--api={}", self.address()),
        }
    }

    /// The holder of the context's certificate. `None` for a controller of this machine, which permits everything.
    pub fn operator(&self) -> anyhow::Result<Option<Operator>> {
        let Some(context) = self.context()? else { return Ok(None) };
        let path = context.credentials.join(OPERATOR_CERTIFICATE_FILE);
        let text = read_text(&path).with_context(|| format!("{}: cannot be read", path.display()))?;
        let operator = CertificateDer::from_pem_slice(text.as_bytes()).ok().and_then(|der| Operator::read(&der));
        operator.map(Some).with_context(|| format!("{}: this is not a certificate", path.display()))
    }

    /// API address of the controller, for messages.
    pub fn address(&self) -> String {
        let context = self.context().ok().flatten().map(|context| context.api);
        context.or_else(|| self.api.clone()).unwrap_or_else(|| DEFAULT_API.to_owned())
    }

    /// Connects to the main service. Calls time out after [`DEADLINE`]; streams must have begun by then.
    pub async fn connect(&self) -> anyhow::Result<DmuxClient<Connection>> {
        Ok(DmuxClient::new(self.channel().await?).max_decoding_message_size(MAX_MESSAGE))
    }

    /// Connects to the service for registrations.
    pub async fn registry(&self) -> anyhow::Result<RegistryClient<Connection>> {
        Ok(RegistryClient::new(self.channel().await?))
    }

    /// Connects to the service for access links, metanets and metalinks.
    pub async fn access(&self) -> anyhow::Result<AccessClient<Connection>> {
        Ok(AccessClient::new(self.channel().await?).max_decoding_message_size(MAX_MESSAGE))
    }

    /// Connects to the service for metanet owners.
    pub async fn metanets(&self) -> anyhow::Result<MetanetServiceClient<Connection>> {
        Ok(MetanetServiceClient::new(self.channel().await?))
    }

    /// Connects to the service for anycast groups.
    pub async fn groups(&self) -> anyhow::Result<GroupsClient<Connection>> {
        Ok(GroupsClient::new(self.channel().await?))
    }

    /// Connects to the service for the controllers' cluster.
    pub async fn nodes(&self) -> anyhow::Result<NodesClient<Connection>> {
        Ok(NodesClient::new(self.channel().await?))
    }

    /// Connects without choosing a service.
    pub async fn channel(&self) -> anyhow::Result<Connection> {
        Ok(Connection { channel: self.dial().await?, is_dry_run: self.dry_run })
    }

    async fn dial(&self) -> anyhow::Result<Channel> {
        let address = self.address();
        let remote = self.context()?;
        let scheme = if remote.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))
            .with_context(|| format!("--api {address}: give HOST:PORT of a controller's API"))?
            .connect_timeout(DEADLINE)
            .http2_keep_alive_interval(KEEPALIVE)
            .timeout(DEADLINE);
        let Some(remote) = remote else {
            return endpoint.connect().await.with_context(|| {
                format!(
                    "no controller answers at {address}: start one (`dmux controller --config …`, or `dmux lab --hold`) or give \
                     another address with --api"
                )
            });
        };
        let connected = endpoint.tls_config(tls(&remote.credentials)?)?.connect().await;
        connected.map_err(|error| anyhow!("{address} refuses the connection: {}", root_cause(&error)))
    }
}

/// The operator's certificate, and the CA of the controllers.
fn tls(credentials: &Path) -> anyhow::Result<ClientTlsConfig> {
    let read = |name: &str| -> anyhow::Result<Pem> {
        let path = credentials.join(name);
        let text = read_text(&path).with_context(|| format!("{}: cannot be read", path.display()))?;
        Ok(Pem { name: path.display().to_string(), text })
    };
    let (certificate, key) = (read(OPERATOR_CERTIFICATE_FILE)?, read(OPERATOR_KEY_FILE)?);
    check_pair(&certificate, &key, unix_now())?;
    let warning = Expiry::of(&certificate)?.warning(unix_now());
    // Warn once, because a command may connect more than once.
    static SAID: Once = Once::new();
    if let Some(warning) = warning {
        SAID.call_once(|| print_warning(warning));
    }
    let authority = Certificate::from_pem(read(CA_CERTIFICATE_FILE)?.text);
    Ok(ClientTlsConfig::new().ca_certificate(authority).identity(Identity::from_pem(certificate.text, key.text)))
}

/// The root cause, because the errors above it are generic.
fn root_cause(error: &dyn Error) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

/// Converts a status into an error for the user: its message, without code and metadata.
pub fn status_error(status: tonic::Status) -> anyhow::Error {
    if status.metadata().contains_key(TRIED_KEY) {
        return DryRunResult(status.message().to_owned()).into();
    }
    match status.code() {
        tonic::Code::Unimplemented => anyhow::anyhow!("the controller runs an older release: {}", status.message()),
        tonic::Code::Cancelled | tonic::Code::DeadlineExceeded => {
            anyhow::anyhow!("the controller did not answer within {} s", DEADLINE.as_secs())
        }
        _ if status.message().is_empty() => anyhow::anyhow!("the controller answers: {}", status.code()),
        _ => anyhow::anyhow!("{}", status.message()),
    }
}

/// Serialises an answer as JSON.
pub fn to_json<T: serde::Serialize>(value: &T) -> anyhow::Result<String> {
    serde_json::to_string_pretty(value).context("encoding the answer as JSON")
}

/// An empty table in the style of all commands.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.iter().copied());
    table
}

/// Formats a time in µs as milliseconds.
pub fn micros(us: u32) -> String {
    format!("{:.1} ms", f64::from(us) / 1000.0)
}

//! Connections to a controller's operator API.

mod connection;
mod default_lab;

use std::net::IpAddr;
use std::ops::Deref;
use std::path::Path;
use std::sync::Once;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use dmux_api::TRIED_KEY;
use dmux_api::v1::GetRequest;
use dmux_api::v1::access_client::AccessClient;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::filters_client::FiltersClient;
use dmux_api::v1::groups_client::GroupsClient;
use dmux_api::v1::machines_client::MachinesClient;
use dmux_api::v1::metanet_service_client::MetanetServiceClient;
use dmux_api::v1::nodes_client::NodesClient;
use dmux_api::v1::peering_client::PeeringClient;
use dmux_api::v1::registry_client::RegistryClient;
use dmux_api::v1::settings_client::SettingsClient;
use dmux_api::v1::tables_client::TablesClient;
use dmux_controller::certificates::{Expiry, Operator, Pem, check_pair};
use futures_util::future::BoxFuture;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use thiserror::Error;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use self::connection::with_port;
pub use self::connection::{Connection, DEADLINE};
use crate::contexts::{Context, Contexts};
use crate::held_labs::{Description, FoundLab, LabError};
use crate::input::{read_text, unix_now};
use crate::output::print_warning;
use crate::set_up::ca_cmd::{CA_CERTIFICATE_FILE, OPERATOR_CERTIFICATE_FILE, OPERATOR_KEY_FILE};

/// Default API address: the controller of this machine.
const DEFAULT_API: &str = "127.0.0.1";
/// Timeout of `apply` and `export`, which take longer for more settings, of entries, of `peer accept`, and of a machine's removal.
const LONG_DEADLINE: Duration = Duration::from_secs(600);
/// Timeout of `switch sync` and `switch validate`. A controller waits up to 56 s for another gateway's readings.
const SWITCH_READ_DEADLINE: Duration = Duration::from_secs(60);

/// Maximum size of a message. Controllers of earlier releases do not stream long answers.
const MAX_MESSAGE: usize = 256 << 20;

/// Output formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Text.
    Table,
    /// All fields as JSON, for scripts.
    Json,
}

/// Options of commands that query a controller.
#[derive(Debug, Clone, Args)]
pub struct ApiArgs {
    /// API address of any controller of the cluster. Of several, separated by commas, the first that answers is used
    /// [default: the current context's, or else 127.0.0.1:51710, or a held lab on a machine without a dmux network].
    #[arg(long, env = "DMUX_API", value_name = "HOST[:PORT]", global = true)]
    api: Option<String>,
    /// Remote controllers and the certificate for them, by their name in `dmux context list`.
    #[arg(long, env = "DMUX_CONTEXT", value_name = "NAME", global = true)]
    context: Option<String>,
    /// Show what the cluster would change, and change nothing.
    #[arg(long, global = true, hide = true)]
    dry_run: bool,
    /// Whether a held lab is never the default.
    #[arg(skip)]
    ignores_labs: bool,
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
pub const LINEARIZABLE_READ: GetRequest =
    GetRequest { local: false, gateway: 0, up_to_date: true, with_promises: false };

/// Result of a dry run. Not a failure: `main` prints it and exits with success.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct DryRunResult(String);

impl ApiArgs {
    /// A controller by its API address.
    pub fn at(api: String) -> Self {
        Self::with(Some(api), None)
    }

    /// The controller of these values of `--api` and `--context`.
    pub fn with(api: Option<String>, context: Option<String>) -> Self {
        Self { api, context, dry_run: false, ignores_labs: false }
    }

    /// The same, but never a held lab. A daemon must not serve a lab in place of a controller that starts later.
    pub fn ignoring_labs(self) -> Self {
        Self { ignores_labs: true, ..self }
    }

    /// The same, without the message that names a held lab.
    pub(crate) fn quietly(self) -> Self {
        match self.lab() {
            Ok(Some(lab)) => Self::at(lab.api.clone()),
            _ => self.ignoring_labs(),
        }
    }

    /// Whether a command without options, in this process's environment, would look for a held lab.
    pub fn would_find_labs() -> bool {
        let variable = |name| std::env::var(name).ok();
        Self::with(variable("DMUX_API"), variable("DMUX_CONTEXT")).is_default() && !default_lab::has_real_network()
    }

    /// The held lab that takes the place of this machine's controller.
    fn lab(&self) -> Result<Option<&'static Description>, &'static LabError> {
        if self.ignores_labs || !self.is_default() {
            return Ok(None);
        }
        match default_lab::find() {
            Ok(Some(FoundLab { description, .. })) => Ok(Some(description)),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Fails if the user's labs leave the choice open. Says once which lab is used, if any.
    fn announce_lab(&self) -> anyhow::Result<()> {
        static SAID: Once = Once::new();
        match self.lab() {
            Ok(None) => {}
            Ok(Some(lab)) => SAID.call_once(|| print_warning(format_args!("talking to the held lab {}", lab.name))),
            // This machine's controller may be about to start.
            Err(stale @ LabError::Stale(_)) => SAID.call_once(|| print_warning(stale)),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Whether `--dry-run` is given.
    pub fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    /// Whether the controller is remote, so that it is reachable only through its context.
    pub fn is_remote(&self) -> bool {
        self.context().ok().flatten().is_some()
    }

    /// Whether no option, variable or context names a controller.
    pub(crate) fn is_default(&self) -> bool {
        self.api.is_none() && matches!(self.context_name(), Ok(None))
    }

    /// The name of the context whose certificate is used.
    fn context_name(&self) -> anyhow::Result<Option<String>> {
        if self.context.is_some() {
            return Ok(self.context.clone());
        }
        let Some(api) = &self.api else { return Ok(Contexts::in_use()?.map(|(name, _)| name)) };
        // Only the API of this machine is served without TLS.
        let needs_it = |context: &Context| {
            addresses(api, true).iter().all(|one| !is_loopback(one) || addresses(&context.api, true).contains(one))
        };
        Ok(Contexts::in_use().ok().flatten().filter(|(_, context)| needs_it(context)).map(|(name, _)| name))
    }

    /// The context, with the addresses of `--api` in place of its own.
    fn context(&self) -> anyhow::Result<Option<Context>> {
        let Some(name) = self.context_name()? else { return Ok(None) };
        // DMUX_API is a default, which a named context overrides.
        let is_default =
            |api: &&String| self.context.is_some() && std::env::var("DMUX_API").is_ok_and(|default| default == **api);
        let given = self.api.as_ref().filter(|api| !is_default(api));
        Ok(Contexts::read()?
            .get(Some(&name))?
            .map(|context| Context { api: given.cloned().unwrap_or(context.api), ..context }))
    }

    /// The same controllers, regardless of a later `dmux context use`.
    pub fn pinned(&self) -> anyhow::Result<Self> {
        self.announce_lab()?;
        Ok(Self::with(Some(self.address()), self.context_name()?))
    }

    /// The options that select these controllers on a command line.
    pub fn options(&self) -> Vec<String> {
        let context = self.context.iter().map(|name| format!("--context={name}"));
        context.chain([format!("--api={}", self.address())]).collect()
    }

    /// The holder of the context's certificate. `None` for a controller of this machine, which permits everything.
    pub fn operator(&self) -> anyhow::Result<Option<Operator>> {
        let Some(context) = self.context()? else { return Ok(None) };
        let path = context.credentials.join(OPERATOR_CERTIFICATE_FILE);
        let text = read_text(&path).with_context(|| format!("{}: cannot be read", path.display()))?;
        let operator = CertificateDer::from_pem_slice(text.as_bytes()).ok().and_then(|der| Operator::read(&der));
        operator.map(Some).with_context(|| format!("{}: this is not a certificate", path.display()))
    }

    /// API addresses of the controllers, separated by commas.
    pub fn address(&self) -> String {
        if let Ok(Some(lab)) = self.lab() {
            return lab.api.clone();
        }
        match self.context().ok().flatten() {
            Some(context) => addresses(&context.api, true),
            None => addresses(self.api.as_deref().unwrap_or(DEFAULT_API), false),
        }
        .join(",")
    }

    /// Connects to the main service. Calls time out after [`DEADLINE`]; streams must have begun by then.
    pub async fn connect(&self) -> anyhow::Result<DmuxClient<Connection>> {
        Ok(DmuxClient::new(self.channel().await?).max_decoding_message_size(MAX_MESSAGE))
    }

    /// The same for calls that read a whole switch, possibly several times.
    pub async fn connect_for_switch_reads(&self) -> anyhow::Result<DmuxClient<Connection>> {
        Ok(DmuxClient::new(self.open(SWITCH_READ_DEADLINE).await?).max_decoding_message_size(MAX_MESSAGE))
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

    /// Connects to the service for machines and invitations.
    pub async fn machines(&self) -> anyhow::Result<MachinesClient<Connection>> {
        Ok(MachinesClient::new(self.channel().await?))
    }

    /// The same for a removal, which may have to wait for an election.
    pub async fn machines_patiently(&self) -> anyhow::Result<MachinesClient<Connection>> {
        Ok(MachinesClient::new(self.open(LONG_DEADLINE).await?))
    }

    /// Connects to the service for filters of clients.
    pub async fn filters(&self) -> anyhow::Result<FiltersClient<Connection>> {
        Ok(FiltersClient::new(self.channel().await?))
    }

    /// Connects to the service for the entries of users' tables. Its calls wait for the switches.
    pub async fn tables(&self) -> anyhow::Result<TablesClient<Connection>> {
        Ok(TablesClient::new(self.open(LONG_DEADLINE).await?).max_decoding_message_size(MAX_MESSAGE))
    }

    /// Connects to the service for peers.
    pub async fn peering(&self) -> anyhow::Result<PeeringClient<Connection>> {
        Ok(PeeringClient::new(self.channel().await?).max_decoding_message_size(MAX_MESSAGE))
    }

    /// The same for a call that tries each address of another cluster.
    pub async fn peering_patiently(&self) -> anyhow::Result<PeeringClient<Connection>> {
        Ok(PeeringClient::new(self.open(LONG_DEADLINE).await?))
    }

    /// Connects to the service for `apply` and `export`.
    pub async fn settings(&self) -> anyhow::Result<SettingsClient<Connection>> {
        Ok(SettingsClient::new(self.open(LONG_DEADLINE).await?).max_decoding_message_size(MAX_MESSAGE))
    }

    /// Connects without choosing a service.
    pub async fn channel(&self) -> anyhow::Result<Connection> {
        self.open(DEADLINE).await
    }

    /// Renews the certificate of a context that `dmux join` has made, and its list of controllers.
    async fn renew(&self) -> anyhow::Result<()> {
        let Some((name, Context { credentials, .. })) =
            self.context_name().ok().flatten().zip(self.context().ok().flatten())
        else {
            return Ok(());
        };
        let Some(api) = crate::machine_folder::renew_operator(&credentials).await? else { return Ok(()) };
        let mut all = Contexts::read()?;
        all.contexts.insert(name, Context { api, credentials });
        all.write_to(&crate::contexts::file()?)
    }

    /// Boxed, so that the crates of other commands do not each compile a client of HTTP/2.
    fn open(&self, deadline: Duration) -> BoxFuture<'_, anyhow::Result<Connection>> {
        Box::pin(self.renew_and_connect(deadline))
    }

    async fn renew_and_connect(&self, deadline: Duration) -> anyhow::Result<Connection> {
        self.announce_lab()?;
        if let Err(error) = self.renew().await {
            print_warning(format_args!("the operator's certificate is not renewed: {error:#}"));
        }
        let tls = self.context()?.map(|context| tls(&context.credentials)).transpose()?;
        let addresses = self.address().split(',').map(str::to_owned).collect();
        let mut connection = Connection::open(addresses, tls, deadline).await?;
        connection.is_dry_run = self.dry_run;
        Ok(connection)
    }
}

/// The addresses in a list, each with a port.
fn addresses(list: &str, has_tls: bool) -> Vec<String> {
    list.split(',').map(|address| with_port(address.trim(), has_tls)).collect()
}

fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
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

/// Converts a status into an error for the user: its message, without code and metadata.
pub fn status_error(status: tonic::Status) -> anyhow::Error {
    if status.metadata().contains_key(TRIED_KEY) {
        return DryRunResult(status.message().to_owned()).into();
    }
    match status.code() {
        tonic::Code::Unimplemented if status.message().is_empty() => anyhow::anyhow!(
            "the controller runs an older release, which lacks this command; upgrade and restart it, and the leader"
        ),
        tonic::Code::Unimplemented => anyhow::anyhow!("the controller runs an older release: {}", status.message()),
        tonic::Code::Cancelled if !connection::is_timeout(&status) => {
            anyhow::anyhow!("the controller has closed the connection; it may be restarting")
        }
        tonic::Code::Cancelled | tonic::Code::DeadlineExceeded => {
            anyhow::anyhow!("the controller did not answer within {} s", DEADLINE.as_secs())
        }
        _ if status.message().is_empty() => anyhow::anyhow!("the controller answers: {}", status.code()),
        _ => anyhow::anyhow!("{}", status.message()),
    }
}

/// Serialises an answer as JSON.
pub fn to_json<T: serde::Serialize>(value: &T) -> anyhow::Result<String> {
    serde_json::to_string_pretty(value).context("encoding the response as JSON")
}

/// Formats a time in µs as milliseconds.
pub fn micros(us: u32) -> String {
    format!("{:.1} ms", f64::from(us) / 1000.0)
}

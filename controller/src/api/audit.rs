//! The audit layer: middleware around all services, which logs operators' changes and turns calls into dry runs.
//!
//! ```text
//!   call ─▶ audit layer ─▶ service ─▶ proposal::propose ─▶ the cluster
//!              │  ▲                    │ dry run: a copy of the state, and the plan that follows from it
//!              ▼  └────────────────────┘
//!          audit_log
//! ```
//!
//! The layer sees only a call's path and outcome. The service describes the change, and learns that the call is a dry
//! run, through a task-local variable. A client asks for a dry run by calling the method in the package
//! `DRY_RUN_PACKAGE`.
//!
//! A dry run shows what a change would do, without making it. The layer also marks the answers to calls that are no
//! changes with [`NO_QUORUM_KEY`] while this controller has no quorum.

mod changed_fields;
mod descriptions;
mod dry_run;
mod memberships;

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use dmux_api::{DRY_RUN_PACKAGE, PACKAGE};
use dmux_raft_store::Store;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Request, Response, Uri};

use self::dry_run::{DryRun, MAX_DESCRIPTION};
use self::memberships::RecentMemberships;
use super::audit_log::{AuditLog, LogEntry};
use super::backend;
use crate::actor::clock::WallClock;
use crate::actor::inbox::Input;
use crate::certificates::{Operator, Role};
use crate::config::ConfigFile;
use crate::internal::model::Command;
use crate::replicated::Replicated;
pub(super) use descriptions::describe;

/// Calls that support a dry run. Most propose one command and have no other effect, so `proposal::propose` can try the
/// command instead. `Apply`, `PutEntry` and `RemoveEntries` implement the dry run themselves, and `RemoveMachine` skips
/// the removal of the Raft node in one.
const DRY_RUN_CALLS: [&str; 32] = [
    "AdjustMetalink",
    "Apply",
    "ClaimMetalink",
    "ClearPenalty",
    "DeleteGroup",
    "DeleteMetanet",
    "DeletePrefix",
    "DeleteScope",
    "Drain",
    "DrainGateway",
    "DrainMember",
    "HandOver",
    "InviteMachine",
    "PutAccessLink",
    "PutConfig",
    "PutEntry",
    "PutGroup",
    "PutMetanet",
    "PutPeer",
    "PutPrefix",
    "PutScope",
    "RemoveAccessLink",
    "RemoveEntries",
    "RemoveMachine",
    "RemovePeer",
    "Revoke",
    "RevokeMetalink",
    "SetFilter",
    "SetMemberWeight",
    "Unrevoke",
    "WithdrawGroup",
    "WithdrawInvitation",
];
/// Calls that are no changes by an operator: routers, members and pings make them all the time.
const UNLOGGED_CALLS: [&str; 9] =
    ["AwaitMetalink", "Backup", "Deregister", "Join", "Keepalive", "Leave", "Probe", "Register", "Serve"];
/// The calls among [`UNLOGGED_CALLS`] that are logged all the same, unless they only repeat the last call about their
/// member. A member is a server of an anycast group, and renews its lease by repeating `Join`.
const MEMBER_CALLS: [&str; 2] = ["Join", "Leave"];

/// Metadata key of the answers of a controller that has no quorum.
pub const NO_QUORUM_KEY: &str = "dmux-no-quorum";

/// Whether the call at this path is an operator's change.
#[doc(hidden)]
pub fn is_change(path: &str) -> bool {
    Role::needed_for(path) != Role::Read && !UNLOGGED_CALLS.contains(&method_name(path))
}

/// The last part of a gRPC path, `/PACKAGE.SERVICE/METHOD`.
fn method_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

tokio::task_local! {
    static ACTIVE_CALL: Arc<ActiveCall>;
}

/// The call in progress, if it changes something.
struct ActiveCall {
    dry_run: Option<DryRun>,
    /// The description of the change. It is empty until the service gives one.
    description: Mutex<String>,
}

/// The context of the dry run, if the call in progress is one.
pub(crate) fn dry_run() -> Option<DryRun> {
    ACTIVE_CALL.try_with(|call| call.dry_run.clone()).ok().flatten()
}

/// Makes this command the description in the audit log's entry for the call in progress, unless that has one. A
/// proposal does this by itself, so services need it only where they may reject a command before they propose it.
pub(crate) fn note_command(store: &Store<Replicated>, command: &Command) {
    let lacks_description = ACTIVE_CALL.try_with(|call| call.description.lock().is_empty()) == Ok(true);
    if lacks_description {
        note_change(&store.read(|r| describe(r, command)));
    }
}

/// Describes the change in progress for the audit log. Only the first description counts.
pub(crate) fn note_change(text: &str) {
    // Fails outside of an operator's call, which has no log entry.
    let _ = ACTIVE_CALL.try_with(|call| {
        let mut description = call.description.lock();
        if description.is_empty() {
            description.extend(text.chars().take(MAX_DESCRIPTION));
        }
    });
}

/// Middleware for the services that operators call.
#[derive(Clone)]
pub(crate) struct AuditLayer {
    dry_run: DryRun,
    store: Store<Replicated>,
    wall: WallClock,
    log: AuditLog,
    memberships: Arc<Mutex<RecentMemberships>>,
}

impl AuditLayer {
    pub(crate) fn new(
        config: &watch::Receiver<Arc<ConfigFile>>,
        store: Store<Replicated>,
        wall: &WallClock,
        inputs: mpsc::Sender<Input>,
        log: AuditLog,
    ) -> Self {
        Self {
            dry_run: DryRun { config: config.clone(), inputs },
            store,
            wall: wall.clone(),
            log,
            memberships: Arc::default(),
        }
    }

    /// Wraps the services in this layer.
    pub(crate) fn around<S>(&self, services: S) -> AuditService<S> {
        AuditService { services, layer: self.clone() }
    }

    /// Writes a finished call to the process's log and to the audit log, unless it only repeats the last call about a
    /// member.
    async fn record(&self, entry: LogEntry) {
        let is_about_member = MEMBER_CALLS.contains(&entry.call.as_str());
        if is_about_member && !self.memberships.lock().is_news(&entry) {
            return;
        }

        let LogEntry { by, call, what, refused, .. } = &entry;
        tracing::info!(by, call, what, refused, "an operator's change");
        self.log.record(entry).await;
    }
}

/// Services with the middleware.
#[derive(Clone)]
pub(crate) struct AuditService<S> {
    services: S,
    layer: AuditLayer,
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl<S> Service<Request<Body>> for AuditService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        let is_dry_run = request.uri().path().starts_with(DRY_RUN_PACKAGE);
        let path = ordinary_path(request.uri().path());
        if is_dry_run {
            match uri_for_dry_run(&path) {
                Ok(uri) => *request.uri_mut() = uri,
                Err(status) => return Box::pin(async move { Ok(status.into_http()) }),
            }
        }

        // Only the remote API names its callers.
        let by = request.extensions().get::<Operator>().map(|operator| operator.name.clone()).unwrap_or_default();
        let method = method_name(&path).to_owned();
        let answer = self.services.call(request);
        if !is_change(&path) && !MEMBER_CALLS.contains(&method.as_str()) {
            return Box::pin(with_quorum_mark(answer, self.layer.store.clone()));
        }

        let layer = self.layer.clone();
        let dry_run = if is_dry_run { Some(layer.dry_run.clone()) } else { None };
        let active = Arc::new(ActiveCall { dry_run, description: Mutex::default() });
        // A task of its own, so that a change is completed and logged even if its caller gives up.
        let change = tokio::spawn(async move {
            let response = ACTIVE_CALL.scope(active.clone(), answer).await?;
            if !is_dry_run {
                let failure = Status::from_header_map(response.headers());
                let refused = failure.map(|status| status.message().to_owned()).unwrap_or_default();
                let what = std::mem::take(&mut *active.description.lock());
                layer.record(LogEntry { at_ms: layer.wall.unix_ms(), by, call: method, what, refused }).await;
            }
            Ok(response)
        });
        Box::pin(async move { change.await.unwrap_or_else(|_| Ok(backend::stopping().into_http())) })
    }
}

/// The path at which the services know a call, also if it came as a dry run.
fn ordinary_path(path: &str) -> String {
    match path.strip_prefix(DRY_RUN_PACKAGE) {
        Some(rest) => format!("{PACKAGE}{rest}"),
        None => path.to_owned(),
    }
}

/// The URI of an ordinary path, if that call supports a dry run. All reads do, because they change nothing.
fn uri_for_dry_run(path: &str) -> Result<Uri, Status> {
    let method = method_name(path);
    let is_read = Role::needed_for(path) == Role::Read;
    if !is_read && !DRY_RUN_CALLS.contains(&method) {
        return Err(Status::invalid_argument(format!("{method} has no dry run; omit --dry-run")));
    }
    path.parse().map_err(|_| Status::invalid_argument("no such call"))
}

/// Marks an answer that may be stale, because this controller has no quorum.
async fn with_quorum_mark(
    answer: impl Future<Output = Result<Response<Body>, Infallible>>,
    store: Store<Replicated>,
) -> Result<Response<Body>, Infallible> {
    let mut response = answer.await?;
    if !store.has_quorum() {
        response.headers_mut().insert(NO_QUORUM_KEY, HeaderValue::from_static("yes"));
    }
    Ok(response)
}

//! The port at which machines join, learn of the network, and renew their certificates. Only a join needs a quorum.
//!
//! This file has the IO; `crate::machines::decision` decides who gets what. A connection carries one request and its
//! answer:
//!
//! ```text
//!  handshake ──▶ request ──▶ join, if it has a token ──▶ decision ──▶ certificates ──▶ answer
//! ```
//!
//! The applicant is the other side of a connection, known by the key of its TLS certificate. The issuer is this
//! gateway's CA, which signs the machines' certificates, and which the listener also publishes in the replicated state.
//!
//! A machine's grants are the roles that its token has given it. Its agent is the daemon that makes these requests
//! periodically. This gateway's own machine has an agent, too, whose requests also carry its report for `dmux status`.
//! A request with `leaves` removes the machine instead.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dmux_wire::internal::RouterNotice;
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::{host, removal};
use crate::agent_hop::has_one_address;
use crate::api::audit_log::LogEntry;
use crate::api::backend;
use crate::api::names::invitation_name;
use crate::api::proposal::propose;
use crate::api::services::{DmuxService, GroupsService};
use crate::disk::LastText;
use crate::internal::is_of_site;
use crate::internal::machines::{MachinesView, Standing};
use crate::internal::model::peering::PeeringRefusal;
use crate::internal::model::{Level, Model};
use crate::machines::internal::{
    Additions, Applicant, Certificates, Decision, Denial, FilteredGroups, JoinStep, Responder, check_family,
    check_new_gateway, decide_join,
};
use crate::machines::{
    Answer, EndedAuthorities, Grant, Issuer, Join, MAX_MESSAGE, MachineChange, MachineRefusal, Refused, Request,
    SiteIssuer, pem_blocks, site_authorities,
};
use crate::peering::{Connection, Token};
use crate::registration::chain::{Certificate, certificate_fingerprint};

/// Time from the handshake until the request must be complete.
const REQUEST_WITHIN: Duration = Duration::from_secs(5);
/// Maximum length of a request, except from this gateway's agent, which reports on all tunnels.
const MAX_REQUEST: usize = 16 << 10;
/// Interval of the checks that the replicated state has this gateway's issuer.
const PUBLISH_EVERY: Duration = Duration::from_millis(500);
/// Time in which all controllers load a new gateway's CAs.
const ESTABLISHED_AFTER: Duration = Duration::from_secs(4);

/// The reason why a connection ends without an answer.
#[derive(Debug, Error)]
enum ExchangeError {
    #[error("the client has shown no Ed25519 key")]
    NoKey,
    #[error("the request has not arrived in time")]
    Timeout,
    #[error(transparent)]
    Connection(#[from] PeeringRefusal),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

struct Listener {
    controller: Arc<DmuxService>,
    /// Used only for its handles to the store and the other controllers.
    cluster: Arc<GroupsService>,
    /// The file of the controllers' CAs.
    cluster_authorities: LastText,
    issuer: SiteIssuer,
    /// When this process first saw its issuer in the replicated state. Until [`ESTABLISHED_AFTER`] later, the issuer
    /// replaces no certificate that still works.
    published_at: OnceLock<Instant>,
}

/// Runs until it is dropped.
pub(crate) async fn serve(
    controller: Arc<DmuxService>,
    cluster: Arc<GroupsService>,
    socket: TcpListener,
    issuer: SiteIssuer,
) {
    let listener = Arc::new(Listener {
        controller,
        cluster,
        cluster_authorities: LastText::default(),
        issuer,
        published_at: OnceLock::new(),
    });
    let (accepted, connections) = mpsc::channel(1);
    let handshakes = listener.issuer.tls.clone().listen(socket, accepted);
    tokio::join!(
        handshakes,
        listener.keep_published(),
        host::keep_published(&listener.controller),
        listener.answer_all(connections)
    );
}

impl Listener {
    /// Keeps this gateway's issuer in the replicated state.
    async fn keep_published(&self) {
        loop {
            if let Err(status) = self.publish().await {
                tracing::debug!(why = status.message(), "the gateway's issuer is not published yet");
            }
            sleep(PUBLISH_EVERY).await;
        }
    }

    async fn publish(&self) -> Result<(), Status> {
        let DmuxService { store, config, wall, .. } = &*self.controller;
        let gateway = config.gateway_id();
        let has_one_address = has_one_address(&self.controller.current_config.borrow().site);
        let issuer = Issuer { has_one_address, ..self.issuer.public.clone() };

        let is_published = store.read(|r| r.issuers().any(|known| known == (gateway, &issuer)));
        if is_published {
            self.published_at.get_or_init(Instant::now);
            return Ok(());
        }

        // The cluster's format version must have the command, and this node must own the gateway.
        let may_publish = store.read(|r| r.level() >= Level::V23 && r.is_held_by(gateway, config.node));
        if may_publish {
            propose(
                store,
                MachineChange::PutIssuer { gateway, issuer }.at(wall.unix_ms()),
                self.controller.proposal_deadline(),
            )
            .await?;
        }
        Ok(())
    }

    async fn answer_all(self: &Arc<Self>, mut connections: mpsc::Receiver<Connection>) {
        let mut running = JoinSet::new();
        while let Some(connection) = connections.recv().await {
            while running.try_join_next().is_some() {}

            let listener = self.clone();
            running.spawn(async move {
                let source = connection.source;
                if let Err(error) = listener.exchange(connection).await {
                    // Debug level, because any stranger can cause it.
                    tracing::debug!(?source, %error, "a machine has got no answer");
                }
            });
        }
    }

    /// Reads one request, and sends its answer.
    async fn exchange(&self, mut connection: Connection) -> Result<(), ExchangeError> {
        let applicant = applicant(&connection).ok_or(ExchangeError::NoKey)?;
        let is_own_agent = self.controller.store.read(|r| self.is_own_agent(r, &applicant));

        let max_length = if is_own_agent { MAX_MESSAGE } else { MAX_REQUEST };
        let Ok(received) = timeout(REQUEST_WITHIN, connection.receive_bytes(max_length)).await else {
            return Err(ExchangeError::Timeout);
        };
        let received = received?;
        let mut request: Request = serde_json::from_slice(&received)?;
        // The fields that later releases have added are in the same JSON object.
        let additions: Additions = serde_json::from_slice(&received)?;
        let leaves = additions.leaves;

        // `held` describes the certificates that the machine has, so it has joined before.
        if request.held.is_some() && self.controller.store.read(|r| has_agent(r, &applicant)) {
            self.controller.status_memory.agent_versions.note(applicant.key, &additions.version);
        }
        if is_own_agent && let Some(report) = request.report.take() {
            *self.controller.status_memory.agent_additions.lock() = additions;
            *self.controller.status_memory.agent_report.lock() = Some((Instant::now(), report));
        }

        let answer = if leaves { Err(self.remove(&applicant).await) } else { self.answer(&applicant, &request).await };
        connection.send_bytes(&serde_json::to_vec(&answer)?).await?;
        Ok(())
    }

    fn is_own_agent(&self, model: &Model, applicant: &Applicant) -> bool {
        let Standing::Trusted(machine) = MachinesView(model).standing(&applicant.key) else { return false };
        machine.gateway() == Some(self.controller.config.gateway_id())
    }

    /// Lets the machine join if it has a token, and returns its view of the network, with certificates and further
    /// files.
    async fn answer(&self, applicant: &Applicant, request: &Request) -> Result<Answer, Refused> {
        let DmuxService { store, wall, .. } = &*self.controller;
        if let Some(join) = &request.join {
            self.join(applicant, request, join).await?;
        }

        let responder = Responder {
            issuer: self.issuer.public.fingerprint,
            certificate_lifetime_s: self.issuer.lifetime_s,
            is_established: self.published_at.get().is_some_and(|since| since.elapsed() >= ESTABLISHED_AFTER),
        };
        let now = wall.now();
        // One read, so that the gateways, their CAs and the log index belong together.
        let (decision, authorities, applied) =
            store.read(|r| (responder.decide(r, applicant, request, now), site_authorities(r), r.applied()));
        let Decision { network, certificates } = decision?;

        let (issue, mut files) = match certificates {
            Certificates::Keep(held) => (held, Vec::new()),
            Certificates::Issue { host } => {
                let issued = self.issuer.issue(&network.own, host, now.as_secs());
                issued.map_err(|why| Refused::Final(format!("no certificate can be issued: {why}")))?
            }
        };

        let [of_machines, of_controllers] = authorities;
        files.push(("ca.crt".to_owned(), self.with_hand_made_authorities(of_controllers).await));
        files.push(("operators.crt".to_owned(), of_machines));
        // `network.own` is the asking machine.
        let runs_router = network.own.grants.iter().any(|grant| matches!(grant, Grant::Router { .. }));
        if runs_router && let Ok(notice) = serde_json::to_string(&store.read(|r| MachinesView(r).router_notice())) {
            files.push((RouterNotice::FILE.to_owned(), notice));
        }
        // The file about those of a server's groups that have filters of clients.
        files.extend(store.read(|r| FilteredGroups::of_member(r, &network.own)).into_file());
        Ok(Answer { network, issue, files, applied, has_quorum: store.has_quorum() })
    }

    /// Returns when this replica has the machine with the token's grants.
    async fn join(&self, applicant: &Applicant, request: &Request, join: &Join) -> Result<(), Refused> {
        let DmuxService { store, wall, .. } = &*self.controller;

        // A repeated join needs no quorum, because the gateway that repeats it may be the voter that the quorum lacks.
        if self.join_step(applicant, join) == Ok(JoinStep::Done) {
            return Ok(());
        }

        // The token is checked before a proposal, so that strangers write neither the log nor the audit log.
        backend::catch_up_with_cluster(store, self.controller.proposal_deadline()).await.map_err(refusal_of_join)?;
        let JoinStep::Propose { command, machine } = self.join_step(applicant, join)? else { return Ok(()) };
        check_family(applicant, request, &machine)?;
        store.read(|r| check_new_gateway(r, applicant, request, &machine))?;

        let outcome = propose(store, *command, self.controller.proposal_deadline()).await;
        let invitation = invitation_name(&Token::invitation_of(&join.secret));
        let grants = Grant::labels(&machine.grants);
        let entry = LogEntry {
            at_ms: wall.unix_ms(),
            by: applicant.source.to_string(),
            call: "JoinMachine".to_owned(),
            what: format!("machine {}: joins by invitation {invitation}: {grants}", machine.name),
            refused: outcome.as_ref().err().map_or("", Status::message).to_owned(),
        };
        self.controller.audit_log.record(entry).await;
        outcome.map_err(refusal_of_join)?;

        backend::catch_up_with_cluster(store, self.controller.proposal_deadline()).await.map_err(refusal_of_join)
    }

    /// Removes a machine at its own request. The answer is always a refusal: after a success it is the one that every
    /// removed machine gets.
    async fn remove(&self, applicant: &Applicant) -> Refused {
        let DmuxService { store, wall, .. } = &*self.controller;
        let name = store.read(|r| match MachinesView(r).standing(&applicant.key) {
            Standing::Trusted(machine) => Ok(machine.name.clone()),
            Standing::Revoked => Err(Denial::from(MachineRefusal::Revoked)),
            Standing::Removed => Err(Denial::Removed),
            Standing::Unknown => Err(Denial::Unknown),
        });
        let name = match name {
            Ok(name) => name,
            Err(denial) => return denial.into(),
        };

        let outcome = removal::remove(&self.cluster, applicant.key).await;
        let entry = LogEntry {
            at_ms: wall.unix_ms(),
            by: applicant.source.to_string(),
            call: "RemoveMachine".to_owned(),
            what: match &outcome {
                Ok(reply) if !reply.invitations.is_empty() => {
                    format!("machine {name}: leaves, which withdraws the invitations {}", reply.invitations.join(", "))
                }
                _ => format!("machine {name}: leaves"),
            },
            refused: outcome.as_ref().err().map_or("", Status::message).to_owned(),
        };
        self.controller.audit_log.record(entry).await;
        match outcome {
            Ok(_) => Denial::Removed.into(),
            Err(status) => Refused::Unavailable(status.message().to_owned()),
        }
    }

    fn join_step(&self, applicant: &Applicant, join: &Join) -> Result<JoinStep, Denial> {
        self.controller.store.read(|r| decide_join(r, applicant, join, self.controller.wall.now()))
    }

    /// Appends the controllers' CAs that an operator has made, because a new gateway needs them, too.
    async fn with_hand_made_authorities(&self, mut authorities: String) -> String {
        let DmuxService { store, config, current_config, .. } = &*self.controller;
        let file = current_config.borrow().clone();
        let Some(tls) = &file.cluster.tls else { return authorities };
        // The renewal of certificates reports a file that cannot be read.
        let Some(text) = self.cluster_authorities.read(&tls.ca).await else { return authorities };

        let ended = store.read(|r| EndedAuthorities::of(r, config.gateway_id()));
        for block in pem_blocks(&text) {
            if !authorities.contains(block) && is_hand_made(block, &ended) {
                authorities.push_str(block);
                authorities.push('\n');
            }
        }
        authorities
    }
}

/// Whether the applicant is a trusted machine that runs an agent. A machine that is only an operator runs none: its
/// `dmux` commands make the requests.
fn has_agent(model: &Model, applicant: &Applicant) -> bool {
    let Standing::Trusted(machine) = MachinesView(model).standing(&applicant.key) else { return false };
    machine.grants.iter().any(|grant| !matches!(grant, Grant::Operator { .. }))
}

/// The other side of a connection; `None` if its certificate has no Ed25519 key.
fn applicant(connection: &Connection) -> Option<Applicant> {
    let der = connection.chain.first()?;
    let (key, _) = certificate_fingerprint(der).ok()?;
    let public_key = Certificate::read(der, 1).ok()?.public_key?;
    Some(Applicant { key, public_key, source: connection.source?.ip().to_canonical() })
}

/// Whether a CA's certificate in PEM is of no present or former gateway.
fn is_hand_made(block: &str, ended: &EndedAuthorities) -> bool {
    let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(block.as_bytes()) else { return false };
    let Ok(certificate) = pem.parse_x509() else { return false };
    !is_of_site(&certificate) && !ended.have_issued(&pem.contents)
}

/// The answer to a machine whose join the cluster has not applied.
fn refusal_of_join(status: Status) -> Refused {
    match status.code() {
        Code::Unavailable => Refused::Unavailable(
            "the gateways have no quorum; the token stays valid, so repeat the command once most of them run"
                .to_owned(),
        ),
        _ => Refused::Final(status.message().to_owned()),
    }
}

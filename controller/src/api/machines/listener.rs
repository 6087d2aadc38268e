//! A site's answers to machines. Only a join needs a quorum.

use std::net::{IpAddr, SocketAddrV4};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dmux_controller_core::registration::chain::{Certificate, certificate_fingerprint};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::api::audit::{AuditLayer, LogEntry};
use crate::api::backend;
use crate::api::proposal::propose;
use crate::api::services::DmuxService;
use crate::internal::Ipv6View;
use crate::internal::is_of_site;
use crate::machines::*;
use crate::model::{Fingerprint, GroupAddress, Level, Model, Transport};
use crate::peering::{Connection, Token};

const REQUEST_WITHIN: Duration = Duration::from_secs(5);
/// Maximum length of a request, except from this site's agent.
const MAX_REQUEST: usize = 16 << 10;
const PUBLISH_EVERY: Duration = Duration::from_millis(500);
/// Time in which all controllers load a new site's authorities. Until then it leaves renewals to a later request.
const TRUSTED_AFTER: Duration = Duration::from_secs(4);
/// Maximum error of the clock of a machine that joins, in seconds. A client needs no clock.
const MAX_CLOCK_ERROR_S: u64 = 60;
/// More groups than an agent opens ports for, so that it reports the excess.
const MAX_PUBLIC_GROUPS: usize = 1024;

struct Listener {
    service: Arc<DmuxService>,
    audit: AuditLayer,
    issuer: SiteIssuer,
    published: OnceLock<Instant>,
}

/// Runs until it is dropped.
pub(crate) async fn serve(service: Arc<DmuxService>, audit: AuditLayer, socket: TcpListener, issuer: SiteIssuer) {
    let listener = Arc::new(Listener { service, audit, issuer, published: OnceLock::new() });
    let (accepted, mut connections) = mpsc::channel(1);
    let answers = async {
        let mut running = JoinSet::new();
        while let Some(connection) = connections.recv().await {
            while running.try_join_next().is_some() {}
            running.spawn(listener.clone().exchange(connection));
        }
    };
    tokio::join!(listener.issuer.tls.clone().listen(socket, accepted), listener.publish(), answers);
}

fn refused(status: Status) -> Refused {
    match status.code() {
        Code::Unavailable => Refused::Unavailable(
            "the sites have no quorum; the token stays valid, so repeat the command once most of them run".to_owned(),
        ),
        _ => Refused::Final(status.message().to_owned()),
    }
}

impl Listener {
    fn within(&self) -> Duration {
        Duration::from_millis(self.service.config.timers.propose_ms)
    }

    /// Keeps this site's issuer in the replicated state.
    async fn publish(&self) {
        let DmuxService { store, config, current, wall, .. } = &*self.service;
        let gateway = config.gateway_id();
        loop {
            let has_one_address = current
                .borrow()
                .site
                .routes
                .iter()
                .any(|route| route.prefix.length() == 0 && route.next_hops == [AGENT_HOP]);
            let issuer = Issuer { has_one_address, ..self.issuer.public.clone() };
            if store.read(|r| r.issuers().any(|known| known == (gateway, &issuer))) {
                self.published.get_or_init(Instant::now);
            } else if store.read(|r| r.level() >= Level::V23 && r.is_held_by(gateway, config.node))
                && let Err(status) =
                    propose(store, MachineChange::PutIssuer { gateway, issuer }.at(wall.unix_ms()), self.within()).await
            {
                tracing::debug!(why = status.message(), "the site's issuer is not published yet");
            }
            sleep(PUBLISH_EVERY).await;
        }
    }

    async fn exchange(self: Arc<Self>, mut connection: Connection) -> Option<()> {
        let der = connection.chain.first()?;
        let (key, _) = certificate_fingerprint(der).ok()?;
        let public_key = Certificate::read(der, 1).ok()?.public_key?;
        let source = connection.source?.ip();

        let is_own_agent =
            self.service.store.read(|r| r.machines().get(&key)?.gateway()) == Some(self.service.config.gateway_id());
        let request = connection.receive_bytes(if is_own_agent { MAX_MESSAGE } else { MAX_REQUEST });
        let mut request: Request = serde_json::from_slice(&timeout(REQUEST_WITHIN, request).await.ok()?.ok()?).ok()?;
        if let Some(report) = request.report.take().filter(|_| is_own_agent) {
            *self.service.status.agent.lock() = Some((Instant::now(), report));
        }

        let joined = match &request.join {
            Some(join) => self.join(join, key, public_key, source).await,
            None => Ok(()),
        };
        let answer = joined.and_then(|()| self.answer(request, key, source));
        connection.send_bytes(&serde_json::to_vec(&answer).ok()?).await.ok()
    }

    async fn join(
        &self,
        Join { secret, name, unix_s }: &Join,
        key: Fingerprint,
        public_key: [u8; 32],
        source: IpAddr,
    ) -> Result<(), Refused> {
        let DmuxService { store, wall, .. } = &*self.service;
        let id = Token::invitation_of(secret);
        let check = || store.read(|r| r.check_join(wall.unix_ms(), id, key, (public_key, name)));
        // A site that repeats its join may be the voter that the quorum lacks.
        if check() == Ok(None) {
            return Ok(());
        }

        // Checked on the replica first, so that strangers write neither the log nor the audit log.
        backend::up_to_date(store, self.within()).await.map_err(refused)?;
        let Some(machine) = check().map_err(|why| Refused::Final(why.to_string()))? else { return Ok(()) };

        let error = unix_s.abs_diff(wall.now().as_secs());
        if error > MAX_CLOCK_ERROR_S && machine.grants.iter().any(|grant| *grant != Grant::Client) {
            return Err(Refused::Final(format!(
                "this machine's clock is {error} s off; set it (`timedatectl set-ntp true`), and repeat the command"
            )));
        }

        let change = MachineChange::Join { id, key, public_key, name: name.clone() };
        let outcome = propose(store, change.at(wall.unix_ms()), self.within()).await;
        self.audit.record(&LogEntry {
            at_ms: wall.unix_ms(),
            by: source.to_string(),
            call: "JoinMachine".to_owned(),
            what: format!(
                "machine {}: joins by invitation {:.8}: {}",
                machine.name,
                id.to_string(),
                Grant::list(&machine.grants)
            ),
            refused: outcome.as_ref().err().map_or("", Status::message).to_owned(),
        });
        outcome.map_err(refused)?;
        backend::up_to_date(store, self.within()).await.map_err(refused)
    }

    fn answer(&self, request: Request, key: Fingerprint, source: IpAddr) -> Result<Answer, Refused> {
        let DmuxService { store, wall, .. } = &*self.service;
        let (network, [operators, controllers], applied) =
            store.read(|r| Ok((self.network(r, key)?, site_authorities(r), r.applied())))?;
        let is_known = |issuer| network.sites.iter().any(|site| site.issuer == issuer);
        if !is_known(self.issuer.public.fingerprint) {
            return Err(Refused::Unavailable(
                "this site has not joined its cluster yet; repeat the command".to_owned(),
            ));
        }

        let published = network.sites.iter().find(|site| site.machine == network.own).map(|site| site.host.clone());
        let held_host = request.held.as_ref().map(|held| held.host.clone()).filter(|host| !host.is_empty());
        let host = network
            .own
            .gateway()
            .map(|_| published.or(request.host).or(held_host).unwrap_or(source.to_string()))
            .unwrap_or_default();

        let now = wall.now().as_secs();
        let may_renew = self.published.get().is_some_and(|since| since.elapsed() >= TRUSTED_AFTER);
        let is_due =
            |held: &Issue| may_renew && !(now..now + u64::from(self.issuer.lifetime_s)).contains(&held.renew_at);
        let (issue, mut files) = match request.held {
            Some(held)
                if held.grants == network.own.grants
                    && held.host == host
                    && is_known(held.issuer)
                    && !is_due(&held) =>
            {
                (held, Vec::new())
            }
            _ => self
                .issuer
                .issue(&network.own, host, now)
                .map_err(|why| Refused::Final(format!("no certificate can be issued: {why}")))?,
        };
        files.extend([
            ("ca.crt".to_owned(), controllers + &self.other_authorities()),
            ("operators.crt".to_owned(), operators),
        ]);
        Ok(Answer { network, issue, files, applied, has_quorum: store.has_quorum() })
    }

    /// The controllers' authorities that an operator has made, which a new site needs, too.
    fn other_authorities(&self) -> String {
        let file = self.service.current.borrow().cluster.tls.as_ref().map(|tls| tls.ca.clone());
        let text = file.and_then(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();
        let is_other = |block: &&str| {
            x509_parser::pem::parse_x509_pem(block.as_bytes())
                .is_ok_and(|(_, pem)| pem.parse_x509().is_ok_and(|parsed| !is_of_site(&parsed)))
        };
        let blocks = text
            .split_inclusive("-----END CERTIFICATE-----")
            .filter_map(|part| part.get(part.find("-----BEGIN CERTIFICATE")?..));
        blocks.filter(is_other).flat_map(|block| [block, "\n"]).collect()
    }

    fn network(&self, model: &Model, key: Fingerprint) -> Result<Network, Refused> {
        let unknown =
            || Refused::Unavailable("the cluster does not know this machine; join with a new token".to_owned());
        let own = model.machines().get(&key).ok_or_else(unknown)?.clone();
        if model.revoked(&[key]).is_some() {
            return Err(Refused::Final(MachineRefusal::Revoked.to_string()));
        }

        let of_sites: Vec<_> = model.trusted_machines().filter(|machine| machine.gateway().is_some()).collect();
        let site = |(id, issuer): (_, &Issuer)| {
            Some(Site {
                machine: Machine::clone(of_sites.iter().find(|machine| machine.gateway() == Some(id))?),
                host: issuer.host.clone(),
                issuer: issuer.fingerprint,
                gateway: model.gateway(id)?.unicast,
                has_one_address: issuer.has_one_address,
                is_drained: model.is_gateway_drained(id),
            })
        };
        let is_site = own.gateway().is_some();
        let first =
            GroupAddress { address: SocketAddrV4::new(model.public_group_address(), 0), transport: Transport::Tcp };
        let groups = model.groups_from(Bound::Included(first)).map(|group| group.address);
        let config = model.config();
        Ok(Network {
            prefix: config.dmux_prefix,
            ipv6_prefix: Ipv6View(model).prefix(),
            service: config.services.values().next().copied().unwrap_or(config.registration),
            registration: config.registration,
            certificate_lifetime_s: self.issuer.lifetime_s,
            sites: model.issuers().filter_map(site).collect(),
            last_ports: model
                .last_ports()
                .clone()
                .into_iter()
                .filter(|&(group, _)| is_site || own.grants.contains(&Grant::Member { group }))
                .collect(),
            public_groups: groups
                .take_while(|group| is_site && group.address.ip() == first.address.ip())
                .take(MAX_PUBLIC_GROUPS)
                .collect(),
            machines: model.trusted_machines().take_while(|_| is_site).cloned().collect(),
            own,
        })
    }
}

//! A switch whose P4Runtime server refuses, delays, loses and misreports calls: the controller retries until the switch
//! matches its plan.
//!
//! The real switch runs behind a server that injects random faults until they are turned off. `DMUX_SEED=n` repeats a
//! run.

use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::p4_runtime_client::P4RuntimeClient;
use dmux_p4rt::p4::v1::p4_runtime_server::{P4Runtime, P4RuntimeServer};
use dmux_tables::internal::TABLES;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};

use crate::support::{DMUX, Gateway, refused, wait};

/// On average one call in this number has a fault.
const SPOILT: u32 = 3;
const CLAIMS: u32 = 12;
/// The time in which a slow switch is read, table by table. Two such readings outlast the retries of `switch sync`.
const SLOW_READING: Duration = Duration::from_millis(2500);
/// A metalink takes several writes. Together they outlast a reading, so a check has to wait for them.
const SLOW_WRITE: Duration = Duration::from_millis(1500);

#[derive(Default)]
struct Mood {
    honest: AtomicBool,
    spoilt: AtomicU32,
    /// Every write is reported as done, but not passed on.
    forgets_writes: AtomicBool,
    is_slow: AtomicBool,
}

struct Liar {
    switch: P4RuntimeClient<Channel>,
    mood: Arc<Mood>,
    random: Mutex<StdRng>,
}

impl Liar {
    /// Selects one of `ways` faults for this call; `None` for no fault.
    fn spoils(&self, ways: u32) -> Option<u32> {
        let way = self.random.lock().unwrap().random_range(0..ways * SPOILT);
        // The first call always has a fault, because all claims may fit into a few calls.
        let is_drawn = way < ways || self.mood.spoilt.load(Ordering::Relaxed) == 0;
        let spoils = is_drawn && !self.mood.honest.load(Ordering::Relaxed);
        spoils.then(|| {
            self.mood.spoilt.fetch_add(1, Ordering::Relaxed);
            way % ways
        })
    }
}

#[tonic::async_trait]
impl P4Runtime for Liar {
    async fn write(&self, request: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        if self.mood.forgets_writes.load(Ordering::Relaxed) {
            return Ok(Response::new(v1::WriteResponse {}));
        }
        if self.mood.is_slow.load(Ordering::Relaxed) {
            tokio::time::sleep(SLOW_WRITE).await;
        }

        let mut switch = self.switch.clone();
        match self.spoils(5) {
            // Refuses the call.
            Some(0) => Err(Status::resource_exhausted("not now")),
            // Delays the call.
            Some(1) => {
                tokio::time::sleep(Duration::from_millis(300)).await;
                switch.write(request.into_inner()).await
            }
            // Ignores the write, but reports success.
            Some(2) => Ok(Response::new(v1::WriteResponse {})),
            // Applies half of the updates, but reports success.
            Some(3) => {
                let mut half = request.into_inner();
                half.updates.truncate(half.updates.len() / 2);
                switch.write(half).await.ok();
                Ok(Response::new(v1::WriteResponse {}))
            }
            // Applies the write, but reports an error.
            Some(_) => {
                switch.write(request.into_inner()).await.ok();
                Err(Status::unavailable("the connection broke"))
            }
            None => switch.write(request.into_inner()).await,
        }
    }

    type ReadStream = Streaming<v1::ReadResponse>;

    async fn read(&self, request: Request<v1::ReadRequest>) -> Result<Response<Self::ReadStream>, Status> {
        if self.mood.is_slow.load(Ordering::Relaxed) {
            tokio::time::sleep(SLOW_READING / u32::try_from(TABLES.len()).unwrap()).await;
        }

        match self.spoils(2) {
            Some(0) => Err(Status::unavailable("not now")),
            // Returns no entries, by reading a table that does not exist.
            Some(_) => {
                let nothing = v1::ReadRequest { entities: Vec::new(), ..request.into_inner() };
                self.switch.clone().read(nothing).await
            }
            None => self.switch.clone().read(request.into_inner()).await,
        }
    }

    async fn set_forwarding_pipeline_config(
        &self,
        request: Request<v1::SetForwardingPipelineConfigRequest>,
    ) -> Result<Response<v1::SetForwardingPipelineConfigResponse>, Status> {
        self.switch.clone().set_forwarding_pipeline_config(request.into_inner()).await
    }

    async fn get_forwarding_pipeline_config(
        &self,
        request: Request<v1::GetForwardingPipelineConfigRequest>,
    ) -> Result<Response<v1::GetForwardingPipelineConfigResponse>, Status> {
        self.switch.clone().get_forwarding_pipeline_config(request.into_inner()).await
    }

    type StreamChannelStream = Pin<Box<dyn Stream<Item = Result<v1::StreamMessageResponse, Status>> + Send>>;

    async fn stream_channel(
        &self,
        request: Request<Streaming<v1::StreamMessageRequest>>,
    ) -> Result<Response<Self::StreamChannelStream>, Status> {
        let said = request.into_inner().map_while(Result::ok);
        let answers = self.switch.clone().stream_channel(said).await?;
        Ok(Response::new(Box::pin(answers.into_inner())))
    }

    async fn capabilities(
        &self,
        request: Request<v1::CapabilitiesRequest>,
    ) -> Result<Response<v1::CapabilitiesResponse>, Status> {
        self.switch.clone().capabilities(request.into_inner()).await
    }
}

/// Starts a gateway with an access link and a metanet. Its controller reaches the switch through a server whose
/// behaviour the returned value sets; at first it is honest.
fn start_behind_liar(runtime: &Runtime, seed: u64) -> (Gateway, Arc<Mood>) {
    let mood = Arc::<Mood>::default();
    mood.honest.store(true, Ordering::Relaxed);
    let before = |switch: SocketAddr| -> SocketAddr {
        let _runtime = runtime.enter();
        let channel = Endpoint::from_shared(format!("http://{switch}")).unwrap().connect_lazy();
        let switch = P4RuntimeClient::new(channel).max_decoding_message_size(usize::MAX);
        let liar = Liar { switch, mood: mood.clone(), random: Mutex::new(StdRng::seed_from_u64(seed)) };

        // With Nagle's algorithm, each answer would wait for a delayed acknowledgement.
        let incoming = TcpIncoming::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap().with_nodelay(Some(true));
        let address = incoming.local_addr().unwrap();
        let server = P4RuntimeServer::new(liar).max_decoding_message_size(usize::MAX);
        runtime.spawn(Server::builder().add_service(server).serve_with_incoming(incoming));
        address
    };

    let gateway = Gateway::start_access_behind(&before);
    gateway.run("access-link put --gateway 1 --name lan --capacity 100M");
    gateway.run("metanet create --protocol 41 --name video --admit-up-to 10M");
    (gateway, mood)
}

/// The command that claims a metalink for the host with this number.
fn claim(host: u32) -> String {
    let mac = format!("02:00:00:00:01:{host:02x}");
    format!("metalink claim --gateway 1 --link lan --port 1 --mac {mac} --protocol 41 --rate 1M --lease long")
}

#[test]
#[ignore = "check"]
fn a_switch_that_refuses_delays_forgets_and_lies_ends_as_planned() {
    let seed = std::env::var("DMUX_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or_else(rand::random::<u64>);
    println!("seed {seed}");
    let runtime = Runtime::new().unwrap();
    let (gateway, mood) = start_behind_liar(&runtime, seed);
    let api = gateway.api.address().to_string();

    mood.honest.store(false, Ordering::Relaxed);
    let claims: Vec<_> = (1..=CLAIMS)
        .map(|host| {
            let mut dmux = Command::new(DMUX);
            dmux.args(claim(host).split_whitespace()).args(["--api", &api]);
            dmux.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
        })
        .collect();
    // Claims that the switch does not accept in time are rolled back, and their commands fail.
    claims.into_iter().for_each(|mut claim| drop(claim.wait()));
    let spoilt = mood.spoilt.load(Ordering::Relaxed);
    println!("{spoilt} calls were spoilt");
    assert!(spoilt > 0);

    mood.honest.store(true, Ordering::Relaxed);
    wait("the switch is as planned", || {
        let synced = ["switch", "sync", "--api", &api];
        let output = Command::new(DMUX).args(synced).output().unwrap();
        output.status.success().then_some(())
    });
    gateway.api.synced();
    assert!(gateway.run("switch validate").contains("matches the plan"));
}

#[test]
fn one_sync_corrects_a_switch_that_is_slow_to_read() {
    let runtime = Runtime::new().unwrap();
    let (gateway, mood) = start_behind_liar(&runtime, 0);
    let api = gateway.api.address().to_string();
    gateway.api.synced();

    mood.forgets_writes.store(true, Ordering::Relaxed);
    gateway.run(&claim(1));
    refused(&["switch", "validate", "--api", &api], &["differs from the plan"]);

    mood.forgets_writes.store(false, Ordering::Relaxed);
    mood.is_slow.store(true, Ordering::Relaxed);
    assert!(gateway.run("switch sync").contains("matches the plan"));
}

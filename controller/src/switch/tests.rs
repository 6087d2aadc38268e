//! A simulated P4Runtime server that behaves like Stratum on a Tofino: it clears all tables when a program is set,
//! applies the valid updates of a batch, and answers reads of unknown objects with an error.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;

use dmux_p4rt::client::{Commit, Committed, Session, Target};
use dmux_p4rt::p4::v1::entity::Entity as Kind;
use dmux_p4rt::p4::v1::p4_runtime_server::{P4Runtime, P4RuntimeServer};
use dmux_p4rt::p4::v1::packet_replication_engine_entry::Type;
use dmux_p4rt::p4::v1::replica::PortKind;
use dmux_p4rt::p4::v1::set_forwarding_pipeline_config_request::Action;
use dmux_p4rt::p4::v1::stream_message_request::Update as Inbound;
use dmux_p4rt::p4::v1::stream_message_response::Update as Outbound;
use dmux_p4rt::p4::v1::{
    self, CloneSessionEntry, CounterData, Entity, MeterConfig, MeterEntry, PacketReplicationEngineEntry, Replica,
    TableEntry,
};
use dmux_p4rt::status::{self, UpdateError, UpdateResult};
use dmux_p4rt::tofino::TofinoConfig;
use dmux_p4rt::{ElectionId, bytestring};
use dmux_tables::internal::{Prefix, RouterAction, RouterIndex, RouterKey, SourceGuardAction, SourceGuardKey};
use dmux_wire::ProtocolId;
use dmux_wire::PuntReason;
use parking_lot::Mutex;
use prost::Message;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Code, Request, Response, Status, Streaming};

use super::counters::{self, RedCounters};
use super::io::{self, Counted};
use super::metering::{MeterArrays, tests as metering};
use super::pipeline::Pipeline;
use super::session::read_back;
use super::{clone_session, router_counters};
use crate::internal::explain::{Ingress, Question, Walk};
use crate::internal::model::{self, Destination, RegistrationKey};
use crate::internal::plan::{Entry, MeterRate, Update};

/// The server's maximum message size.
const MAX_MESSAGE: usize = 256 << 20;

#[derive(Default)]
struct Held {
    config: Option<v1::ForwardingPipelineConfig>,
    actions: Vec<Action>,
    entries: Vec<TableEntry>,
    /// Meter cells, by array and index.
    cells: BTreeMap<(u32, i64), MeterConfig>,
    /// Packets that a counter has in each of its cells, by counter.
    packets: BTreeMap<u32, i64>,
    /// Default actions, by table.
    defaults: BTreeMap<u32, TableEntry>,
    clone_sessions: BTreeMap<u32, CloneSessionEntry>,
    /// Number of updates of clone sessions.
    clone_sessions_written: usize,
    /// Number of entities in all read requests.
    reads: usize,
    /// Reads of direct counters fail, as they do on BMv2 if one of their entries is missing.
    refuses_direct_counters: bool,
    /// Writes fail as a whole, with UNAVAILABLE.
    is_unavailable_for_writes: bool,
}

#[derive(Clone, Default)]
struct Stratum(Arc<Mutex<Held>>);

impl Held {
    fn write(&mut self, update: &v1::Update) -> UpdateResult {
        let refused = |code, why: &str| Err(UpdateError::new(code, why));
        let entry = match update.entity.as_ref().and_then(|e| e.entity.clone()) {
            Some(Kind::TableEntry(entry)) if entry.is_default_action => {
                if update.r#type() != v1::update::Type::Modify || !entry.r#match.is_empty() {
                    return refused(Code::InvalidArgument, "the default table entry can only be modified");
                }
                self.defaults.insert(entry.table_id, entry);
                return Ok(());
            }
            Some(Kind::PacketReplicationEngineEntry(PacketReplicationEngineEntry {
                r#type: Some(Type::CloneSessionEntry(session)),
            })) => return self.write_clone_session(update.r#type(), session),
            Some(Kind::TableEntry(entry)) => entry,
            Some(Kind::MeterEntry(MeterEntry { meter_id, index: Some(index), config, .. })) => {
                let cell = (meter_id, index.index);
                match config {
                    Some(config) => self.cells.insert(cell, config),
                    None => self.cells.remove(&cell),
                };
                return Ok(());
            }
            _ => return refused(Code::Unimplemented, "neither an entry nor a meter"),
        };
        if entry.meter_config.is_some() {
            return refused(Code::Unimplemented, "meters of entries");
        }
        self.entries.push(entry);
        Ok(())
    }

    #[expect(deprecated, reason = "Stratum supports port numbers only")]
    fn write_clone_session(&mut self, how: v1::update::Type, session: CloneSessionEntry) -> UpdateResult {
        let [Replica { port_kind: Some(PortKind::EgressPort(1..)), instance: 0, .. }] = session.replicas[..] else {
            return Err(UpdateError::new(Code::InvalidArgument, "one replica, with a port, of instance 0"));
        };
        let is_there = self.clone_sessions.contains_key(&session.session_id);
        if session.session_id == 0 || is_there == (how == v1::update::Type::Insert) {
            return Err(UpdateError::new(Code::InvalidArgument, "no such clone session, or it exists already"));
        }
        self.clone_sessions.insert(session.session_id, session);
        self.clone_sessions_written += 1;
        Ok(())
    }

    /// All entries of a table, or the entry with a key.
    fn read(&self, wanted: &Entity) -> Result<Vec<Entity>, UpdateError> {
        let wanted = match &wanted.entity {
            Some(Kind::TableEntry(wanted)) if wanted.meter_config.is_none() => wanted,
            Some(Kind::MeterEntry(wanted)) => {
                let of =
                    |cell: &(u32, i64)| cell.0 == wanted.meter_id && wanted.index.is_none_or(|i| i.index == cell.1);
                let entry = |(&(meter_id, index), &config): (&(u32, i64), &MeterConfig)| {
                    let index = Some(v1::Index { index });
                    MeterEntry { meter_id, index, config: Some(config), counter_data: None }.into()
                };
                return Ok(self.cells.iter().filter(|(cell, _)| of(cell)).map(entry).collect());
            }
            Some(Kind::CounterEntry(wanted)) => {
                let packet_count = self.packets.get(&wanted.counter_id).copied().unwrap_or(0);
                let data = Some(CounterData { packet_count, byte_count: 0 });
                return Ok(vec![Kind::CounterEntry(v1::CounterEntry { data, ..*wanted }).into()]);
            }
            Some(Kind::PacketReplicationEngineEntry(PacketReplicationEngineEntry {
                r#type: Some(Type::CloneSessionEntry(_)),
            })) => {
                let entry = |session: &CloneSessionEntry| PacketReplicationEngineEntry {
                    r#type: Some(Type::CloneSessionEntry(session.clone())),
                };
                let entries = self.clone_sessions.values().map(entry);
                return Ok(entries.map(|entry| Kind::PacketReplicationEngineEntry(entry).into()).collect());
            }
            Some(Kind::PacketReplicationEngineEntry(_)) => return Ok(Vec::new()),
            Some(Kind::DigestEntry(_)) => return Err(UpdateError::new(Code::NotFound, "no such digest")),
            _ => return Err(UpdateError::new(Code::Unimplemented, "neither an entry nor a meter")),
        };
        let selected = self.entries.iter().filter(|held| {
            held.table_id == wanted.table_id && (wanted.r#match.is_empty() || held.r#match == wanted.r#match)
        });
        let counter_data = wanted.counter_data.map(|_| CounterData { packet_count: 7, byte_count: 700 });
        let found: Vec<Entity> = selected.map(|held| TableEntry { counter_data, ..held.clone() }.into()).collect();
        if found.is_empty() && !wanted.r#match.is_empty() {
            return Err(UpdateError::new(Code::NotFound, "no such entry"));
        }
        Ok(found)
    }
}

#[tonic::async_trait]
impl P4Runtime for Stratum {
    type ReadStream = ReceiverStream<Result<v1::ReadResponse, Status>>;
    type StreamChannelStream = ReceiverStream<Result<v1::StreamMessageResponse, Status>>;

    async fn write(&self, request: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let request = request.into_inner();
        if request.atomicity() != v1::write_request::Atomicity::ContinueOnError {
            return Err(Status::internal("this atomicity is not supported"));
        }
        let mut held = self.0.lock();
        if held.is_unavailable_for_writes {
            return Err(Status::unavailable("the driver does not answer"));
        }

        let results: Vec<_> = request.updates.iter().map(|update| held.write(update)).collect();
        status::pack(&results).map_or_else(|| Ok(Response::new(Default::default())), Err)
    }

    async fn read(&self, request: Request<v1::ReadRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let request = request.into_inner();
        let (tx, rx) = mpsc::channel(request.entities.len() + 1);
        let mut held = self.0.lock();
        let mut results = Vec::new();
        for wanted in &request.entities {
            held.reads += 1;
            if held.refuses_direct_counters && matches!(wanted.entity, Some(Kind::DirectCounterEntry(_))) {
                return Err(Status::invalid_argument("no such entry"));
            }
            match held.read(wanted) {
                Ok(entities) => tx.try_send(Ok(v1::ReadResponse { entities })).unwrap(),
                // Only failed entities have details.
                Err(error) => results.push(Err(error)),
            }
        }
        if let Some(status) = status::pack(&results) {
            tx.try_send(Err(status)).unwrap();
        }
        Ok(Response::new(ReceiverStream::new(rx)))
    }

    async fn set_forwarding_pipeline_config(
        &self,
        request: Request<v1::SetForwardingPipelineConfigRequest>,
    ) -> Result<Response<v1::SetForwardingPipelineConfigResponse>, Status> {
        let request = request.into_inner();
        let mut held = self.0.lock();
        held.actions.push(request.action());
        if request.action() != Action::VerifyAndCommit {
            return Err(Status::unimplemented("this action is not supported yet"));
        }
        held.config = request.config;
        held.entries.clear();
        Ok(Response::new(Default::default()))
    }

    async fn get_forwarding_pipeline_config(
        &self,
        _: Request<v1::GetForwardingPipelineConfigRequest>,
    ) -> Result<Response<v1::GetForwardingPipelineConfigResponse>, Status> {
        let held = self.0.lock();
        let cookie = held.config.as_ref().ok_or_else(|| Status::failed_precondition("no program"))?.cookie;
        let config = Some(v1::ForwardingPipelineConfig { cookie, ..Default::default() });
        Ok(Response::new(v1::GetForwardingPipelineConfigResponse { config }))
    }

    async fn stream_channel(
        &self,
        request: Request<Streaming<v1::StreamMessageRequest>>,
    ) -> Result<Response<Self::StreamChannelStream>, Status> {
        let (tx, rx) = mpsc::channel(1);
        let mut inbound = request.into_inner();
        tokio::spawn(async move {
            while let Ok(Some(message)) = inbound.message().await {
                if let Some(Inbound::Arbitration(claim)) = message.update {
                    let update = Some(Outbound::Arbitration(claim));
                    let _ = tx.send(Ok(v1::StreamMessageResponse { update })).await;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(rx)))
    }

    async fn capabilities(
        &self,
        _: Request<v1::CapabilitiesRequest>,
    ) -> Result<Response<v1::CapabilitiesResponse>, Status> {
        Ok(Response::new(Default::default()))
    }
}

async fn connected() -> (Stratum, Session) {
    let stratum = Stratum::default();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = Target::new(format!("http://{}", listener.local_addr().unwrap()), 1);
    let service = P4RuntimeServer::new(stratum.clone()).max_decoding_message_size(MAX_MESSAGE);
    let server = tonic::transport::Server::builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let (session, _events) = Session::connect(target, Some(ElectionId(7))).await.unwrap();
    (stratum, session)
}

#[tokio::test]
async fn a_program_of_tens_of_mebibytes_replaces_another() {
    let folder = std::env::temp_dir().join(format!("dmux-large-program-{}", std::process::id()));
    fs::create_dir(&folder).unwrap();
    let context = vec![b' '; 40 << 20];
    for (name, bytes) in [
        ("gateway.tofino.bin", [0xff].as_slice()),
        ("gateway.context.json", &context),
        ("gateway.bfrt.json", b"{}"),
        ("gateway.p4info.txtpb", dmux_tables::internal::P4INFO_TEXT.as_bytes()),
    ] {
        fs::write(folder.join(name), bytes).unwrap();
    }
    let pipeline = Pipeline::read(&folder.join("gateway"));
    fs::remove_dir_all(&folder).unwrap();
    let pipeline = pipeline.unwrap();

    let (stratum, session) = connected().await;
    stratum.0.lock().config = Some(v1::ForwardingPipelineConfig::default());
    assert_eq!(session.set_pipeline(pipeline.to_config(), Commit::Reconcile).await.unwrap(), Committed::Replaced);
    assert_eq!(session.pipeline_cookie().await.unwrap(), Some(pipeline.cookie()));
    let held = stratum.0.lock();
    assert_eq!(held.actions, [Action::ReconcileAndCommit, Action::VerifyAndCommit]);
    let config = TofinoConfig::decode(held.config.as_ref().unwrap().p4_device_config.as_slice()).unwrap();
    assert!(config.profiles[0].context == context);
}

#[tokio::test]
async fn missing_objects_do_not_fail_the_read_back() {
    let (_stratum, session) = connected().await;
    let client = Ipv4Addr::new(203, 0, 113, 9);
    let destination = Destination::any(ProtocolId(41));
    let question = Question { client, client_port: 4_000, service: client, destination, way: Ingress::Outside };
    let guards = Walk::new(question).next().unwrap();
    assert_eq!(io::best_entry(&session, &guards).await, Ok(None));

    let src = Prefix::new(Ipv4Addr::new(203, 0, 113, 0), 24).unwrap();
    let guard = Entry::from((SourceGuardKey { src }, SourceGuardAction::Deny));
    let tunnel = RouterAction::Tunnel { dst: client, dst_port: 4_000 };
    let router = Entry::from((RouterKey { router: RouterIndex(5) }, tunnel));
    let written = io::write(&session, vec![Update::Insert(guard, None), Update::Insert(router, None)]).await;
    assert_eq!(written, Ok(vec![Ok(()); 2]));
    assert_eq!(io::best_entry(&session, &guards).await, Ok(Some(guard)));
    let counted = io::router_counters(&session).await.unwrap();
    assert_eq!(counted, [(5, Counted { packets: 7, bytes: 700 })].into());
}

#[tokio::test]
async fn indirect_meters_read_back_like_direct_ones() {
    let (stratum, session) = connected().await;
    let mut info = dmux_p4rt::P4Info::from_text(dmux_tables::internal::P4INFO_TEXT).unwrap().raw().clone();
    metering::to_arrays(&mut info);
    session.keep_meters_in(MeterArrays::of(&dmux_p4rt::P4Info::new(info).unwrap()).unwrap().cells());

    let rate = |per_second| Some(MeterRate { per_second, burst: 3_000 });
    let [first, second] = [5, 6].map(metering::from_endpoint);
    let written =
        io::write(&session, vec![Update::Insert(first, rate(1_000)), Update::Insert(second, rate(2_000))]).await;
    assert_eq!(written, Ok(vec![Ok(()); 2]));
    assert_eq!(stratum.0.lock().cells.len(), 2);
    let read = io::read_back(&session).await.unwrap();
    assert_eq!(read.entries.values().copied().collect::<Vec<_>>(), [first, second]);
    assert_eq!(read.meters, [(first.key(), rate(1_000).unwrap()), (second.key(), rate(2_000).unwrap())].into());
}

fn tofino_program() -> Pipeline {
    Pipeline::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../tofino-configs/gateway")).unwrap()
}

#[tokio::test]
async fn each_meter_towards_an_endpoint_of_a_tofino_gets_the_rate() {
    let program = tofino_program();
    let (_stratum, session) = connected().await;
    session.keep_meters_in(MeterArrays::of(program.p4info()).unwrap().cells());

    let rate = MeterRate { per_second: 1_000, burst: 3_000 };
    io::write(&session, vec![Update::Insert(metering::to_endpoint(5), Some(rate))]).await.unwrap();

    for name in ["metalink_tx_meter", "metalink_to_client_meter", "metalink_to_router_meter"] {
        let cells = session.read_meter(program.p4info().meter_named(name).unwrap().id, Some(5)).await.unwrap();
        assert_eq!(cells[0].config.as_ref().map(io::meter_rate), Some(rate), "{name}");
    }
}

#[tokio::test]
async fn the_excess_towards_an_endpoint_of_a_tofino_is_that_of_ingress_and_egress() {
    let program = tofino_program();
    let (stratum, session) = connected().await;
    session.keep_meters_in(MeterArrays::of(program.p4info()).unwrap().cells());
    let entry = metering::to_endpoint(5);
    io::write(&session, vec![Update::Insert(entry, None)]).await.unwrap();
    for (name, packets) in [("metalink_rx_red", 100), ("metalink_tx_red", 20), ("metalink_egress_red", 3)] {
        stratum.0.lock().packets.insert(program.p4info().counter_named(name).unwrap().id, packets);
    }

    let red = RedCounters::of(program.p4info());
    let (mli, cell) = (model::Mli(6), model::Cell(5));
    let [_, in_list] = counters::read(&session, red, &[(mli, cell)]).await.unwrap()[&mli];
    let alone = counters::read_one(&session, red, &entry.key(), cell).await.unwrap();

    assert_eq!(in_list.unwrap().to_api().out_of_profile, 23);
    assert_eq!(alone.unwrap().to_api().out_of_profile, 23);
}

#[expect(deprecated, reason = "Stratum supports port numbers only")]
#[tokio::test]
async fn ingress_and_egress_use_the_configured_cpu_port() {
    let pipeline = tofino_program();
    let table = pipeline.p4info().table_named("cpu_port").unwrap().id;
    let (stratum, session) = connected().await;
    // Each port twice: an audit writes nothing. A second port, as on a chip with four pipes, replaces the first.
    for (port, written) in [(192, 1), (192, 1), (320, 2), (320, 2)] {
        clone_session::set_up(&session, pipeline.p4info(), port).await.unwrap();
        let held = stratum.0.lock();
        let sessions: Vec<_> = held.clone_sessions.values().flat_map(|s| &s.replicas).collect();
        assert_eq!(
            sessions.iter().map(|r| r.port_kind.clone()).collect::<Vec<_>>(),
            [Some(PortKind::EgressPort(port.into()))]
        );
        assert_eq!(held.clone_sessions_written, written);
        let Some(v1::table_action::Type::Action(action)) = held.defaults[&table].action.clone().unwrap().r#type else {
            panic!("no action");
        };
        assert_eq!(action.params[0].value, bytestring::encode(port.into()));
    }
}

#[tokio::test]
async fn a_read_back_fails_if_the_switch_is_unavailable_for_the_cpu_port_but_not_if_it_refuses_it() {
    const REFUSED_PORT: u16 = 0;
    let pipeline = tofino_program();
    let (stratum, session) = connected().await;
    session.keep_meters_in(MeterArrays::of(pipeline.p4info()).unwrap().cells());

    read_back(&session, &pipeline, REFUSED_PORT).await.unwrap();
    assert_eq!(stratum.0.lock().clone_sessions_written, 0);

    stratum.0.lock().is_unavailable_for_writes = true;
    let error = read_back(&session, &pipeline, 320).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::Unavailable));
}

#[tokio::test]
async fn each_table_of_counters_is_read_once() {
    let (stratum, session) = connected().await;
    session.set_synchronises_counters();
    let dst = Ipv4Addr::new(203, 0, 113, 1);
    let mut routers = Vec::new();
    for dst_port in 1..=20_u16 {
        let entry = (RouterKey { router: RouterIndex(dst_port.into()) }, RouterAction::Tunnel { dst, dst_port });
        io::write(&session, vec![Update::Insert(entry.into(), None)]).await.unwrap();
        let key = RegistrationKey { protocol: ProtocolId(41), router: SocketAddrV4::new(dst, dst_port) };
        routers.push((key, model::RouterIndex(dst_port.into())));
    }

    let (counters, others) = router_counters::read(&session, &routers[..16]).await.unwrap();
    assert_eq!(counters.values().map(|packets| packets.sent).collect::<Vec<_>>(), [7; 16]);
    assert_eq!(others, 4);
    assert_eq!(stratum.0.lock().reads, 2);
}

#[tokio::test]
async fn a_missing_entry_does_not_hide_the_counters_of_the_others() {
    let (switch, session) = connected().await;
    switch.0.lock().refuses_direct_counters = true;
    let missing = RouterKey { router: RouterIndex(1) };
    let present = RouterKey { router: RouterIndex(2) };
    let action = RouterAction::Tunnel { dst: Ipv4Addr::new(203, 0, 113, 1), dst_port: 1 };
    io::write(&session, vec![Update::Insert((present, action).into(), None)]).await.unwrap();

    let packets = router_counters::packets(&session, &[missing.into(), present.into()]).await.unwrap();
    assert_eq!(packets, [(present.into(), 7)].into());
}

#[tokio::test]
async fn the_second_punt_meter_of_tofino_gets_the_rates() {
    let pipeline = tofino_program();
    let (_stratum, session) = connected().await;
    let updates = [Update::SetPuntRate(PuntReason::TooBig, crate::site::PuntRate { per_second: 7, burst: 3 })];
    io::copy_punt_rates(&session, pipeline.p4info(), &updates).await.unwrap();

    let meter = pipeline.p4info().meter_named("hop_punt_meter").unwrap().id;
    let cells = session.read_meter(meter, Some(PuntReason::TooBig.code().into())).await.unwrap();
    assert_eq!(cells[0].config.as_ref().map(|config| (config.pir, config.pburst)), Some((7, 3)));
}

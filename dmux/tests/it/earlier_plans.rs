//! A program that plans, programs and explains a switch with the released types, whatever tables have come since.
#![expect(clippy::disallowed_methods, reason = "they are the test")]

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dmux_controller::config::{ConfigBuilder, ControllerConfig};
use dmux_controller::explain::{Ingress, Outcome, Presence, Question, Walk};
use dmux_controller::model::peering::{ClusterId, PeeringChange};
use dmux_controller::model::{Command, Destination, Level, Model, Refusal, Reply};
use dmux_controller::plan::{Action, Difference, Entry, Event, Key, Planner, Reconciler, State, diff};
use dmux_controller::registration::Authorities;
use dmux_controller::runtime::{
    PacketOutSink, Parts, Replicated, SimulatedController, SwitchEvent, SwitchInput, WallClock, read_back, write,
};
use dmux_controller::selection::LocalState;
use dmux_p4rt::p4::v1::PacketOut;
use dmux_raft_store::{Listen, Start, Store, StoreConfig};
use dmux_wire::{DropReason, GatewayId, MacAddr, ProtocolId};

use crate::audit::take_over;
use crate::many::model;
use crate::support::{Gateway, PATIENCE};

#[test]
fn a_switch_gets_the_plan_of_a_program() {
    let gateway = Gateway::start(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (session, _events) = runtime.block_on(take_over(gateway.api.synced().endpoint));
    let mac = MacAddr([2, 0, 0, 0, 0, 1]);
    let site = ConfigBuilder::default().neighbour(1, mac, "next", mac, &["0.0.0.0/0"]).site().unwrap();
    let mut planner = Planner::new(site, &model(0), LocalState::new(GatewayId(9)), &Default::default());

    let before = planner.plan().clone();
    let count = planner.plan().entries().len();
    let delta = planner.update(&model(1));
    let plan = planner.plan();
    assert!(before.changes(plan).eq(delta.keys().iter().map(|key| (Difference::Missing, key))));
    assert_eq!(plan.entries().len(), count + delta.keys().len());

    let mut reconciler = Reconciler::new(Default::default());
    let mut event = Event::Connected;
    loop {
        reconciler.on_event(Duration::ZERO, plan, event);
        event = match reconciler.next(Duration::ZERO, plan) {
            Action::CheckPipeline => Event::Pipeline(Ok(true)),
            Action::ReadBack => Event::ReadBack(Ok(runtime.block_on(read_back(&session)).unwrap())),
            Action::Write(updates) => Event::Written(runtime.block_on(write(&session, updates))),
            Action::SetPipeline | Action::Wait { .. } => break,
        };
    }
    assert_eq!(reconciler.status().state, State::Synced, "{}", reconciler.status().detail);
    assert_eq!(reconciler.held(), plan.entries());
    assert_eq!(diff(runtime.block_on(read_back(&session)).unwrap(), plan, 10).concat(), []);

    let question = Question {
        client: Ipv4Addr::new(203, 0, 113, 9),
        client_port: 1,
        service: Ipv4Addr::new(198, 51, 100, 1),
        destination: Destination::any(ProtocolId(41)),
        way: Ingress::Outside,
    };
    let walk = |question| Walk::through(question, Presence::Learning, |key| reconciler.held().get(key).copied());
    let mut stepwise = Walk::new(question);
    while let Some(lookup) = stepwise.next() {
        stepwise.found(lookup.clone(), lookup.best(|key| plan.entries().get(key).copied()));
    }
    assert_eq!(stepwise, walk(question));
    assert_eq!(stepwise.outcome().unwrap().port(), Some(1));
    let spoofed = walk(Question { client: question.service, ..question });
    assert_eq!(spoofed.outcome(), Some(Outcome::Dropped(DropReason::SpoofedSource)));
}

async fn open(dir: &Path, model: Model) -> Store<Replicated> {
    let start = Start::Bootstrap { members: [(1, "127.0.0.1:1".into())].into() };
    let config = StoreConfig::new(1, dir, Listen::Addr("127.0.0.1:0".parse().unwrap()), start);
    let store = Store::open(config, Replicated(model)).await.unwrap();
    store.wait_ready(PATIENCE).await.unwrap();
    store
}

struct Discard;

impl PacketOutSink for Discard {
    fn is_connected(&self) -> bool {
        true
    }

    fn send(&self, _: PacketOut) -> Result<(), String> {
        Ok(())
    }
}

async fn parts(dir: &Path) -> Parts {
    let mac = MacAddr([2, 0, 0, 0, 0, 1]);
    let [raft, api, switch] = [1, 2, 3].map(|port| (Ipv4Addr::LOCALHOST, port).into());
    let config = ConfigBuilder::new(1, "berlin", Ipv4Addr::new(192, 0, 2, 1)).listen(raft, api, switch);
    let config = config.neighbour(1, mac, "next", mac, &["0.0.0.0/0"]);

    let mut authority = rcgen::CertificateParams::default();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority = authority.self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap()).unwrap();

    Parts {
        config: ControllerConfig::parse(&config.to_string(), dir).unwrap(),
        store: open(dir, Model::new()).await,
        authorities: Authorities::from_pem(&authority.pem()).unwrap(),
        secret: [1; 32],
        wall: WallClock::system(),
        frames: Arc::new(Discard),
    }
}

#[test]
fn a_simulated_controller_programs_a_switch() {
    let gateway = Gateway::start(1);
    let endpoint = gateway.api.synced().endpoint;
    let dir = tempfile::tempdir().unwrap();
    let program = async {
        let (session, _events) = take_over(endpoint).await;
        let before = read_back(&session).await.unwrap().entries;
        let (controller, mut actions) = SimulatedController::start(parts(dir.path()).await);
        controller.epoch().wait_for(Option::is_some).await.unwrap();

        let mut event = Event::Connected;
        let planned = loop {
            let input = SwitchInput { generation: 1, event: SwitchEvent::Reconcile(event) };
            assert!(controller.switch().send(input).await);
            let action = tokio::select! {
                action = actions.recv() => action.unwrap().action,
                planned = synced_entries(&controller) => break planned,
            };
            event = match action {
                Action::CheckPipeline => Event::Pipeline(Ok(true)),
                Action::ReadBack => Event::ReadBack(Ok(read_back(&session).await.unwrap())),
                Action::Write(updates) => Event::Written(write(&session, updates).await),
                other => panic!("{other:?}"),
            };
        };

        assert_ne!(planned, before);
        assert_eq!(read_back(&session).await.unwrap().entries, planned);
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async { tokio::time::timeout(PATIENCE, program).await.unwrap() });
}

/// The planned entries, as soon as the controller believes that its switch has them.
async fn synced_entries(controller: &SimulatedController) -> BTreeMap<Key, Entry> {
    loop {
        let entries =
            controller.inspect(|view| (view.planner.plan().entries().clone(), view.reconciler.held().clone()));
        let (planned, held) = entries.await.unwrap();
        if !planned.is_empty() && planned == held {
            return planned;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_refusal_arrives_as_its_text() {
    let mut model = model(0);
    assert_eq!(model.apply(2, &Command::RaiseLevel { level: Level::NEWEST }), Reply::Done);
    let command = PeeringChange::SetLost { peer: ClusterId(1), why: None }.at(0);
    let refused = Reply::Refused(Refusal::BadConfig("there is no such peer; `dmux get peers` lists all".into()));
    assert_eq!(model.apply(3, &command), refused);

    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), model).await;
    assert_eq!(store.propose(command, PATIENCE).await.unwrap().1, refused);
    store.shutdown().await;
}

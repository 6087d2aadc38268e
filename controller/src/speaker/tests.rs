//! Sessions over the loopback interface.

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::MacAddr;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::*;
use crate::config::ConfigBuilder;
use crate::internal::model::Ipv4Prefix;

const ROUTER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 1);
const CONTROLLER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 1);
const TIMEOUT: Duration = Duration::from_secs(20);

struct Speaker {
    config: watch::Sender<Arc<ConfigFile>>,
    announcement: watch::Sender<Announcement>,
    sessions: watch::Receiver<Sessions>,
    task: JoinHandle<()>,
}

/// A file with one neighbour. `keys`: further ones of the neighbour.
fn file(neighbour: Ipv4Addr, port: u16, keys: &str) -> Arc<ConfigFile> {
    let any = (Ipv4Addr::LOCALHOST, 0).into();
    let base =
        ConfigBuilder::new(1, "berlin", GATEWAY).listen(any, any, any).port(1, "wan", MacAddr([2, 0, 0, 0, 0, 1]));
    let text = format!(
        "{base}[announce]\nas = 64512\n[[announce.neighbours]]\naddress = \"{neighbour}\"\nas = 65001\nport = {port}\n\
         source = \"{CONTROLLER}\"\n{keys}"
    );
    Arc::new(ConfigFile::parse(&text, "controller.toml".as_ref()).unwrap())
}

impl Speaker {
    fn new(port: u16, keys: &str) -> Self {
        let config = watch::Sender::new(file(ROUTER, port, keys));
        let (announcement, receiver) = watch::channel(Announcement::Undecided);
        let (sender, sessions) = watch::channel(Sessions::new());
        let task = tokio::spawn(run(config.subscribe(), receiver, watch::channel(Default::default()).1, sender));
        Self { config, announcement, sessions, task }
    }

    fn announce(&self, prefixes: &[&str]) {
        let prefixes = prefixes.iter().map(|text| text.parse().unwrap()).collect();
        self.announcement.send_replace(Announcement::Prefixes { prefixes, draining: false });
    }

    async fn wait_for(&mut self, condition: impl Fn(&SessionStatus) -> bool) {
        wait_for(&mut self.sessions, |sessions| sessions.get(&ROUTER).is_some_and(&condition)).await;
    }
}

async fn wait_for<T>(receiver: &mut watch::Receiver<T>, condition: impl Fn(&T) -> bool) {
    timeout(TIMEOUT, receiver.wait_for(condition)).await.expect("in time").expect("the sender lives");
}

/// A router with its port and its routes.
async fn router() -> (u16, watch::Receiver<CollectedRoutes>) {
    let listener = TcpListener::bind((ROUTER, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let config = CollectorConfig {
        local_as: 65001,
        router_id: ROUTER,
        neighbours: [(CONTROLLER, 64512)].into(),
        max_routes: 10,
    };
    let (sender, routes) = watch::channel(CollectedRoutes::new());
    tokio::spawn(collect(listener, config, sender));
    (port, routes)
}

fn has(prefixes: &[&str]) -> impl Fn(&CollectedRoutes) -> bool {
    let expected: Vec<Ipv4Prefix> = prefixes.iter().map(|text| text.parse().unwrap()).collect();
    move |routes| routes.get(&CONTROLLER).is_some_and(|routes| routes.keys().eq(&expected))
}

#[tokio::test]
async fn a_router_receives_announced_prefixes_until_they_are_withdrawn() {
    let (port, mut routes) = router().await;
    let mut speaker = Speaker::new(port, "");
    speaker.announce(&["198.51.100.0/24", "203.0.113.0/24"]);
    wait_for(&mut routes, has(&["198.51.100.0/24", "203.0.113.0/24"])).await;
    assert_eq!(routes.borrow()[&CONTROLLER].values().next().unwrap().next_hop, GATEWAY);
    speaker.wait_for(|status| status.state == State::Established && status.established == 1).await;
    speaker.announce(&[]);
    wait_for(&mut routes, has(&[])).await;
}

#[tokio::test]
async fn a_restarted_controller_replaces_the_routes_of_the_previous_process() {
    let (port, mut routes) = router().await;
    let first = Speaker::new(port, "");
    first.announce(&["198.51.100.0/24", "203.0.113.0/24"]);
    wait_for(&mut routes, has(&["198.51.100.0/24", "203.0.113.0/24"])).await;
    routes.mark_unchanged();
    first.task.abort();

    let mut second = Speaker::new(port, "");
    second.wait_for(|status| status.state == State::Established).await;
    assert!(!routes.has_changed().unwrap());
    second.announce(&["198.51.100.0/24"]);
    timeout(TIMEOUT, routes.changed()).await.unwrap().unwrap();
    assert!(has(&["198.51.100.0/24"])(&routes.borrow()));
}

#[tokio::test]
async fn errors_of_the_configuration_are_in_the_status() {
    let mut speaker = Speaker::new(1, "password_file = \"/nonexistent/password\"");
    speaker.wait_for(|status| status.last_error.contains("password_file /nonexistent/password: No such file")).await;
    let mut speaker = Speaker::new(1, "password_file = \"/dev/null\"");
    speaker.wait_for(|status| status.last_error.contains("/dev/null has no password")).await;
    let mut speaker = Speaker::new(1, "password_file = \"/dev/zero\"");
    speaker.wait_for(|status| status.last_error.contains("/dev/zero has a longer password")).await;
}

#[tokio::test]
async fn the_task_ends_with_the_sender_of_the_announcement() {
    let Speaker { announcement, task, config: _config, .. } = Speaker::new(1, "");
    drop(announcement);
    timeout(TIMEOUT, task).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_reload_changes_attributes_within_the_session_and_ends_that_of_a_removed_neighbour() {
    let (port, mut routes) = router().await;
    let mut speaker = Speaker::new(port, "");
    speaker.announce(&["198.51.100.0/24"]);
    wait_for(&mut routes, has(&["198.51.100.0/24"])).await;
    speaker.wait_for(|status| status.state == State::Established).await;
    let before = speaker.sessions.borrow().clone();
    let path_length = |routes: &CollectedRoutes| Some(routes.get(&CONTROLLER)?.values().next()?.as_path.len());

    speaker.config.send_replace(file(ROUTER, port, "prepend = 2"));
    wait_for(&mut routes, |routes| path_length(routes) == Some(3)).await;
    assert_eq!(*speaker.sessions.borrow(), before);

    let (port, mut routes) = router().await;
    speaker.config.send_replace(file(ROUTER, port, ""));
    wait_for(&mut routes, |routes| path_length(routes) == Some(1)).await;

    let other = Ipv4Addr::new(127, 0, 0, 3);
    speaker.config.send_replace(file(other, port, ""));
    wait_for(&mut speaker.sessions, |sessions| sessions.keys().eq([&other])).await;
    wait_for(&mut routes, CollectedRoutes::is_empty).await;
}

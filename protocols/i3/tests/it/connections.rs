//! QUIC connections to names.

use dmux_i3::Name;
use dmux_i3::quic::{Address, Admission, Connection, Failure, Node, Refusal, Stream, is_taken};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::*;

const LISTENER: usize = 1;
const FRIEND: usize = 2;
const SECRET: u128 = 77;

fn name(number: usize) -> Name {
    Name::of(key(number).verifying_key().as_bytes())
}

/// Starts a listener at server 1 that sends a greeting on each stream, and then echoes it.
async fn listen(network: &Network, tls_key: SigningKey) {
    let node = Node::open(network.host(LISTENER, 1), tls_key).await.unwrap();
    let mut listener = node.listen(Admission::new([name(FRIEND)].into(), Some(SECRET))).await.unwrap();
    tokio::spawn(async move {
        loop {
            let (_, connection) = listener.accept().await;
            tokio::spawn(async move {
                while let Ok(stream) = Stream::accept(&connection).await {
                    let (output, input) = tokio::io::duplex(1 << 16);
                    tokio::spawn(stream.carry(b"hi".chain(input), output, false));
                }
            });
        }
    });
}

async fn dial(network: &Network, host: usize, secret: Option<u128>) -> Result<Connection, Failure> {
    Node::open(network.host(host, 0), key(host)).await?.dial(Address { name: name(LISTENER), secret }).await
}

/// Opens a stream, and waits for its greeting.
async fn open(connection: &Connection) -> Result<DuplexStream, Failure> {
    let (mut near, far) = tokio::io::duplex(1 << 16);
    let (input, output) = tokio::io::split(far);
    let carried = tokio::spawn(Stream::open(connection).await?.carry(input, output, false));
    match near.read_exact(&mut [0; 2]).await {
        Ok(_) => Ok(near),
        Err(_) => Err(carried.await.unwrap().unwrap_err()),
    }
}

/// The time for an echo.
async fn echo(stream: &mut DuplexStream) -> Duration {
    let began = Instant::now();
    stream.write_all(b"word").await.unwrap();
    stream.read_exact(&mut [0; 4]).await.unwrap();
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn the_listeners_first_byte_arrives_within_three_round_trips_of_the_diallers_start() {
    let network = Network::start(3).await;
    listen(&network, key(LISTENER)).await;
    for (host, secret) in [(FRIEND, None), (3, Some(SECRET))] {
        let began = Instant::now();
        let mut stream = open(&dial(&network, host, secret).await.unwrap()).await.unwrap();
        let took = began.elapsed();
        let round_trip = echo(&mut stream).await;
        assert!(took <= 3 * round_trip && round_trip <= 7 * DELAY, "{took:?}, {round_trip:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_allowed_keys_and_one_use_of_the_ticket_are_admitted() {
    let network = Network::start(2).await;
    listen(&network, key(LISTENER)).await;
    let cases = [(None, Some(Refusal::UnknownKey)), (Some(1), Some(Refusal::WrongTicket)), (Some(SECRET), None)];
    for (host, (secret, expected)) in (3..).zip(cases.into_iter().chain([(Some(SECRET), Some(Refusal::UsedTicket))])) {
        let refusal = match open(&dial(&network, host, secret).await.unwrap()).await {
            Err(Failure::Refused(refusal)) => Some(refusal),
            other => other.map(|_| None).unwrap(),
        };
        assert_eq!(refusal, expected);
    }
    open(&dial(&network, FRIEND, None).await.unwrap()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_missing_listener_is_reported_within_two_seconds_and_another_key_is_not_taken_for_it() {
    let network = Network::start(2).await;
    let dialled = timeout(2 * SECOND, dial(&network, FRIEND, None)).await.unwrap();
    assert!(matches!(dialled, Err(Failure::NoListener)), "{dialled:?}");
    // As if a server had given the name's packets to another host.
    listen(&network, key(9)).await;
    let dialled = dial(&network, 3, Some(SECRET)).await;
    assert!(matches!(dialled, Err(Failure::Connection(_))), "{dialled:?}");
    network.state.lock().places.remove(&LISTENER);
    assert!(matches!(dial(&network, 4, None).await, Err(Failure::Silent)));
}

#[tokio::test(start_paused = true)]
async fn a_listener_keeps_its_name_behind_long_queues_and_loses_it_by_its_death() {
    let network = Network::start(2).await;
    listen(&network, key(LISTENER)).await;
    network.state.lock().queueing = MOMENT;
    assert!(is_taken(&network.host_with_key(3, 0, key(LISTENER))).await);

    network.state.lock().queueing = Duration::ZERO;
    network.state.lock().places.remove(&LISTENER);
    assert_eq!(timeout(2 * SECOND, is_taken(&network.host_with_key(4, 0, key(LISTENER)))).await, Ok(false));
}

#[tokio::test(start_paused = true)]
async fn a_connection_goes_on_when_either_host_moves_or_a_server_dies() {
    let network = Network::start(3).await;
    listen(&network, key(LISTENER)).await;
    let connection = dial(&network, FRIEND, None).await.unwrap();
    let mut stream = open(&connection).await.unwrap();
    let kill = |server: usize, host| {
        network.state.lock().servers[server] = None;
        network.relocate(host, 2, path(30 + host));
    };
    let events: [(&dyn Fn(), Duration); 6] = [
        (&|| network.relocate(LISTENER, 2, path(20)), SECOND),
        (&|| network.relocate(LISTENER, 1, path(21)), SECOND),
        (&|| network.relocate(FRIEND, 2, path(22)), SECOND),
        (&|| network.relocate(FRIEND, 0, path(23)), SECOND),
        (&|| kill(1, LISTENER), 2 * SECOND),
        (&|| kill(0, FRIEND), 2 * SECOND),
    ];
    for (n, (event, limit)) in events.into_iter().enumerate() {
        for _ in 0..20 {
            echo(&mut stream).await;
        }
        event();
        let pause = echo(&mut stream).await;
        assert!(pause <= limit, "event {n}: {pause:?}");
    }
    sleep(600 * SECOND).await;
    assert!(echo(&mut stream).await < MOMENT, "an idle connection stays");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_listener_ends_its_old_connections() {
    let network = Network::start(3).await;
    listen(&network, key(LISTENER)).await;
    let connection = dial(&network, FRIEND, None).await.unwrap();
    let mut stream = open(&connection).await.unwrap();
    network.state.lock().places.remove(&LISTENER);
    let node = Node::open(network.host_with_key(9, 2, key(LISTENER)), key(LISTENER)).await.unwrap();
    let _listener = node.listen(Admission::default()).await.unwrap();
    stream.write_all(b"word").await.unwrap();
    timeout(3 * SECOND, connection.closed()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn both_ends_succeed_when_a_dialler_on_a_terminal_has_received_everything() {
    let network = Network::start(1).await;
    let node = Node::open(network.host(LISTENER, 0), key(LISTENER)).await.unwrap();
    let mut listener = node.listen(Admission::new([name(FRIEND)].into(), None)).await.unwrap();
    let sending =
        async { Stream::accept(&listener.accept().await.1).await?.carry(&b"notes"[..], Vec::new(), false).await };
    let mut notes = Vec::new();
    let (_keyboard, terminal) = tokio::io::duplex(1);
    let receiving = async {
        let connection = dial(&network, FRIEND, None).await?;
        let result = Stream::open(&connection).await?.carry(terminal, &mut notes, true).await;
        connection.close(0_u32.into(), &[]);
        result
    };
    tokio::try_join!(sending, receiving).unwrap();
    assert_eq!(notes, b"notes");
}

#[tokio::test(start_paused = true)]
async fn full_windows_in_both_directions_resume_within_two_seconds_of_an_outage() {
    let network = Network::start(2).await;
    listen(&network, key(LISTENER)).await;
    let connection = dial(&network, FRIEND, None).await.unwrap();
    let (mut input, mut output) = tokio::io::split(open(&connection).await.unwrap());
    tokio::spawn(async move { tokio::io::copy(&mut tokio::io::repeat(7), &mut output).await });

    let mut buffer = vec![0; 100_000];
    for (host, seconds) in [(FRIEND, 30), (LISTENER, 45), (FRIEND, 90), (LISTENER, 115)] {
        input.read_exact(&mut buffer).await.unwrap();
        let place = network.state.lock().places.remove(&host).unwrap();
        timeout(seconds * SECOND, tokio::io::copy(&mut input, &mut tokio::io::sink())).await.unwrap_err();
        network.state.lock().places.insert(host, place);
        timeout(2 * SECOND, input.read_exact(&mut buffer[..5000])).await.unwrap().unwrap();
    }
}

//! Reading all entries of a full switch does not delay writes.

use std::net::Ipv4Addr;

use crate::support::{Gateway, PATIENCE, reserve_processors};
use dmux_controller::plan::{Entry, Update};
use dmux_controller::runtime::{read_back, write};
use dmux_p4rt::ElectionId;
use dmux_p4rt::client::{Session, Target};
use dmux_tables::{RouterAction, RouterIndex, RouterKey};

/// Number of routers in the switch, and of sources in `return_source`.
const MANY: u32 = 50_000;
const BATCH: usize = 1_000;
/// Writes attempted during a read. On a busy machine one may be late.
const TRIES: u32 = 10;

fn tunnel(n: u32, port: u16) -> Entry {
    let dst = Ipv4Addr::from_bits(0x0a00_0000 + n);
    (RouterKey { router: RouterIndex(n) }, RouterAction::Tunnel { dst, dst_port: port }).into()
}

/// A session that takes the mastership from the gateway's own controller, so that nothing else is written.
pub async fn take_over(endpoint: String) -> (Session, impl Sized) {
    let mut target = Target::new(format!("http://{endpoint}"), 1);
    target.call_timeout = PATIENCE;
    Session::connect(target, Some(ElectionId::of_epoch(1_000_000, 9))).await.expect("a session")
}

#[test]
#[ignore = "check"]
fn a_write_is_answered_while_a_full_switch_is_being_read_back() {
    let _processors = reserve_processors();
    let gateway = Gateway::start(1);
    let endpoint = gateway.api.synced().endpoint;
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let (session, _events) = take_over(endpoint).await;
        let before = read_back(&session).await.expect("the switch is read").entries.len();
        let inserts: Vec<_> = (1..=MANY).map(|n| Update::Insert(tunnel(n, 1), None)).collect();
        for batch in inserts.chunks(BATCH) {
            let written = write(&session, batch.to_vec()).await.expect("written");
            assert!(written.iter().all(Result::is_ok), "{written:?}");
        }
        let mut beside = 0;
        for port in 2..2 + TRIES as u16 {
            let reader = session.clone();
            let reading = tokio::spawn(async move { read_back(&reader).await });
            // The answer shows that the read has begun.
            session.pipeline_cookie().await.expect("an answer");
            let written = write(&session, vec![Update::Modify(tunnel(7, port), None)]).await.expect("written");
            assert_eq!(written, [Ok(())]);
            beside += u32::from(!reading.is_finished());
            let read = reading.await.expect("it ends").expect("the switch is read");
            // One entry for each key, with its old or its new action.
            assert_eq!(read.entries.len(), before + MANY as usize);
            let seen = read.entries[&RouterKey { router: RouterIndex(7) }.into()];
            assert!(seen == tunnel(7, port) || seen == tunnel(7, port - 1), "{seen}");
            if beside > 0 {
                return;
            }
        }
        panic!("each of {TRIES} writes waited for a read to end");
    });
}

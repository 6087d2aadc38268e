//! The remedies that `dmux status` gives for a switch that the controller cannot use, or whose packets have wrong
//! checksums. `own.rs` makes the findings. Pure.

use std::time::Duration;

use crate::problem::Problem;

/// Time for which a packet with a wrong checksum may explain other findings.
const BAD_CHECKSUM_COUNTS_FOR: Duration = Duration::from_secs(30);

const START_SWITCH: &str = "start the switch (for `dmux switch`: `systemctl restart dmux-switch`); if it runs, compare `switch.p4runtime` with its options";
const START_ADAPTER: &str = "`switch.pipeline` is for a Tofino, so start `dmux switch tofino` (`systemctl restart dmux-switch`); \
                             if it runs, compare `switch.p4runtime` with its options";
const COMPARE_DEVICE: &str = "compare `switch.device_id` with the switch's --device-id";
const AWAIT_CLUSTER: &str =
    "the controller connects once the cluster has confirmed its gateway; its log says what it waits for";
const REMOVE_CAUSE: &str = "remove this cause; the logs of the switch and the controller may say more";

/// The remedy for a switch without a session. `why` is the detail of the switch's state. It may quote the error of any
/// kind of switch, so only its text can be examined.
pub(super) fn for_disconnection(why: &str, is_tofino: bool) -> &'static str {
    // This text comes from the client in `dmux-p4rt`, and the next one from the core's `plan/reconcile.rs`.
    if why.starts_with("cannot connect") {
        return if is_tofino { START_ADAPTER } else { START_SWITCH };
    }
    if why == "not connected yet" {
        return AWAIT_CLUSTER;
    }
    // P4Runtime's code for an unknown device (§5.3).
    if why.contains("NotFound") { COMPARE_DEVICE } else { REMOVE_CAUSE }
}

/// The problem of a switch, such as BMv2, that takes frames from the kernel with their offloaded checksums unfinished.
/// `last_ago` is the age of the last wrong checksum. Anybody can send a wrong checksum, so that is reported only beside
/// another finding of the gateway.
pub(super) fn for_bad_checksums(last_ago: Option<Duration>, has_other_finding: bool) -> Option<Problem> {
    let is_recent = last_ago.is_some_and(|age| age < BAD_CHECKSUM_COUNTS_FOR);
    if !is_recent || !has_other_finding {
        return None;
    }
    Some(Problem::new(
        "packets arrive at its switch with wrong checksums".into(),
        "if the switch's interface is one end of a veth pair, run `ethtool -K INTERFACE tx off` for the other end"
            .into(),
    ))
}

#[cfg(test)]
mod tests {
    use dmux_p4rt::client::{Session, SessionError, Target};
    use tonic::Status;

    use super::*;
    use crate::internal::plan::{Reconciler, ReconcilerOptions};

    fn refusal(status: Status) -> String {
        SessionError::Refused { call: "StreamChannel", status: Box::new(status) }.to_string()
    }

    #[tokio::test]
    async fn a_switch_that_does_not_listen_is_to_be_started() {
        // It keeps the port from other tests, and does not listen.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        let Err(error) = Session::connect(Target::new(format!("http://{address}"), 1), None).await else {
            panic!("something listens at {address}");
        };
        assert_eq!(for_disconnection(&error.to_string(), false), START_SWITCH);
        assert_eq!(for_disconnection(&error.to_string(), true), START_ADAPTER);
    }

    #[test]
    fn a_switch_that_gives_a_reason_is_not_to_be_started() {
        assert_eq!(for_disconnection(&refusal(Status::unavailable("correct --port")), true), REMOVE_CAUSE);
        assert_eq!(for_disconnection(&refusal(Status::not_found("no device 5")), false), COMPARE_DEVICE);
    }

    #[test]
    fn a_switch_that_has_not_been_tried_is_not_blamed() {
        let untried = Reconciler::new(ReconcilerOptions::default()).status();
        assert_eq!(for_disconnection(&untried.detail, false), AWAIT_CLUSTER);
    }

    #[test]
    fn wrong_checksums_are_named_only_while_they_may_explain_something() {
        assert!(for_bad_checksums(Some(Duration::ZERO), true).is_some());
        assert!(for_bad_checksums(Some(Duration::ZERO), false).is_none());
        assert!(for_bad_checksums(Some(BAD_CHECKSUM_COUNTS_FOR), true).is_none());
        assert!(for_bad_checksums(None, true).is_none());
    }
}

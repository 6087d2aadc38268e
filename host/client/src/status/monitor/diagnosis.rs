//! Finds the reason why a client does not work, and words it with a remedy, for the status and for the log.
//!
//! When the router is silent, the monitor's gateway check sends test datagrams from sockets of its own. Its [`Finding`]
//! says where the packets end: at this host, on the way, or at a gateway that has no router. When the router answers,
//! the reason can still lie in the configuration of this host's device.
//!
//! A *metalink* is a link to the gateway of an access LAN, which packets use in place of the UDP tunnel while it works.

use std::time::Duration;

use dmux_host_base::gateway_check::Finding;
use dmux_host_base::status::PathReport;
use dmux_netdev::ipv6_state;
use dmux_wire::ProviderId;

use super::ClientMonitor;

/// Time for the answer to the first packets from a new port.
const NEW_PORT_TIMEOUT: Duration = Duration::from_secs(1);

impl ClientMonitor {
    /// The reason why the client does not work, if there is one.
    pub(super) fn problem(
        &self,
        path: &PathReport,
        uses_metalink: bool,
        finding: Option<Finding>,
        has_address: bool,
    ) -> Option<String> {
        // With other protocols than IPv6, only the keepalives of an application with events expect an answer.
        if !self.has_ipv6_device && !path.silent {
            return None;
        }
        if self.encryption_problem.is_some() {
            return self.encryption_problem.clone();
        }
        if path.silent {
            return Some(self.silence_cause(uses_metalink, &finding.unwrap_or(Finding::NoGateway)));
        }

        let name = self.device.as_deref()?;
        let is_answered = path.last_answer_ms.is_some();
        self.device_problem(name, has_address, is_answered)
    }

    /// Logs a silence with its cause. `lasting` is its length, if a new report is due. The run loop calls this at each
    /// solicitation of an unreachable router, because it takes some seconds to find the cause.
    pub(crate) fn log_silence(&mut self, now: Duration, uses_metalink: bool, lasting: Option<Duration>) {
        if lasting.is_some() {
            self.unreported_silence = lasting;
        }
        let Some(lasting) = self.unreported_silence else { return };
        let Some(finding) = self.poll_finding(now, uses_metalink) else { return };

        let cause = match &self.encryption_problem {
            Some(problem) => problem.clone(),
            // Another UDP port may still end the silence, so the report waits.
            None if finding == Finding::OldPort => return,
            None => self.silence_cause(uses_metalink, &finding),
        };
        self.unreported_silence = None;
        tracing::warn!(?lasting, "no answers, so IPv6 has no route here until a router answers: {cause}");
    }

    /// Starts or continues the gateway check. Returns where unanswered packets end; `None` until that is known.
    pub(super) fn poll_finding(&mut self, now: Duration, uses_metalink: bool) -> Option<Finding> {
        // The test datagrams would take the tunnel, so they say nothing about a metalink.
        if uses_metalink {
            return Some(Finding::NoRouter);
        }

        // A gateway answers the check's own port. The router is only blamed once the tunnel has tried a new port, too,
        // because a NAT may drop the packets of the old one.
        let has_tried_new_port = self.new_port_since.is_some_and(|since| now >= since + NEW_PORT_TIMEOUT);
        match self.gateway_check.poll(now)? {
            Finding::NoRouter if !has_tried_new_port => Some(Finding::OldPort),
            finding => Some(finding),
        }
    }

    /// Cause and remedy of a silence. The metalink's problem comes first, because a host on an access LAN needs no
    /// tunnel.
    fn silence_cause(&self, uses_metalink: bool, finding: &Finding) -> String {
        match &self.metalink_problem {
            Some(problem) if uses_metalink || *finding == Finding::NoRoute => problem.to_string(),
            _ => self.path_cause(finding),
        }
    }

    /// Cause and remedy of a silence on the path in use.
    fn path_cause(&self, finding: &Finding) -> String {
        let Self { service, protocol, .. } = self;
        if let Some(problem) = finding.path_problem(*service, "--service") {
            return problem;
        }
        if *finding == Finding::OldPort {
            return "a gateway answers, but no router so far; the client tries another UDP port next".into();
        }

        let provider = match self.provider {
            ProviderId::ANY => String::new(),
            provider => format!(" and provider {provider}"),
        };
        // The keys may be those of a router that has restarted without encryption.
        let needs_encryption = self.encryption.as_ref().is_some_and(|state| state.required);
        let encryption = if needs_encryption { " with the encryption that this client requires" } else { "" };
        format!(
            "a gateway answers, but no router of protocol {protocol}{provider}{encryption}; the network's operator sees the \
             routers in `dmux get routers`"
        )
    }

    /// The fault in this host's configuration, if there is one.
    fn device_problem(&self, name: &str, has_address: bool, is_answered: bool) -> Option<String> {
        if self.last_advertisement.has_duplicate {
            Some(
                "another machine has the same /etc/machine-id, as copied images do, and takes packets of this one; on one of \
                 them, run `rm -f /etc/machine-id /var/lib/dbus/machine-id; systemd-machine-id-setup`, and restart `dmux \
                 client`"
                    .into(),
            )
        } else if ipv6_state::is_up(name) == Some(false) {
            Some(format!("the device is down; `ip link set {name} up` restores its address and routes"))
        } else if !has_address && ipv6_state::is_ipv6_disabled(name) {
            Some(format!("IPv6 is disabled on the device; `sysctl -w net.ipv6.conf.{name}.disable_ipv6=0` enables it"))
        } else if !has_address && is_answered {
            Some("a router answers, and the device has no address yet".into())
        } else {
            self.downstream_lan.as_deref().and_then(lan_problem)
        }
    }
}

/// The reason why the interface of the LAN behind this host has no addresses, if there is one.
fn lan_problem(interface: &str) -> Option<String> {
    match ipv6_state::is_up(interface) {
        None => Some(format!("--lan {interface}: there is no such interface; `ip link` lists all")),
        Some(false) => Some(format!("the LAN's interface is down; run `ip link set {interface} up`")),
        Some(true) if ipv6_state::is_ipv6_disabled(interface) => Some(format!(
            "IPv6 is disabled on the LAN; `sysctl -w net.ipv6.conf.{interface}.disable_ipv6=0` enables it"
        )),
        Some(true) => None,
    }
}

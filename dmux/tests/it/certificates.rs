//! Daemons with certificates that some peers refuse log a warning, and use better ones without a restart.

use std::path::Path;

use dmux_lab::Switch;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
};

use crate::support::{Api, Gateway, Process, controllers, host_address, refused, set_section, succeed, testbed, wait};

type Fault = fn(&mut CertificateParams);

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    /// Creates a CA and writes its certificate to `ca.crt`.
    fn new(dir: &Path) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        std::fs::write(dir.join("ca.crt"), authority.pem()).unwrap();
        Self(authority)
    }

    /// Writes NAME.crt and NAME.key for the DNS name NAME.
    fn issue(&self, dir: &Path, name: &str, change: impl FnOnce(&mut CertificateParams)) {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        std::fs::write(dir.join(format!("{name}.crt")), params.signed_by(&key, &self.0).unwrap().pem()).unwrap();
        std::fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

/// Makes a controller show the certificate `own` to its peers, and expect the DNS name `peer` in theirs.
fn use_certificate(controller: &mut dmux_lab::Gateway, own: &str, peer: &str) {
    let [cert, key] = ["crt", "key"].map(|extension| format!("{own}.{extension}"));
    set_section(controller, "cluster.tls", &[("cert", &cert), ("key", &key), ("ca", "ca.crt"), ("name", peer)]);
}

/// Waits until a log contains all of these words.
fn logged(process: &Process, words: &[&str]) {
    wait(&format!("{words:?} in the log"), || {
        let log = process.log();
        words.iter().all(|word| log.contains(word)).then_some(())
    });
}

#[test]
#[ignore = "check"]
fn a_switch_serves_with_a_certificate_that_has_expired() {
    let (folder, testbed) = testbed();
    let dir = folder.path();
    let authority = Authority::new(dir);
    authority.issue(dir, "switch", |params| params.not_after = date_time_ymd(2020, 1, 1));
    let mut switch = Switch::new().unwrap();
    switch.add_options(&["--tls-cert", &testbed.path("switch.crt"), "--tls-key", &testbed.path("switch.key")]);
    let switch = testbed.start_switch("switch", &switch).unwrap();
    logged(&switch, &["WARN", "expired", "refuse to connect to this switch", "`dmux ca switch`", "switch started"]);
    authority.issue(dir, "switch", |_| ());
    logged(&switch, &["new certificates are in use"]);
    // An invalid certificate does not replace a valid one.
    authority.issue(dir, "switch", |params| params.not_after = date_time_ymd(2020, 1, 1));
    logged(&switch, &["the previous one stays in use"]);
}

#[test]
fn controllers_with_names_of_their_own_form_a_cluster() {
    let (folder, testbed) = testbed();
    let dir = folder.path();
    let authority = Authority::new(dir);
    authority.issue(dir, "berlin", |_| ());
    authority.issue(dir, "paris", |_| ());
    let [mut berlin, mut paris] = controllers(2);
    // Each controller expects the other one's DNS name, which its own certificate does not have.
    use_certificate(&mut berlin, "berlin", "paris");
    use_certificate(&mut paris, "paris", "berlin");
    let running = [&berlin, &paris].map(|c| testbed.start_controller(c, &["--bootstrap"]).unwrap());
    logged(&running[0], &["WARN", "the certificate names berlin", "`dmux ca controller`"]);
    let api = Api::new(berlin.api);
    wait("both are in the cluster", || {
        api.gateways().filter(|gateways| gateways.len() == 2 && gateways.iter().any(|g| g.role == "leader"))
    });
}

#[test]
#[ignore = "check"]
fn a_controller_starts_with_a_certificate_that_its_peers_refuse() {
    let (folder, testbed) = testbed();
    let dir = folder.path();
    let authority = Authority::new(dir);
    let [mut controller] = controllers(1);
    controller.set("gateway.id", 7);
    use_certificate(&mut controller, "own", "own");
    let file = testbed.write_config(&controller).unwrap();
    let faults: [(Fault, &str); 2] = [
        (|params| params.not_after = date_time_ymd(2020, 1, 1), "expired"),
        (|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth], "clientAuth"),
    ];
    for (fault, word) in faults {
        authority.issue(dir, "own", fault);
        let checked = succeed(&["controller", "--check", &file]);
        assert!(checked.contains(word) && checked.contains("a controller can start with it"), "{checked}");
        let mut running = testbed.start_controller(&controller, &["--bootstrap"]).unwrap();
        logged(&running, &["WARN", word, "the other controllers refuse connections", "controller started"]);
        wait("it serves", || Api::new(controller.api).gateways().filter(|gateways| gateways.len() == 1));
        running.kill();
    }
    std::fs::write(dir.join("own.key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
    refused(&["controller", "--config", &file], &["cluster.tls.key", "own.key", "not the key of"]);
}

#[test]
#[ignore = "check"]
fn a_router_with_a_certificate_for_another_address_waits_for_a_better_one() {
    let mut gateway = Gateway::start(2);
    let router = gateway.router(1, host_address(2));
    logged(&router, &["WARN", "does not name 203.0.113.1", "refuse this router's registrations", "refused"]);
    assert_eq!(gateway.api.routers().map(|routers| routers.len()), Some(0));
    let better = gateway.certify("better", 7, host_address(1));
    for file in ["router.crt", "router.key"] {
        std::fs::copy(Path::new(&better).join(file), gateway.dir.path().join("r").join(file)).unwrap();
    }
    wait("it is registered", || gateway.api.routers().filter(|routers| routers.len() == 1));
}

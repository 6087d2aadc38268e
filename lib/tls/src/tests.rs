//! Handshakes of one server with valid and invalid clients.
#![allow(clippy::unwrap_used, reason = "tests and their helpers may panic")]

use futures_util::{StreamExt, stream};
use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::ClientConfig;
use rustls::time_provider::TimeProvider;
use rustls_pki_types::{ServerName, UnixTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;

use super::*;

struct Authority {
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        Self { certificate, issuer: Issuer::new(params, key) }
    }

    /// Issues a certificate that expires in the year `ends`, with its key.
    fn issue(&self, name: &str, ends: i32) -> (CertificateDer<'static>, KeyPair) {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.not_after = date_time_ymd(ends, 1, 1);
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.issuer).unwrap().der().clone(), key)
    }

    fn identity(&self, name: &str) -> TlsIdentity {
        let params = CertificateParams::new([name.to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        TlsIdentity {
            cert_pem: certificate.pem().into_bytes(),
            key_pem: key.serialize_pem().into_bytes(),
            client_ca_pem: Some(self.certificate.pem().into_bytes()),
        }
    }

    /// A client that trusts this CA and presents the certificate `own`, if any.
    fn client(&self, own: Option<(CertificateDer<'static>, KeyPair)>) -> TlsConnector {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.der().clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(crypto_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = match own {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
                builder.with_client_auth_cert(vec![certificate], key).unwrap()
            }
        };
        TlsConnector::from(Arc::new(config))
    }
}

/// The server's reason to refuse a client. `None`: the handshake succeeded.
async fn refusal_reason(acceptor: &Acceptor, client: TlsConnector, name: &'static str) -> Option<String> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let (handshake, _client) =
        tokio::join!(acceptor.handshake(near), client.connect(ServerName::try_from(name).unwrap(), far));
    handshake.err().map(|why| why.expect("a refusal has a reason"))
}

#[tokio::test]
async fn refused_clients_have_distinct_reasons() {
    let (ours, others) = (Authority::new(), Authority::new());
    let server = Acceptor::new("the test", &ours.identity("server"), Refusals::default()).unwrap();
    let good = || Some(ours.issue("client", 2999));
    assert_eq!(refusal_reason(&server, ours.client(good()), "server").await, None);
    for (client, name, expected) in [
        (ours.client(None), "server", "it presented no certificate"),
        (ours.client(Some(others.issue("client", 2999))), "server", "its certificate is from another CA"),
        (ours.client(Some(ours.issue("client", 2001))), "server", "its certificate has expired"),
        (others.client(good()), "server", "it trusts another CA than that of this server's certificate"),
        (ours.client(good()), "somebody", "it rejected this server's certificate; does it expect another name?"),
    ] {
        assert_eq!(refusal_reason(&server, client, name).await.as_deref(), Some(expected), "{name}");
    }

    // The clients have certificates of another CA, so the server's CA has to change too.
    server.renew(&others.identity("server")).unwrap();
    assert_eq!(refusal_reason(&server, others.client(Some(others.issue("client", 2999))), "server").await, None);
    let nonsense = TlsIdentity { key_pem: b"nonsense".to_vec(), ..others.identity("server") };
    assert!(server.renew(&nonsense).is_err());
    assert_eq!(refusal_reason(&server, others.client(Some(others.issue("client", 2999))), "server").await, None);
}

/// A clock that stands at the start of a year.
#[derive(Debug)]
struct Year(i32);

impl TimeProvider for Year {
    fn current_time(&self) -> Option<UnixTime> {
        let seconds = date_time_ymd(self.0, 1, 1).unix_timestamp().unsigned_abs();
        Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
    }
}

#[tokio::test]
async fn a_client_cannot_resume_a_session_after_its_certificate_has_expired() {
    let ours = Authority::new();
    let server = Acceptor::new("the test", &ours.identity("server"), Refusals::default()).unwrap();
    let client = ours.client(Some(ours.issue("client", 2999)));
    let (near, far) = tokio::io::duplex(1 << 16);
    let (accepted, connected) =
        tokio::join!(server.handshake(near), client.connect(ServerName::try_from("server").unwrap(), far));
    // Session tickets precede the first byte of data.
    let mut accepted = accepted.unwrap();
    accepted.write_u8(1).await.unwrap();
    connected.unwrap().read_u8().await.unwrap();

    Arc::make_mut(&mut server.config.write()).time_provider = Arc::new(Year(3000));
    assert_eq!(refusal_reason(&server, client, "server").await.as_deref(), Some("its certificate has expired"));
}

#[tokio::test]
async fn clients_without_tls_are_refused() {
    let server = Acceptor::new("the test", &Authority::new().identity("server"), Refusals::default()).unwrap();
    let (near, mut far) = tokio::io::duplex(1 << 16);
    far.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert_eq!(server.handshake(near).await.unwrap_err().as_deref(), Some("it does not speak TLS"));
    let (near, far) = tokio::io::duplex(1 << 16);
    drop(far);
    assert_eq!(server.handshake(near).await.unwrap_err(), None);
    tokio::time::pause();
    let (near, _far) = tokio::io::duplex(1 << 16);
    assert_eq!(server.handshake(near).await.unwrap_err().as_deref(), Some("the TLS handshake timed out"));
}

#[tokio::test]
async fn a_silent_client_does_not_delay_other_handshakes() {
    let ours = Authority::new();
    let server = Acceptor::new("the test", &ours.identity("server"), Refusals::default()).unwrap();
    let ((silent, _silent), (near, far)) = (tokio::io::duplex(64), tokio::io::duplex(1 << 16));
    let incoming = stream::iter([Ok(silent), Ok(near)]).chain(stream::pending());
    let mut connections = Box::pin(server.connections(incoming, |_| None));
    let client = ours.client(Some(ours.issue("client", 2999)));
    let (handshake, _client) =
        tokio::join!(connections.next(), client.connect(ServerName::try_from("server").unwrap(), far));
    handshake.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_client_gets_in_although_silent_ones_have_all_places() {
    let ours = Authority::new();
    let server = Acceptor::new("the test", &ours.identity("server"), Refusals::default()).unwrap();
    let (silent, _their_ends): (Vec<_>, Vec<_>) = (0..MAX_HANDSHAKES).map(|_| tokio::io::duplex(64)).unzip();
    let (near, far) = tokio::io::duplex(1 << 16);
    let incoming = stream::iter(silent.into_iter().chain([near]).map(Ok)).chain(stream::pending());
    let mut connections = Box::pin(server.connections(incoming, |_| None));
    let accepted = tokio::spawn(async move { connections.next().await });

    let client = ours.client(Some(ours.issue("client", 2999)));
    let _connected = client.connect(ServerName::try_from("server").unwrap(), far).await.unwrap();
    accepted.await.unwrap().unwrap().unwrap();
}

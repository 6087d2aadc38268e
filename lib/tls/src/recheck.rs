//! The end of open connections whose client's key is revoked, or whose authority is removed.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use crate::{Unusable, client_verifier};

/// Whether the key of a certificate in DER is revoked.
pub type IsRevoked = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

#[derive(Default)]
struct Rules {
    authorities: Option<Arc<dyn ClientCertVerifier>>,
    is_revoked: Option<IsRevoked>,
}

impl Rules {
    fn refuse(&self, chain: &[CertificateDer<'_>], handshake: UnixTime) -> bool {
        let Some((own, issuers)) = chain.split_first() else { return false };
        self.is_revoked.as_ref().is_some_and(|is_revoked| chain.iter().any(|der| is_revoked(der)))
            || self.authorities.as_ref().is_some_and(|known| known.verify_client_cert(own, issuers, handshake).is_err())
    }
}

/// The present rules of a server.
#[derive(Clone, Default)]
pub struct Recheck(watch::Sender<Rules>);

impl Recheck {
    pub fn set_authorities(&self, pem: &[u8]) -> Result<(), Unusable> {
        let verifier = client_verifier(pem)?;
        self.0.send_modify(|rules| rules.authorities = Some(verifier));
        Ok(())
    }

    pub fn set_revoked(&self, is_revoked: IsRevoked) {
        self.0.send_modify(|rules| rules.is_revoked = Some(is_revoked));
    }

    /// A connection that fails once the rules refuse its client. Without `at_once`, only a change of them does that, so
    /// that the server can answer a refused client with the reason.
    pub fn guard<C>(&self, stream: TlsStream<C>, at_once: bool) -> Guarded<C> {
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let handshake = UnixTime::now();
        let mut rules = self.0.subscribe();
        if at_once {
            rules.mark_changed();
        }
        let refused =
            async move { while rules.changed().await.is_ok() && !rules.borrow().refuse(&chain, handshake) {} };
        Guarded { stream, refused: Some(tokio::task::unconstrained(refused).boxed()) }
    }
}

pub struct Guarded<C> {
    stream: TlsStream<C>,
    /// `None` once it has completed.
    refused: Option<BoxFuture<'static, ()>>,
}

impl<C: Connected> Connected for Guarded<C> {
    type ConnectInfo = <TlsStream<C> as Connected>::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

impl<C: AsyncRead + AsyncWrite + Unpin> AsyncRead for Guarded<C> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.refused.take_if(|refused| refused.poll_unpin(cx).is_ready());
        match self.refused {
            Some(_) => Pin::new(&mut self.stream).poll_read(cx, buffer),
            None => Poll::Ready(Err(io::ErrorKind::PermissionDenied.into())),
        }
    }
}

impl<C: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Guarded<C> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

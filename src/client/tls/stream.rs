//! Connections with or without TLS, and error messages that match etcd's.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use rustls::{AlertDescription, CertificateError, Error as TlsError, InvalidMessage};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

use super::{Identity, verify::NAME_NOT_ALLOWED};
use crate::{CertificateFault, ConnectionFault};

/// An open connection: with TLS after the handshake, or without TLS.
#[derive(Debug)]
pub struct Stream<S> {
    io: Io<S>,
    identity: Option<Identity>,
}

#[derive(Debug)]
enum Io<S> {
    Plain(PeekedSocket<S>),
    Tls(Box<TlsStream<PeekedSocket<S>>>),
}

impl<S> Stream<S> {
    pub(super) fn plain(socket: PeekedSocket<S>) -> Self {
        Self { io: Io::Plain(socket), identity: None }
    }

    pub(super) fn tls(stream: impl Into<TlsStream<PeekedSocket<S>>>, identity: Option<Identity>) -> Self {
        Self { io: Io::Tls(Box::new(stream.into())), identity }
    }

    pub fn is_tls(&self) -> bool {
        matches!(self.io, Io::Tls(_))
    }

    /// Returns the names in the other side's certificate. `None` if the other side presented no certificate.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }
}

/// A socket whose first byte may have been read already. If so, the next read returns this byte again.
#[derive(Debug)]
pub(crate) struct PeekedSocket<S> {
    pub first_byte: Option<u8>,
    pub socket: S,
}

impl<S: AsyncRead + Unpin> AsyncRead for PeekedSocket<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buf.remaining() > 0
            && let Some(first_byte) = self.first_byte.take()
        {
            buf.put_slice(&[first_byte]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PeekedSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Stream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut self.io {
            Io::Plain(socket) => Pin::new(socket).poll_read(cx, buf),
            Io::Tls(stream) => Pin::new(stream).poll_read(cx, buf).map(|read| match read {
                // Many clients close a connection without the TLS alert `close_notify`. Accepting this is safe, because
                // HTTP messages contain their length, so a truncated message is detected.
                Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                // With TLS 1.3, a client learns only from its first read that the server has rejected its certificate.
                // So replace the messages of TLS errors here, too.
                read => read.map_err(with_etcd_text),
            }),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Stream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.io {
            Io::Plain(socket) => Pin::new(socket).poll_write(cx, buf),
            Io::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.io {
            Io::Plain(socket) => Pin::new(socket).poll_write_vectored(cx, bufs),
            Io::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.io {
            Io::Plain(socket) => socket.is_write_vectored(),
            Io::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.io {
            Io::Plain(socket) => Pin::new(socket).poll_flush(cx),
            Io::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.io {
            Io::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            Io::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

/// Gives a TLS error its [`ConnectionFault`], and replaces the messages of common ones. Most get etcd's message, which
/// monitoring tools may search for.
pub(crate) fn with_etcd_text(error: io::Error) -> io::Error {
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<TlsError>()) else { return error };
    let text = match tls {
        TlsError::AlertReceived(alert) => format!("remote error: tls: {}", alert_text(*alert)),
        e if *e == NAME_NOT_ALLOWED => "client certificate authentication failed".into(),
        TlsError::NoCertificatesPresented => "tls: client didn't provide a certificate".into(),
        TlsError::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake".into()
        }
        TlsError::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "tls: certificate signed by unknown authority".into()
        }
        TlsError::InvalidCertificate(CertificateError::Revoked) => "tls: certificate revoked".into(),
        TlsError::InvalidCertificate(CertificateError::BadEncoding) => {
            "tls: the certificate is malformed, or has a negative serial number or a repeated extension".into()
        }
        e => format!("tls: {e}"),
    };
    fault_of(tls).error(error.kind(), text)
}

fn fault_of(error: &TlsError) -> ConnectionFault {
    use AlertDescription::*;
    match error {
        TlsError::AlertReceived(
            BadCertificate
            | UnsupportedCertificate
            | CertificateRevoked
            | CertificateExpired
            | CertificateUnknown
            | CertificateRequired
            | UnknownCA,
        ) => ConnectionFault::OwnCertificate,
        TlsError::AlertReceived(_) => ConnectionFault::Alert,
        TlsError::InvalidMessage(InvalidMessage::InvalidContentType) => ConnectionFault::NotTls,
        TlsError::NoCertificatesPresented => ConnectionFault::Certificate(CertificateFault::Missing),
        TlsError::InvalidCertificate(error) => ConnectionFault::Certificate(certificate_fault_of(error)),
        _ => ConnectionFault::Tls,
    }
}

fn certificate_fault_of(error: &CertificateError) -> CertificateFault {
    use CertificateError::*;
    match error {
        UnknownIssuer | BadSignature => CertificateFault::UnknownAuthority,
        Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => CertificateFault::Expired,
        Revoked => CertificateFault::Revoked,
        NotValidForName | NotValidForNameContext { .. } => CertificateFault::WrongName,
        _ => CertificateFault::Invalid,
    }
}

fn alert_text(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::BadCertificate => "bad certificate".into(),
        AlertDescription::UnsupportedCertificate => "unsupported certificate".into(),
        AlertDescription::CertificateRevoked => "revoked certificate".into(),
        AlertDescription::CertificateExpired => "expired certificate".into(),
        AlertDescription::CertificateUnknown => "unknown certificate".into(),
        AlertDescription::CertificateRequired => "certificate required".into(),
        AlertDescription::UnknownCA => "unknown certificate authority".into(),
        AlertDescription::HandshakeFailure => "handshake failure".into(),
        AlertDescription::ProtocolVersion => "protocol version not supported".into(),
        AlertDescription::NoApplicationProtocol => "no application protocol".into(),
        other => format!("{other:?}"),
    }
}

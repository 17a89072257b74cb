//! Why a connection has failed. An error gets its [`ConnectionFault`] where it arises, so that nobody has to read its
//! text.

use std::{error::Error, fmt, io};

/// The kind of a connection's error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionFault {
    /// Nothing listens at the address.
    Refused,
    /// No socket was connected in time.
    ConnectTimeout,
    /// The socket was connected, but a handshake or the response has timed out.
    Timeout,
    /// The other side uses TLS, and this one does not.
    NeedsTls,
    /// This side uses TLS, and the other one does not.
    NotTls,
    /// This side does not accept the certificate of the other one.
    Certificate(CertificateFault),
    /// The other side does not accept the certificate of this one.
    OwnCertificate,
    /// The other side has ended the TLS session for another reason.
    Alert,
    /// Any other error of TLS.
    Tls,
}

/// Why a certificate is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateFault {
    /// None was presented.
    Missing,
    /// No trusted authority has signed it.
    UnknownAuthority,
    /// It has expired, or is not valid yet.
    Expired,
    /// It is on the revocation list.
    Revoked,
    /// It is not valid for this name or address.
    WrongName,
    /// Any other reason.
    Invalid,
}

#[derive(Debug)]
struct TypedError {
    fault: ConnectionFault,
    text: String,
}

impl fmt::Display for TypedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Error for TypedError {}

impl ConnectionFault {
    /// Creates an error with this fault.
    pub fn error(self, kind: io::ErrorKind, text: impl Into<String>) -> io::Error {
        io::Error::new(kind, TypedError { fault: self, text: text.into() })
    }

    /// Finds the fault in an error or in its causes.
    pub fn of(error: &(dyn Error + 'static)) -> Option<Self> {
        if let Some(typed) = error.downcast_ref::<TypedError>() {
            return Some(typed.fault);
        }
        let Some(error) = error.downcast_ref::<io::Error>() else { return Self::of(error.source()?) };
        // `source` of an `io::Error` skips the error that it wraps.
        error.get_ref().and_then(|inner| Self::of(inner)).or(match error.kind() {
            io::ErrorKind::ConnectionRefused => Some(Self::Refused),
            io::ErrorKind::TimedOut => Some(Self::Timeout),
            _ => None,
        })
    }

    /// Whether the other side has answered, but TLS has failed.
    pub fn is_of_tls(self) -> bool {
        !matches!(self, Self::Refused | Self::ConnectTimeout | Self::Timeout)
    }
}

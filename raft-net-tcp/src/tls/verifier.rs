//! Verifies the certificate of a server by its id instead of its host.
//!
//! TLS normally checks that a certificate names the host that was dialed. But our servers may move, and a client behind
//! a load balancer cannot know which server it will reach. So this verifier takes the name `server-N` from the
//! certificate itself, and lets the standard verifier check everything else. `Tls::connect` then compares the id.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

use super::certificate::owner;
use crate::identity::CertificateOwner;

/// Accepts every server that the authority has certified.
#[derive(Debug)]
pub(super) struct AnyServerVerifier(pub(super) Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for AnyServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // The same authority certifies clients and operators, which must not pass as servers.
        let name = match owner(certificate) {
            Some(CertificateOwner::Server(id)) => ServerName::try_from(format!("server-{id}")).ok(),
            _ => None,
        };
        let name = name.ok_or(CertificateError::NotValidForName)?;
        self.0.verify_server_cert(certificate, intermediates, &name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

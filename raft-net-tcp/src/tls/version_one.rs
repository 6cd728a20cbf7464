//! Verifies client certificates of X.509 version 1, which `openssl x509 -req` creates by default. `webpki` parses only
//! version 3.
//!
//! `pem.rs` puts this verifier in front of the standard one. Each method first tries to parse the certificate as
//! version 1, and passes it on if that fails.
//!
//! Version 1 has no extensions, so only the issuer, the signature and the dates need a check (RFC 5280, §6.1.3). The
//! issuer must be one of the authorities, without name constraints: no chain is built. `webpki` verifies all
//! signatures.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use webpki::{RawPublicKeyEntity, anchor_from_trusted_cert, spki_for_anchor};
use yasna::models::TaggedDerValue;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Error, ASN1ErrorKind, ASN1Result, BERReader, parse_der};

/// Verifies client certificates of version 1, and passes those of other versions to `others`.
#[derive(Debug)]
pub(super) struct VersionOneVerifier {
    pub(super) others: Arc<dyn ClientCertVerifier>,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

/// The encoded fields of a certificate (RFC 5280, §4.1).
struct VersionOne {
    /// The part that the issuer has signed (`tbsCertificate`). All fields except `signature` are taken from it.
    signed: Vec<u8>,
    signature: Vec<u8>,
    /// The algorithm of `signature`.
    algorithm: TaggedDerValue,
    issuer: TaggedDerValue,
    /// A sequence of two dates: the first and the last valid time.
    validity: Vec<u8>,
    /// The public key of the client.
    key: SubjectPublicKeyInfoDer<'static>,
}

impl ClientCertVerifier for VersionOneVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.others.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Ok(VersionOne { signed, signature, algorithm, issuer, validity, .. }) = VersionOne::parse(certificate)
        else {
            return self.others.verify_client_cert(certificate, intermediates, now);
        };

        // Several authorities may have the same name, so each is tried. One with name constraints is left out, because
        // they are not checked here.
        let algorithms = || self.algorithms.all.iter().filter(|it| *it.signature_alg_id() == *algorithm.value());
        let mut issuers =
            self.roots.roots.iter().filter(|root| *root.subject == *issuer.value() && root.name_constraints.is_none());
        let is_signed = issuers.any(|root| has_signed(&spki_for_anchor(root), algorithms(), &signed, &signature));
        if !is_signed {
            return Err(CertificateError::UnknownIssuer.into());
        }

        // The dates are decoded only now that an authority is known to have signed them.
        let read_time =
            |date: BERReader<'_, '_>| Ok(UnixTime::since_unix_epoch(Duration::from_secs(read_seconds(date)?)));
        match parse_der(&validity, |dates| dates.collect_sequence_of(read_time)).as_deref() {
            Ok(&[not_before, _]) if now < not_before => {
                Err(CertificateError::NotValidYetContext { time: now, not_before }.into())
            }
            Ok(&[_, not_after]) if now > not_after => {
                Err(CertificateError::ExpiredContext { time: now, not_after }.into())
            }
            Ok([_, _]) => Ok(ClientCertVerified::assertion()),
            _ => Err(CertificateError::BadEncoding.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Ok(VersionOne { key, .. }) = VersionOne::parse(certificate) else {
            return self.others.verify_tls12_signature(message, certificate, signature);
        };

        // `rustls` verifies a signature with a bare key only for TLS 1.3. In TLS 1.2, a scheme may stand for several
        // algorithms, and any of them may match.
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
        let algorithms = of_scheme.flat_map(|(_, algorithms)| *algorithms);
        if has_signed(&key, algorithms, message, signature.signature()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Ok(VersionOne { key, .. }) = VersionOne::parse(certificate) else {
            return self.others.verify_tls13_signature(message, certificate, signature);
        };
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.others.supported_verify_schemes()
    }
}

impl VersionOne {
    /// Splits a certificate of version 1 into its fields. Fails for other versions, which have more fields. The
    /// certificate is still unverified, so no field is decoded.
    fn parse(certificate: &CertificateDer<'_>) -> ASN1Result<Self> {
        // Despite its name, this call only parses. It checks the lengths of all fields, which is necessary because
        // `yasna` panics if one is near 2^64 (fault N1).
        anchor_from_trusted_cert(certificate).map_err(|_| ASN1Error::new(ASN1ErrorKind::Invalid))?;

        let (signed, _algorithm, bits) = parse_der(certificate, |outer| {
            outer.read_sequence(|it| Ok((it.next().read_der()?, it.next().read_der()?, it.next().read_tagged_der()?)))
        })?;
        // The first byte of a bit string is the number of unused bits. If that is not 0, the signature stays empty, and
        // fails its verification.
        let signature = bits.value().strip_prefix(&[0]).unwrap_or_default().to_vec();

        parse_der(&signed, |inner| {
            inner.read_sequence(|fields| {
                let _serial_number = fields.next().read_der()?;
                let algorithm = fields.next().read_tagged_der()?;
                let issuer = fields.next().read_tagged_der()?;
                let validity = fields.next().read_der()?;
                let _subject = fields.next().read_der()?;
                let key = fields.next().read_der()?.into();
                Ok(Self { signed: signed.clone(), signature, algorithm, issuer, validity, key })
            })
        })
    }
}

/// Returns whether `signature` is that of `key` for `message`, with any of the `algorithms`.
fn has_signed(
    key: &SubjectPublicKeyInfoDer<'_>,
    mut algorithms: impl Iterator<Item = &'static &'static dyn SignatureVerificationAlgorithm>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    RawPublicKeyEntity::try_from(key)
        .is_ok_and(|key| algorithms.any(|it| key.verify_signature(*it, message, signature).is_ok()))
}

/// Reads a date as seconds since 1970. An earlier date counts as 0.
fn read_seconds(date: BERReader<'_, '_>) -> ASN1Result<u64> {
    // Dates until 2049 have one encoding, and later ones another (RFC 5280, §4.1.2.5).
    let time = if date.lookahead_tag()? == TAG_UTCTIME {
        *date.read_utctime()?.datetime()
    } else {
        *date.read_generalized_time()?.datetime()
    };
    Ok(time.unix_timestamp().try_into().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn n1_a_huge_length_in_a_certificate_is_refused() {
        let certificate = [&[0x30, 10, 0x30, 0x88][..], &[0xff; 8]].concat();
        assert!(VersionOne::parse(&certificate.into()).is_err());
    }
}

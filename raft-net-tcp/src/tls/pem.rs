//! One version of a certificate, its key and its authority.
//!
//! [`PemFiles`] has the bytes of the files, which `files.rs` compares to notice a renewal. [`KeyMaterial`] is their
//! decoded form, from which `certificate.rs` and `port.rs` build the configurations of `rustls`. An *authority* is a
//! certificate authority whose signature we accept on the certificate of the other side.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_runtime::Cause;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::{Error as PemError, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig, SupportedProtocolVersion};
use webpki::{EndEntityCert, KeyUsage};

use super::expiry::Validity;
use super::version_one::VersionOneVerifier;
use crate::error::TcpError;

/// The paths and the contents of the files, not yet decoded.
#[derive(PartialEq, Eq)]
pub(super) struct PemFiles {
    certificate: PemFile,
    key: PemFile,
    authority: Option<PemFile>,
}

#[derive(Clone, PartialEq, Eq)]
struct PemFile {
    path: PathBuf,
    bytes: Vec<u8>,
    /// `false` for a pipe, which can only be read once.
    is_regular: bool,
}

/// The decoded files.
pub(super) struct KeyMaterial {
    /// Our own certificate, followed by the intermediate ones. It is never empty.
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
    /// The authorities. Empty if there is no file for them.
    pub(super) roots: Arc<RootCertStore>,
    /// Verifies the certificate of the side that connects. Without an authority, it asks for no certificate.
    pub(super) clients: Arc<dyn ClientCertVerifier>,
    /// The validity of that certificate in the chain which expires first.
    pub(super) validity: Option<Validity>,
    /// That of the authority which expires last. An earlier one does not count, because the file may still contain a
    /// replaced authority.
    pub(super) authority_validity: Option<Validity>,
}

impl PemFiles {
    pub(super) fn read(certificate: &Path, key: &Path, authority: Option<&Path>) -> Result<Self, TcpError> {
        for (role, path) in [("certificate", Some(certificate)), ("key", Some(key)), ("CA", authority)] {
            if let Some(path) = path {
                check_tls_path(path).map_err(invalid(Path::new(&format!("<the {role}'s path>"))))?;
            }
        }
        Ok(Self {
            certificate: PemFile::read(certificate)?,
            key: PemFile::read(key)?,
            authority: authority.map(PemFile::read).transpose()?,
        })
    }

    pub(super) fn read_again(&self) -> Result<Self, TcpError> {
        Ok(Self {
            certificate: self.certificate.read_again()?,
            key: self.key.read_again()?,
            authority: self.authority.as_ref().map(PemFile::read_again).transpose()?,
        })
    }

    pub(super) fn certificate_path(&self) -> &Path {
        &self.certificate.path
    }

    /// Decodes the files. An error names the file that is invalid.
    pub(super) fn parse(&self) -> Result<KeyMaterial, TcpError> {
        let chain = self.certificate.certificates()?;
        let mut material = KeyMaterial {
            validity: chain.iter().filter_map(Validity::of).min(),
            chain,
            key: self.key.private_key()?,
            roots: RootCertStore::empty().into(),
            clients: WebPkiClientVerifier::no_client_auth(),
            authority_validity: None,
        };
        if let Some(file) = &self.authority {
            material.add_authorities(file.certificates()?).map_err(invalid(&file.path))?;
        }
        Ok(material)
    }
}

impl PemFile {
    fn read(path: &Path) -> Result<Self, TcpError> {
        let bytes = std::fs::read(path).map_err(invalid(path))?;
        // A file that a renewal has just removed must still be read again.
        let is_regular = path.metadata().map_or(true, |metadata| metadata.is_file());
        Ok(Self { path: path.into(), bytes, is_regular })
    }

    fn read_again(&self) -> Result<Self, TcpError> {
        if self.is_regular { Self::read(&self.path) } else { Ok(self.clone()) }
    }

    /// Returns the text without indentation and byte order marks, of which joined files have several.
    ///
    /// `rustls` silently skips a section unless its marker is at the very start of a line, so this fails if any marker
    /// would still be skipped.
    fn text(&self) -> Result<String, TcpError> {
        // Only the comments between the sections may have other characters than ASCII.
        let text = String::from_utf8_lossy(&self.bytes);
        if text.contains('\0') {
            return Err(invalid(&self.path)("the file is in UTF-16 or a binary format: save it as PEM in UTF-8"));
        }
        let lines: Vec<&str> = text.split(['\n', '\r', '\u{feff}']).map(str::trim).collect();
        let is_hidden = |line: &str| {
            let is_marker =
                line.contains("BEGIN") && line.trim_end_matches(|c: char| !c.is_alphabetic()).ends_with("CERTIFICATE");
            // A comment sign disables a section on purpose.
            is_marker && line.trim_start_matches(['#', ' ']) != "-----BEGIN CERTIFICATE-----"
        };
        if lines.iter().any(|line| is_hidden(line)) {
            return Err(invalid(&self.path)(
                "each certificate must begin with exactly -----BEGIN CERTIFICATE-----, on a line of its own and with \
                 plain hyphens and spaces",
            ));
        }
        Ok(lines.join("\n"))
    }

    fn private_key(&self) -> Result<PrivateKeyDer<'static>, TcpError> {
        PrivateKeyDer::from_pem_slice(self.text()?.as_bytes()).map_err(|error| match error {
            PemError::NoItemsFound => invalid(&self.path)("the file has no unencrypted private key in PEM format"),
            _ => invalid(&self.path)(MALFORMED),
        })
    }

    /// Decodes all certificates in this file. Fails if there is none.
    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TcpError> {
        let all: Vec<_> = CertificateDer::pem_slice_iter(self.text()?.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| invalid(&self.path)(MALFORMED))?;
        if all.is_empty() { Err(invalid(&self.path)("the file has no certificate in PEM format")) } else { Ok(all) }
    }
}

impl KeyMaterial {
    /// Builds the configuration for accepting connections with these versions of TLS.
    pub(super) fn server_config(&self, versions: &[&'static SupportedProtocolVersion]) -> Result<ServerConfig, Cause> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(versions)?
            .with_client_cert_verifier(self.clients.clone())
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|error| format!("the key file does not belong to this certificate, or is unusable ({error})"))?;
        // Sessions cannot be resumed. A resumed session is not verified again, so it would outlive its certificate.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Makes every client need a certificate of one of these authorities.
    fn add_authorities(&mut self, authorities: Vec<CertificateDer<'static>>) -> Result<(), Cause> {
        self.authority_validity = authorities.iter().filter_map(Validity::of).max();
        authorities.into_iter().try_for_each(|root| Arc::make_mut(&mut self.roots).add(root))?;
        self.clients = Arc::new(VersionOneVerifier {
            others: WebPkiClientVerifier::builder_with_provider(self.roots.clone(), provider()).build()?,
            roots: self.roots.clone(),
            algorithms: provider().signature_verification_algorithms,
        });
        Ok(())
    }
}

/// Refuses a path that may be the contents of a key file instead of its name, because errors repeat their path.
///
/// The contents may also be in base64 or in hexadecimal. These have no dot, so they don't end with an extension.
pub fn check_tls_path(path: &Path) -> Result<(), &'static str> {
    let text = path.to_string_lossy();
    let may_be_encoded_key = text.len() >= ENCODED_KEY_BYTES_MIN && path.extension().is_none();
    if (text.contains("PRIVATE KEY") || may_be_encoded_key) && !path.exists() {
        return Err(
            "there is no such file. The value is not shown, because it may be a private key: give the path of a \
                    file, not its contents",
        );
    }
    Ok(())
}

/// Returns the cryptography for all connections.
#[allow(deprecated, reason = "`ring` has no post-quantum key exchange: see docs/store/tls.md")]
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Returns a function for `map_err` that blames an error on the file at `path`.
pub(super) fn invalid<E: Into<Cause>>(path: &Path) -> impl FnOnce(E) -> TcpError {
    move |source| TcpError::Certificate { path: path.into(), source: source.into() }
}

/// Returns an error only if `time` is outside the certificate's period of validity.
pub(super) fn validity_error(certificate: &CertificateDer<'_>, time: UnixTime) -> Option<webpki::Error> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    // Without an authority, this always fails. But `webpki` checks the dates first, so the kind of the error tells.
    let error = certificate.verify_for_usage(&[], &[], &[], time, KeyUsage::client_auth(), None, None).err();
    error.filter(|error| matches!(error, webpki::Error::CertExpired { .. } | webpki::Error::CertNotValidYet { .. }))
}

/// The limit for encrypted data that `rustls` buffers while the socket accepts no more. The budgets of connections do
/// not include this memory, so it is only the size of one full TLS record.
pub(super) const BUFFER_BYTES_MAX: Option<usize> = Some(16 << 10);

/// Replaces the errors of the PEM decoder, which quote the file. A certificate's file may contain the key as well.
const MALFORMED: &str = "the file is not valid PEM: check that it is complete and has kept its line breaks, with each \
                         BEGIN and END marker on a line of its own";

/// The length of the smallest key, which has 256 bits, in base64.
const ENCODED_KEY_BYTES_MIN: usize = 43;

#[cfg(test)]
mod tests {
    use super::*;

    const SECTION: &str = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";

    /// It has the form of a key, but arbitrary bytes.
    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIAAAAAAAAAAAAAAAAAAAAAAA/AAAAAAAAAAAAAAAAAAA\n\
                       -----END PRIVATE KEY-----\n";

    fn file(bytes: impl Into<Vec<u8>>) -> PemFile {
        PemFile { path: "ca.pem".into(), bytes: bytes.into(), is_regular: true }
    }

    #[test]
    fn byte_order_marks_line_endings_and_indentation_hide_no_section() {
        let indented = format!("  {}", SECTION.replace('\n', " \n  "));
        for text in [format!("\u{feff}{SECTION}"), SECTION.replace('\n', "\r\n"), indented] {
            assert_eq!(file(text.repeat(2)).certificates().unwrap(), [vec![1, 2, 3].into(), vec![1, 2, 3].into()]);
            let key = file(text.replace("CERTIFICATE", "PRIVATE KEY")).private_key().unwrap();
            assert_eq!(key.secret_der(), [1, 2, 3]);
        }
    }

    #[test]
    fn an_error_repeats_no_part_of_a_malformed_key() {
        for text in [KEY.replace('\n', " "), KEY.replace('\n', "\\n"), KEY.replace('\n', ""), KEY.replace('Q', "?")] {
            for error in [file(text.clone()).private_key().unwrap_err(), file(text).certificates().unwrap_err()] {
                assert_eq!(error.to_string(), format!("ca.pem: {MALFORMED}"));
            }
        }
    }

    #[test]
    fn an_error_does_not_repeat_a_key_in_place_of_a_path() {
        let error = |certificate: &str, key: &str, authority: &str| {
            let error = PemFiles::read(certificate.as_ref(), key.as_ref(), Some(authority.as_ref())).err().unwrap();
            format!("{error} {error:?}")
        };
        let body = KEY.lines().nth(1).unwrap();
        for text in [KEY, &KEY.replace('\n', " "), &format!("{KEY}from a.example"), body, &body.repeat(99)] {
            for error in [error(text, "a.key", "a.pem"), error("a.pem", text, "a.pem"), error("a.pem", "a.key", text)] {
                assert!(error.contains("not its contents") && !error.contains("MC4C"), "{error}");
            }
        }
        for path in ["missing", "/a/missing/file/whose/path/is/as/long/as/a/private/key/tls.crt"] {
            assert!(error(path, "a.key", "a.pem").starts_with(path));
        }
    }

    #[test]
    fn only_a_comment_sign_disables_a_section() {
        assert_eq!(file(format!("# {SECTION}{SECTION}")).certificates().unwrap().len(), 1);
        let appended_as_utf16 = SECTION.bytes().chain(SECTION.encode_utf16().flat_map(u16::to_le_bytes)).collect();
        for (bytes, cause) in [
            (appended_as_utf16, "UTF-16"),
            (SECTION.trim().repeat(2).into_bytes(), "a line of its own"),
            (format!("{SECTION}{}", SECTION.replace("--", "—")).into_bytes(), "plain hyphens"),
            (format!("{SECTION}{}", SECTION.replace(' ', "\u{a0}")).into_bytes(), "and spaces"),
            (format!("{SECTION}{}", SECTION.replace(' ', " TRUSTED ")).into_bytes(), "exactly"),
            (format!("{SECTION}# our CA{SECTION}").into_bytes(), "a line of its own"),
        ] {
            let error = file(bytes).certificates().unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}

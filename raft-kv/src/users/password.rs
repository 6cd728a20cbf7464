//! Passwords and tokens.
//!
//! Checking a password is slow on purpose, so a client does it once: it logs in, and gets a *token* for its further
//! requests. The token is a *secret* followed by the name of the user, both in hexadecimal. The servers store only the
//! *verifier*, a fast hash of the secret.
//!
//! ```text
//!   password ── bcrypt, with the salt ──> hash ── SHA-256, with the nonce ──> secret ── SHA-256 ──> verifier
//!   the user has it                       etcd stores it                      in the token          in state and log
//! ```
//!
//! So each server can check a token, without a table of tokens and without a key. A new password has a new salt, which
//! invalidates the tokens. No token can be made from the files of a server, which lack the hash, or from a backup of
//! etcd, which lacks the nonce. A token does not help to guess its password, because it lacks the salt.

use std::fmt;

use bcrypt::HashParts;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::NAME_BYTES_MAX;

/// The stored form of a password.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash {
    /// The cost of bcrypt: the binary logarithm of its number of rounds.
    cost: u32,
    salt: [u8; 16],
    /// Random bytes that go into the secret, so that a bcrypt hash that was imported from etcd does not determine it.
    /// The complement of the salt marks a password that has at most [`BYTES_MAX`](Self::BYTES_MAX).
    nonce: [u8; 16],
    /// The first 128 bits of the SHA-256 hash of the secret.
    pub(super) verifier: u128,
}

impl PasswordHash {
    /// The usual cost, as in etcd: about 60 ms.
    pub const COST: u32 = 10;

    /// The maximum length of a new password. bcrypt ignores any further bytes.
    pub const BYTES_MAX: usize = 72;

    /// A hash for logins of unknown users. It matches no password, but takes as long to check as a usual one. So the
    /// time of a failed login does not reveal whether the user exists.
    #[doc(hidden)]
    pub const UNKNOWN: Self = Self { cost: Self::COST, salt: [0; 16], nonce: [0; 16], verifier: 0 };

    /// Hashes a password with `salt`, which must be new and random. This is slow. Returns `None` if the password has
    /// more than [`BYTES_MAX`](Self::BYTES_MAX), or unless the cost is between 4 and 31. Treat that as an error: in a
    /// [`UserChange`](super::UserChange), `None` means that the user can't log in with any password.
    #[must_use]
    pub fn new(password: &[u8], cost: u32, salt: [u8; 16]) -> Option<Self> {
        if password.len() > Self::BYTES_MAX {
            return None;
        }
        let parts = bcrypt::hash_with_salt(password, cost, salt).ok()?;
        // This bcrypt hash is stored nowhere, so the nonce can be derived from the salt.
        Self::from_parts(&parts, complement(salt))
    }

    /// Converts a hash such as `$2a$10$...`, which etcd stores. Returns `None` if it is malformed. `nonce` must be
    /// random, so that the hash alone gives no token.
    #[must_use]
    #[doc(hidden)]
    pub fn from_bcrypt(text: &[u8], nonce: [u8; 16]) -> Option<Self> {
        let parts: HashParts = str::from_utf8(text).ok()?.parse().ok()?;
        Self::from_parts(&parts, nonce)
    }

    /// Returns a token for the user with this hash, if the password is right. This is slow.
    #[must_use]
    #[doc(hidden)]
    pub fn log_in(&self, user: &str, password: &[u8]) -> Option<String> {
        let parts = bcrypt::hash_with_salt(password, self.cost, self.salt).ok()?;
        let secret = secret(&parts, self.nonce)?;
        // A hash without the mark was imported, or stored by an earlier release. Its password may really be longer, and
        // that user must still be able to log in.
        let is_too_long = password.len() > Self::BYTES_MAX && self.nonce == complement(self.salt);
        if is_too_long || verifier(secret.as_bytes())? != self.verifier {
            return None;
        }
        Some(secret + &base16ct::lower::encode_string(user.as_bytes()))
    }

    /// Returns the stored form of a bcrypt hash: its parameters and the verifier, but not its result.
    fn from_parts(parts: &HashParts, nonce: [u8; 16]) -> Option<Self> {
        let verifier = verifier(secret(parts, nonce)?.as_bytes())?;
        Some(Self { cost: parts.get_cost(), salt: parts.get_salt_raw(), nonce, verifier })
    }
}

/// Shows no fields, because they would let a reader of the output test guesses of the password.
impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash")
    }
}

/// Returns the name of the user in a token, and the verifier of its secret; or `None` if the token is malformed.
pub(super) fn parse_token(token: &[u8]) -> Option<(String, u128)> {
    let (secret, name_in_hex) = token.split_at_checked(SECRET_BYTES)?;
    // No user has a longer name, and the name would enter the log with each command.
    if name_in_hex.len() > 2 * NAME_BYTES_MAX {
        return None;
    }
    let name = base16ct::lower::decode_vec(name_in_hex).ok()?;
    Some((String::from_utf8(name).ok()?, verifier(secret)?))
}

/// Returns the secret of a token: the first 128 bits of SHA-256 of the nonce and the result of bcrypt, in hexadecimal.
fn secret(parts: &HashParts, nonce: [u8; 16]) -> Option<String> {
    let text = parts.to_string();
    let hash = text.get(text.len().checked_sub(HASH_BYTES)?..)?;
    let secret = Sha256::new().chain_update(nonce).chain_update(hash).finalize();
    Some(base16ct::lower::encode_string(secret.get(..SECRET_BYTES / 2)?))
}

/// Inverts all bits of a salt.
fn complement(salt: [u8; 16]) -> [u8; 16] {
    salt.map(|byte| !byte)
}

/// Returns the first 128 bits of the SHA-256 hash of a secret.
fn verifier(secret: &[u8]) -> Option<u128> {
    Sha256::digest(secret).first_chunk().copied().map(u128::from_le_bytes)
}

/// The text of a bcrypt hash ends with its result, which has this length.
const HASH_BYTES: usize = 31;

/// The length of the secret in a token: the hexadecimal digits of 128 bits.
const SECRET_BYTES: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_of_another_program_accepts_only_its_password() {
        let hash = PasswordHash::from_bcrypt(FOREIGN, [1; 16]).unwrap();
        let token = hash.log_in("ädä", b"U*U").unwrap();
        assert_eq!(parse_token(token.as_bytes()), Some(("ädä".into(), hash.verifier)));
        assert_eq!(hash.log_in("ädä", b"U*V"), None);
        assert_eq!(PasswordHash::from_bcrypt(b"$2a$05$short", [1; 16]), None);
    }

    #[test]
    fn n11_a_hash_of_another_program_does_not_determine_the_token() {
        let token = |nonce| PasswordHash::from_bcrypt(FOREIGN, [nonce; 16]).unwrap().log_in("root", b"U*U").unwrap();
        assert_ne!(token(1), token(2));
    }

    #[test]
    fn the_longest_password_is_not_accepted_with_another_end() {
        let longer = [b'x'; PasswordHash::BYTES_MAX + 1];
        assert_eq!(PasswordHash::new(&longer, 4, [1; 16]), None);
        let hash = PasswordHash::new(&longer[1..], 4, [1; 16]).unwrap();
        assert!(hash.log_in("ada", &longer[1..]).is_some());
        assert_eq!(hash.log_in("ada", &longer), None);
    }

    #[test]
    fn a_longer_password_that_is_stored_already_still_logs_in() {
        let password = [b'x'; 100];
        let parts = bcrypt::hash_with_salt(password, 4, [1; 16]).unwrap();
        let imported = PasswordHash::from_bcrypt(parts.to_string().as_bytes(), [2; 16]);
        // The data of earlier releases has the salt as the nonce.
        for hash in [imported, PasswordHash::from_parts(&parts, [1; 16])] {
            assert!(hash.unwrap().log_in("ada", &password).is_some());
        }
    }

    const FOREIGN: &[u8] = b"$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW";
}

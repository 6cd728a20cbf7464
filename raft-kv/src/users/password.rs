//! Passwords and tokens.
//!
//! ```text
//!   password ── bcrypt, with the salt ──> hash ── SHA-256, with the nonce ──> secret ── SHA-256 ──> verifier
//!   the user has it                       etcd stores it                      in the token          in the state and in the log
//! ```
//!
//! So each server can check a token, without a table of tokens and without a key. A new password has a new salt, which invalidates the
//! tokens. No token can be made from the files of a server, which lack the hash, or from a backup of etcd, which lacks the nonce.
//! A token does not help to guess its password, because it lacks the salt.

use std::fmt;

use bcrypt::HashParts;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::NAME_BYTES_MAX;

/// The stored form of a password. As in etcd, only the first 72 bytes of a password count.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash {
    cost: u32,
    salt: [u8; 16],
    nonce: [u8; 16],
    pub(super) verifier: u128,
}

impl PasswordHash {
    /// The usual cost, as in etcd: about 60 ms.
    pub const COST: u32 = 10;

    /// Matches no password, but takes as long to check. So the time of a failed login does not reveal whether the user exists.
    pub const UNKNOWN: Self = Self { cost: Self::COST, salt: [0; 16], nonce: [0; 16], verifier: 0 };

    /// Hashes a password with a new random salt. This is slow. Returns `None` unless the cost is between 4 and 31.
    #[must_use]
    pub fn new(password: &[u8], cost: u32, salt: [u8; 16]) -> Option<Self> {
        // This hash is stored nowhere, so its nonce need not be a secret of its own.
        Self::from_parts(&bcrypt::hash_with_salt(password, cost, salt).ok()?, salt)
    }

    /// Converts a hash such as `$2a$10$...`, which etcd stores. `nonce` must be random, so that the hash alone gives no token.
    #[must_use]
    pub fn from_bcrypt(text: &[u8], nonce: [u8; 16]) -> Option<Self> {
        Self::from_parts(&str::from_utf8(text).ok()?.parse().ok()?, nonce)
    }

    /// Returns a token for the user with this hash, if the password is right. This is slow.
    #[must_use]
    pub fn log_in(&self, user: &str, password: &[u8]) -> Option<String> {
        let secret = secret(&bcrypt::hash_with_salt(password, self.cost, self.salt).ok()?, self.nonce)?;
        if verifier(secret.as_bytes())? != self.verifier {
            return None;
        }
        Some(secret + &base16ct::lower::encode_string(user.as_bytes()))
    }

    fn from_parts(parts: &HashParts, nonce: [u8; 16]) -> Option<Self> {
        let verifier = verifier(secret(parts, nonce)?.as_bytes())?;
        Some(Self { cost: parts.get_cost(), salt: parts.get_salt_raw(), nonce, verifier })
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash")
    }
}

/// Returns the name of the user, and the verifier.
pub(super) fn parse_token(token: &[u8]) -> Option<(String, u128)> {
    let (secret, name) = token.split_at_checked(SECRET_BYTES).filter(|(_, name)| name.len() <= 2 * NAME_BYTES_MAX)?;
    Some((String::from_utf8(base16ct::lower::decode_vec(name).ok()?).ok()?, verifier(secret)?))
}

fn secret(parts: &HashParts, nonce: [u8; 16]) -> Option<String> {
    let text = parts.to_string();
    let hash = text.get(text.len().checked_sub(HASH_BYTES)?..)?;
    let secret = Sha256::new().chain_update(nonce).chain_update(hash).finalize();
    Some(base16ct::lower::encode_string(secret.get(..SECRET_BYTES / 2)?))
}

fn verifier(secret: &[u8]) -> Option<u128> {
    Sha256::digest(secret).first_chunk().copied().map(u128::from_le_bytes)
}

/// The text of a bcrypt hash ends with its result, which has this length.
const HASH_BYTES: usize = 31;

/// The hexadecimal digits of 128 bits.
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

    const FOREIGN: &[u8] = b"$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW";
}

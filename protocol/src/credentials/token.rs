//! Join tokens in Swarm's format: `SWMTKN-1-<digest of the root certificate>-<secret>`.
//!
//! With the digest, a joining node verifies the cluster before it sends the secret. The secret proves to the cluster
//! which role the node may have. Source: SwarmKit, `ca.GenerateJoinToken`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const PREFIX: &str = "SWMTKN-1-";
/// Number of base-36 digits that hold 256 bits.
const DIGEST_CHARS: usize = 50;
/// Number of base-36 digits that hold 128 bits.
const SECRET_CHARS: usize = 25;

/// The role of a node in the cluster.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The node only runs tasks.
    #[default]
    Worker,
    /// The node runs tasks, and may vote, hold leases and write desired state.
    Manager,
}

/// The role that a node's certificate grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct RoleGrant {
    /// Role of the node.
    pub role: Role,
    /// Index of the node's record that granted the role. A peer whose record has a lower index has not received the
    /// grant yet; a record with a greater index may have revoked it.
    pub index: u64,
    /// Key generation of the root that signed the certificate; 0 if that root is not known. A role signed by a former
    /// root only counts if a record confirms it.
    pub key_generation: u64,
}

impl RoleGrant {
    /// Returns the grant of a node's first record, signed by the cluster's first root.
    pub fn first(role: Role) -> Self {
        Self {
            role,
            index: 1,
            key_generation: 1,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        })
    }
}

/// A join token. Its `Debug` form hides the secret; `Display` prints the whole token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the root certificate in DER format.
    pub root_digest: [u8; 32],
    /// The secret of the token's role.
    pub secret: JoinSecret,
}

/// The secret part of a join token: 25 base-36 characters. Its `Debug` form hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinSecret(String);

/// Error for a string that is not a join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a join token: expected {PREFIX}<{DIGEST_CHARS} characters>-<{SECRET_CHARS} characters> of 0-9 and a-z"
)]
pub struct InvalidToken;

impl JoinSecret {
    /// Creates a secret from 16 random bytes.
    pub fn from_random(bytes: [u8; 16]) -> Self {
        Self(to_base36(&bytes, SECRET_CHARS))
    }

    /// Compares two secrets in constant time.
    pub fn matches(&self, other: &JoinSecret) -> bool {
        if self.0.len() != other.0.len() {
            return false;
        }

        let pairs = self.0.bytes().zip(other.0.bytes());
        let difference = pairs.fold(0, |difference, (a, b)| difference | (a ^ b));
        difference == 0
    }
}

impl JoinToken {
    /// Creates the token from a root certificate in DER format and a role's secret.
    pub fn new(root_der: &[u8], secret: JoinSecret) -> Self {
        Self {
            root_digest: Sha256::digest(root_der).into(),
            secret,
        }
    }

    /// Returns true if the token was created for this root certificate in DER format.
    pub fn is_for_root(&self, root_der: &[u8]) -> bool {
        let digest: [u8; 32] = Sha256::digest(root_der).into();
        digest == self.root_digest
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{PREFIX}{}-{}",
            to_base36(&self.root_digest, DIGEST_CHARS),
            self.secret.0
        )
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinToken(SWMTKN-1-…)")
    }
}

impl fmt::Debug for JoinSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinSecret(…)")
    }
}

impl FromStr for JoinToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        // Chat and mail programs insert line breaks and invisible characters into long words.
        let text = text.replace(is_invisible, "");
        let (digest, secret) = text
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split_once('-'))
            .ok_or(InvalidToken)?;

        let is_base36 = secret
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase());
        if secret.len() != SECRET_CHARS || !is_base36 {
            return Err(InvalidToken);
        }

        Ok(Self {
            root_digest: from_base36(digest)?,
            secret: JoinSecret(secret.to_owned()),
        })
    }
}

/// Returns true for white space, soft hyphens and zero-width characters.
fn is_invisible(char: char) -> bool {
    char.is_whitespace()
        || matches!(
            char,
            '\u{ad}' | '\u{200b}'..='\u{200d}' | '\u{2060}' | '\u{feff}'
        )
}

/// Encodes big-endian bytes in base 36, padded with zeros to `chars` digits.
fn to_base36(bytes: &[u8], chars: usize) -> String {
    let mut digits = vec![0u8; chars];
    for &byte in bytes {
        let mut carry = u32::from(byte);
        for digit in digits.iter_mut().rev() {
            carry += u32::from(*digit) * 256;
            *digit = (carry % 36) as u8;
            carry /= 36;
        }
    }

    digits
        .into_iter()
        .map(|digit| char::from_digit(u32::from(digit), 36).expect("below 36"))
        .collect()
}

fn from_base36(text: &str) -> Result<[u8; 32], InvalidToken> {
    if text.len() != DIGEST_CHARS {
        return Err(InvalidToken);
    }

    let mut bytes = [0u8; 32];
    for char in text.bytes() {
        let mut carry = match char {
            b'0'..=b'9' => u32::from(char - b'0'),
            b'a'..=b'z' => u32::from(char - b'a') + 10,
            _ => return Err(InvalidToken),
        };

        for byte in bytes.iter_mut().rev() {
            carry += u32::from(*byte) * 36;
            *byte = (carry % 256) as u8;
            carry /= 256;
        }
        if carry != 0 {
            return Err(InvalidToken);
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn tokens_print_and_parse(root: Vec<u8>, secret: [u8; 16]) {
            let token = JoinToken::new(&root, JoinSecret::from_random(secret));
            let text = token.to_string();
            prop_assert_eq!(text.len(), 85);
            let parsed: JoinToken = text.parse().unwrap();
            prop_assert!(parsed.is_for_root(&root));
            prop_assert!(parsed.secret.matches(&token.secret));
        }

        #[test]
        fn no_text_makes_the_parser_panic(text: String) {
            let _ = text.parse::<JoinToken>();
        }
    }

    #[test]
    fn damaged_tokens_are_refused_and_secrets_stay_hidden() {
        let token = JoinToken::new(b"root", JoinSecret::from_random([7; 16]));
        let text = token.to_string();
        assert!(text[..84].parse::<JoinToken>().is_err());
        assert!(text.to_uppercase().parse::<JoinToken>().is_err());
        assert!("SWMTKN-1-zzzz-yyyy".parse::<JoinToken>().is_err());
        assert!(!format!("{token:?}").contains(&text[60..]));
    }
}

//! The cluster secret. All peers have it in their configuration, and prove that to each other without sending it.
//!
//! A proof is a MAC over the keys that Noise has authenticated for both ends, so no other node can replay it. The
//! secret has 256 random bits, so it cannot be guessed from a proof.

use std::fmt;

use aws_lc_rs::hmac;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{IdentityError, random};

/// The cluster secret. It is hidden from `Debug` output and zeroed on drop.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Zeroize, ZeroizeOnDrop)]
pub struct PeerSecret([u8; 32]);

/// The text is not a cluster secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a cluster secret: expected 64 random hexadecimal digits, as 'openssl rand -hex 32' prints them"
)]
pub struct InvalidPeerSecret;

/// The proof that a node has the cluster secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerProof([u8; 32]);

impl PeerSecret {
    /// Generates a new secret.
    pub fn generate() -> Result<Self, IdentityError> {
        random().map(Self)
    }

    /// Returns the text form.
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(hex::encode(self.0))
    }

    /// Parses the output of [`PeerSecret::to_text`].
    pub fn from_text(text: &str) -> Result<Self, InvalidPeerSecret> {
        let mut secret = Self([0; 32]);
        hex::decode_to_slice(text.trim(), &mut secret.0).map_err(|_| InvalidPeerSecret)?;
        Ok(secret)
    }

    /// Returns the proof that the node with the public key `from` presents to the node with the key `to`.
    pub fn prove(&self, from: &[u8; 32], to: &[u8; 32]) -> PeerProof {
        let tag = hmac::sign(&self.key(), &message(from, to));
        PeerProof(tag.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Verifies a proof from [`PeerSecret::prove`], in constant time.
    pub fn verify(&self, proof: &PeerProof, from: &[u8; 32], to: &[u8; 32]) -> bool {
        hmac::verify(&self.key(), &message(from, to), &proof.0).is_ok()
    }

    /// Returns a string that identifies the secret without revealing it.
    pub fn fingerprint(&self) -> String {
        hex::encode(hmac::sign(&self.key(), b"shoal secret fingerprint 1"))
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }
}

fn message(from: &[u8; 32], to: &[u8; 32]) -> Vec<u8> {
    [b"shoal peer proof 1".as_slice(), from, to].concat()
}

impl fmt::Debug for PeerSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerSecret(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_holds_for_one_secret_and_one_direction_between_two_keys() {
        let secret = PeerSecret::generate().unwrap();
        let [one, other, third] = [[1; 32], [2; 32], [3; 32]];
        let proof = secret.prove(&one, &other);
        assert!(secret.verify(&proof, &one, &other));
        assert!(!secret.verify(&proof, &other, &one), "sent back");
        assert!(
            !secret.verify(&proof, &third, &other),
            "used by another node"
        );
        assert!(!secret.verify(&proof, &one, &third), "passed on");
        assert!(!PeerSecret::generate().unwrap().verify(&proof, &one, &other));
    }

    #[test]
    fn a_password_is_no_secret() {
        let secret = PeerSecret::generate().unwrap();
        assert_eq!(
            PeerSecret::from_text(&format!("{}\r\n", *secret.to_text())),
            Ok(secret)
        );
        for text in [
            "",
            "correct horse battery staple",
            &"ab".repeat(31),
            &"xy".repeat(32),
        ] {
            assert_eq!(
                PeerSecret::from_text(text),
                Err(InvalidPeerSecret),
                "{text}"
            );
        }
    }
}

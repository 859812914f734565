//! A copy of a manager's keys, for sealing and unsealing private keys outside the event loop.

use shoal_identity::{
    ClusterSecrets, IdentityError, ManagerKey, Purpose, open_secret, seal_secret,
};
use shoal_protocol::ClusterId;
use shoal_protocol::object::Sealed;
use zeroize::Zeroizing;

/// The managers' key of one generation, and those of earlier generations.
pub struct Keyring {
    pub cluster: ClusterId,
    pub generation: u64,
    pub key: ManagerKey,
    pub secrets: ClusterSecrets,
}

impl Keyring {
    /// Seals data with the newest key.
    pub fn seal(&self, purpose: Purpose, data: &[u8]) -> Result<Sealed, IdentityError> {
        Ok(Sealed {
            key_generation: self.generation,
            data: seal_secret(&self.key, self.cluster, purpose, data)?,
        })
    }

    /// Unseals data that was sealed with any of the keys.
    pub fn open(
        &self,
        purpose: Purpose,
        sealed: &Sealed,
    ) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
        let is_newest = sealed.key_generation == self.generation;
        let key = if is_newest {
            &self.key
        } else {
            self.secrets.former_key(sealed.key_generation)?
        };
        open_secret(key, self.cluster, purpose, &sealed.data)
    }
}

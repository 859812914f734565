//! Reads and rotates the cluster's keys on a manager: the root CA, the managers' key, join tokens and the unlock key.

use std::fmt::Display;

use shoal_api::ClusterUpdate;
use shoal_control::core::keys::{self, UnlockKeyChange};
use shoal_identity::{ClusterSecrets, ManagerKey, PeerSecret, Root, rotate_keys};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::JoinTokens;
use shoal_protocol::value::ClusterObject;
use shoal_protocol::write::{Write, WriteError, Written};
use tokio::sync::oneshot;
use zeroize::Zeroizing;

use crate::runtime::clock;
use crate::runtime::member::{Member, WriteWaiter};

impl Member {
    /// Returns the managers' key of the current key generation, and the cluster object.
    pub(in crate::runtime) fn managers_key(
        &self,
    ) -> Result<(ManagerKey, &ClusterObject), WriteError> {
        let cluster = self.control.store().cluster().ok_or_else(|| {
            WriteError::NoQuorum("this node has not heard from another manager yet".to_owned())
        })?;
        if let Some(key) = &self.membership.manager_key
            && self.membership.granted.key_generation == cluster.key_generation
        {
            return Ok((key.clone(), cluster));
        }

        // Otherwise the cluster object may hold the current key, encrypted for this node.
        match ManagerKey::sealed_to(&self.renewer.key, cluster) {
            Some(opened) => Ok((opened.map_err(storage_error)?, cluster)),
            None if self.membership.manager_key.is_none() => {
                Err(self.control.roles().not_manager())
            }
            None => {
                let text = "the managers' key was replaced, and this node has not received the new one yet";
                Err(WriteError::NoQuorum(text.to_owned()))
            }
        }
    }

    /// Returns the cluster's decrypted secrets and its root certificate.
    pub(in crate::runtime) fn secrets(&self) -> Result<(ClusterSecrets, Root), WriteError> {
        let (key, cluster) = self.managers_key()?;
        let root = Root::from_pem(&cluster.root_pem).map_err(storage_error)?;
        let secrets =
            ClusterSecrets::open(&cluster.sealed, &key, cluster.id).map_err(storage_error)?;
        Ok((secrets, root))
    }

    /// Returns the join tokens of both roles.
    pub(in crate::runtime) fn tokens(&self) -> Result<JoinTokens, WriteError> {
        let (secrets, root) = self.secrets()?;
        Ok(JoinTokens {
            worker: secrets.token(&root, Role::Worker).to_string(),
            manager: secrets.token(&root, Role::Manager).to_string(),
        })
    }

    /// Returns the secret by which peers join; `None` if the cluster has none.
    pub(in crate::runtime) fn cluster_secret(
        &self,
    ) -> Result<Option<Zeroizing<String>>, WriteError> {
        let (secrets, _) = self.secrets()?;
        Ok(secrets.peer_secret.as_ref().map(PeerSecret::to_text))
    }

    /// Returns the unlock key; `None` if autolock is off.
    pub(in crate::runtime) fn unlock_key(&self) -> Result<Option<Zeroizing<String>>, WriteError> {
        let (secrets, _) = self.secrets()?;
        let (_, cluster) = self.managers_key()?;
        Ok(secrets.lock(cluster).map(|lock| lock.key.to_text()))
    }

    /// Rotates tokens and the unlock key and changes settings. All other keys are rotated by a later write.
    pub(in crate::runtime) fn rotate(
        &mut self,
        update: &ClusterUpdate,
        version: u64,
        reply: oneshot::Sender<Result<Written, WriteError>>,
    ) {
        match self.updated_cluster(update, version) {
            Ok(cluster) => {
                let cluster = Box::new(cluster);
                self.write(Write::UpdateCluster { cluster }, reply);
            }
            Err(error) => {
                let _ = reply.send(Err(error));
            }
        }
    }

    /// Returns the cluster object with an update applied.
    fn updated_cluster(
        &self,
        update: &ClusterUpdate,
        version: u64,
    ) -> Result<ClusterObject, WriteError> {
        let (key, cluster) = self.managers_key()?;
        let settings = update
            .settings
            .clone()
            .unwrap_or_else(|| cluster.settings.clone());
        let unlock_change = UnlockKeyChange::decide(
            cluster.settings.auto_lock,
            settings.auto_lock,
            update.unlock_key,
        )?;

        let mut changed = ClusterObject {
            // The write is refused unless this is still the current version, so concurrent updates are not lost.
            index: version,
            settings,
            shown: update
                .shown
                .clone()
                .unwrap_or_else(|| cluster.shown.clone()),
            // An update must not cancel a rotation that is still pending.
            rotate: cluster.rotate || update.keys,
            ..cluster.clone()
        };
        self.check_alert_urls(&changed)?;
        // The secrets are decrypted and sealed again only if one of them changes.
        if update.tokens.is_empty()
            && !update.cluster_secret
            && unlock_change == UnlockKeyChange::Keep
        {
            return Ok(changed);
        }

        let (mut secrets, _) = self.secrets()?;
        for role in &update.tokens {
            secrets.rotate(*role).map_err(storage_error)?;
        }
        if update.cluster_secret {
            secrets.peer_secret = Some(PeerSecret::generate().map_err(storage_error)?);
        }
        match unlock_change {
            UnlockKeyChange::Keep => {}
            UnlockKeyChange::Drop => secrets.remove_unlock_key(),
            UnlockKeyChange::Replace => {
                secrets.rotate_unlock_key().map_err(storage_error)?;
                // The new number makes each manager renew its certificate, and seal its keys with the new unlock key.
                changed.lock += 1;
            }
        }

        changed.sealed = secrets.seal(&key, cluster.id).map_err(storage_error)?;
        Ok(changed)
    }

    /// Creates the next key generation and submits it as a write. The key is encrypted for the connected managers; the
    /// others fetch it from a manager later.
    pub(in crate::runtime) fn rotate_keys(&mut self) {
        match self.next_key_generation() {
            Ok(cluster) => {
                tracing::info!(
                    key_generation = cluster.key_generation,
                    "replacing the root, the managers' key and the join tokens"
                );
                let cluster = Box::new(cluster);
                self.submit_write(Write::UpdateCluster { cluster }, WriteWaiter::Keys);
            }
            Err(error) => {
                tracing::error!(%error, "failed to create new keys for the cluster; retrying")
            }
        }
    }

    /// Returns the cluster object with new keys. Needs the current key, unless no manager has that any more.
    fn next_key_generation(&self) -> Result<ClusterObject, WriteError> {
        let key = match self.managers_key() {
            Ok((key, _)) => Some(key),
            Err(_) if self.control.is_key_lost() => {
                tracing::error!(
                    "no manager has the cluster's keys any more: all secrets encrypted with them are lost"
                );
                None
            }
            Err(error) => return Err(error),
        };
        let cluster = self.control.store().cluster().ok_or_else(|| {
            WriteError::NoQuorum("the cluster's settings have not arrived yet".to_owned())
        })?;

        let managers = keys::next_owners(self.control.store(), |node| {
            if node == self.control.me() {
                Some(self.renewer.key.public_key())
            } else {
                self.transport.public_key(node)
            }
        });
        rotate_keys(cluster, key.as_ref(), &managers, clock::now().wall).map_err(storage_error)
    }
}

fn storage_error(error: impl Display) -> WriteError {
    WriteError::Storage(error.to_string())
}

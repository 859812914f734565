//! Reads and rotates the cluster's keys on a manager: the root CA, the managers' key, join tokens and the unlock key.

use shoal_api::ClusterUpdate;
use shoal_control::core::keys::{self, UnlockKeyChange};
use shoal_identity::{ClusterSecrets, IdentityError, ManagerKey, PeerSecret, Root, rotate_keys};
use shoal_protocol::docker_api::JoinTokens;
use shoal_protocol::token::Role;
use shoal_protocol::value::ClusterObject;
use shoal_protocol::write::{Write, WriteError, Written};
use tokio::sync::oneshot;
use zeroize::Zeroizing;

use crate::runtime::clock;
use crate::runtime::member::{Member, WriteWaiter};

impl Member {
    /// Returns the managers' key of the present key generation, and the cluster object.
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
        match ManagerKey::sealed_to(&self.renewer.key, cluster) {
            Some(opened) => Ok((
                opened.map_err(|error| WriteError::Storage(error.to_string()))?,
                cluster,
            )),
            None if self.membership.manager_key.is_none() => {
                Err(self.control.roles().not_manager())
            }
            None => {
                let text =
                    "the managers' key was replaced, and this node has not got the new one yet";
                Err(WriteError::NoQuorum(text.to_owned()))
            }
        }
    }

    pub(in crate::runtime) fn secrets(&self) -> Result<(ClusterSecrets, Root), WriteError> {
        let (key, cluster) = self.managers_key()?;
        let open = || {
            let root = Root::from_pem(&cluster.root_pem)?;
            Ok::<_, IdentityError>((
                ClusterSecrets::open(&cluster.sealed, &key, cluster.id)?,
                root,
            ))
        };
        open().map_err(|error| WriteError::Storage(error.to_string()))
    }

    /// Returns the join tokens of both roles.
    pub(in crate::runtime) fn tokens(&self) -> Result<JoinTokens, WriteError> {
        let (secrets, root) = self.secrets()?;
        let token = |role| secrets.token(&root, role).to_string();
        Ok(JoinTokens {
            worker: token(Role::Worker),
            manager: token(Role::Manager),
        })
    }

    /// Returns the secret by which peers join; `None` if the cluster has none.
    pub(in crate::runtime) fn cluster_secret(
        &self,
    ) -> Result<Option<Zeroizing<String>>, WriteError> {
        Ok(self
            .secrets()?
            .0
            .peer_secret
            .as_ref()
            .map(PeerSecret::to_text))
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
        what: &ClusterUpdate,
        version: u64,
        reply: oneshot::Sender<Result<Written, WriteError>>,
    ) {
        match self.rotated(what, version) {
            Ok(cluster) => self.write(
                Write::UpdateCluster {
                    cluster: Box::new(cluster),
                },
                reply,
            ),
            Err(error) => {
                let _ = reply.send(Err(error));
            }
        }
    }

    fn rotated(&self, what: &ClusterUpdate, version: u64) -> Result<ClusterObject, WriteError> {
        let (key, cluster) = self.managers_key()?;
        let settings = what
            .settings
            .clone()
            .unwrap_or_else(|| cluster.settings.clone());
        let relocking = UnlockKeyChange::decide(
            cluster.settings.auto_lock,
            settings.auto_lock,
            what.unlock_key,
        )?;
        let rotate = cluster.rotate || what.keys;
        let shown = what.shown.clone().unwrap_or_else(|| cluster.shown.clone());
        let mut changed = ClusterObject {
            index: version,
            settings,
            shown,
            rotate,
            ..cluster.clone()
        };
        self.check_alert_urls(&changed)?;
        if what.tokens.is_empty() && !what.cluster_secret && relocking == UnlockKeyChange::Keep {
            return Ok(changed);
        }
        let (mut secrets, _) = self.secrets()?;
        let failed = |error: IdentityError| WriteError::Storage(error.to_string());
        for role in &what.tokens {
            secrets.rotate(*role).map_err(failed)?;
        }
        if what.cluster_secret {
            secrets.peer_secret = Some(PeerSecret::generate().map_err(failed)?);
        }
        match relocking {
            UnlockKeyChange::Keep => {}
            UnlockKeyChange::Drop => secrets.remove_unlock_key(),
            UnlockKeyChange::Replace => {
                secrets.rotate_unlock_key().map_err(failed)?;
                changed.lock += 1;
            }
        }
        changed.sealed = secrets.seal(&key, cluster.id).map_err(failed)?;
        Ok(changed)
    }

    /// Creates the next key generation and requests the write of it. The key is encrypted for the connected managers;
    /// the others fetch it from a manager later.
    pub(in crate::runtime) fn rotate_keys(&mut self) {
        match self.next_key_generation() {
            Ok(cluster) => {
                tracing::info!(
                    key_generation = cluster.key_generation,
                    "replacing the root, the managers' key and the join tokens"
                );
                self.submit_write(
                    Write::UpdateCluster {
                        cluster: Box::new(cluster),
                    },
                    WriteWaiter::Keys,
                );
            }
            Err(error) => {
                tracing::error!(%error, "failed to create new keys for the cluster; retrying")
            }
        }
    }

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
        let me = self.control.me();
        let public_key = |node| match node == me {
            true => Some(self.renewer.key.public_key()),
            false => self.transport.public_key(node),
        };
        let managers = keys::next_owners(self.control.store(), public_key);
        rotate_keys(cluster, key.as_ref(), &managers, clock::now().wall)
            .map_err(|error| WriteError::Storage(error.to_string()))
    }
}

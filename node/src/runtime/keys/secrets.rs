//! Encrypts and decrypts secrets and registry credentials, and authorizes tasks to read them.
//!
//! [`secret_access`] decides what a task may read. The manager that decrypts the data enforces that, even for its own
//! tasks.

use sha2::{Digest, Sha256};
use shoal_control::core::{AccessError, secret_access};
use shoal_control::storage::images::spares::Keepers;
use shoal_identity::{IdentityError, Purpose, open_secret, seal_secret};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::object::{FileSpec, Sealed};
use shoal_protocol::value::ServiceObject;
use shoal_protocol::write::{Write, WriteError};
use shoal_protocol::{Kind, NodeId, ObjectId, ServiceId, TaskId};
use zeroize::Zeroizing;

use super::fetcher::{Authorized, Content, FileRequest, Location, Requested};
use crate::runtime::member::{Member, WriteWaiter};
use crate::transport::SecretKind;

/// The reason why this manager cannot read a secret.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum SecretError {
    #[error("secret {0} does not exist")]
    NotFound(String),
    #[error("secret {0} is gone")]
    Removed(ObjectId),
    #[error("failed to decrypt secret {id}: {source}")]
    Decrypt { id: ObjectId, source: CipherError },
    #[error(transparent)]
    KeyUnavailable(#[from] WriteError),
}

/// The reason why data cannot be decrypted or encrypted with the managers' key.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum CipherError {
    #[error(transparent)]
    KeyUnavailable(#[from] WriteError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl Member {
    /// Responds to a request of one of this node's tasks.
    pub(in crate::runtime) fn handle_file_request(&self, request: FileRequest) {
        let FileRequest { task, what, reply } = request;
        let result = match what {
            Requested::File(kind, id) => self.authorize_file(task, kind, id),
            Requested::Credentials => self.authorize_credentials(task),
        };
        // The task may have given up meanwhile.
        let _ = reply.send(result);
    }

    /// Checks that one of this node's tasks may have its registry credentials, and returns where they can be decrypted.
    fn authorize_credentials(&self, task: TaskId) -> Result<Authorized, AccessError> {
        let me = self.control.me();
        let location = match self.sealed_credentials(me, task)? {
            None => Location::Local(Content::default()),
            Some(_) if !self.can_decrypt() => Location::Managers(self.linked_managers()),
            Some(_) => Location::Local(self.credentials_for(me, task)?),
        };
        Ok(Authorized {
            location,
            is_template: false,
        })
    }

    /// Decrypts data for a task that may read it. The caller has authenticated `node`, or it is this node.
    pub(in crate::runtime) fn decrypt_for_task(
        &self,
        node: NodeId,
        task: TaskId,
        what: SecretKind,
    ) -> Result<Content, AccessError> {
        match what {
            SecretKind::Secret(id) => self.secret_for(node, task, id),
            SecretKind::Credentials => self.credentials_for(node, task),
            SecretKind::SiteKey(site, id) => self.site_key_for(node, site, id),
            SecretKind::RouteUsers(id) => self.route_users_for(node, id),
        }
    }

    /// Returns the credentials that a node may have for one of its tasks, or for a spare image.
    fn sealed_credentials(
        &self,
        node: NodeId,
        task: TaskId,
    ) -> Result<Option<(ServiceId, Sealed)>, AccessError> {
        let store = self.control.store();
        secret_access::credentials_for(store, node, task).or_else(|error| {
            let keepers = Keepers::new(store, |node| self.control.nodes().health(node));
            secret_access::credentials_for_spare(store, &keepers, node, task).map_err(|_| error)
        })
    }

    /// Decrypts the registry credentials of a task on `node`. The result is empty if there are none.
    fn credentials_for(&self, node: NodeId, task: TaskId) -> Result<Content, AccessError> {
        if !self.can_decrypt() {
            return Err(not_a_manager());
        }
        let Some((service, sealed)) = self.sealed_credentials(node, task)? else {
            return Ok(Content::default());
        };
        self.decrypt_credentials(service, &sealed)
    }

    /// Decrypts the registry credentials of a service. Fails on a worker.
    pub(in crate::runtime) fn decrypt_credentials(
        &self,
        service: ServiceId,
        sealed: &Sealed,
    ) -> Result<Content, AccessError> {
        let purpose = Purpose::Credentials(service);
        let decrypted = self.decrypt(purpose, sealed.key_generation, &sealed.data);
        decrypted.map_err(|error| {
            AccessError::NotYet(format!(
                "failed to decrypt the registry credentials: {error}"
            ))
        })
    }

    /// Checks that one of this node's tasks may read a secret or config, and returns its data or who can decrypt it.
    fn authorize_file(
        &self,
        task: TaskId,
        kind: Kind,
        id: ObjectId,
    ) -> Result<Authorized, AccessError> {
        let me = self.control.me();
        let store = self.control.store();
        secret_access::authorize(store, me, task, kind, id)?;

        let head = store.object(kind, id).ok_or_else(|| gone(kind, id))?;
        let spec = FileSpec::parse(kind, &head.spec)
            .map_err(|error| AccessError::Refused(error.to_string()))?;

        let location = match kind {
            Kind::Secret if !self.can_decrypt() => Location::Managers(self.linked_managers()),
            Kind::Secret => Location::Local(self.secret_for(me, task, id)?),
            // Only secrets are sealed, so every node can read the other kinds from its own state.
            Kind::Config | Kind::Network => {
                let object = store
                    .object_with_data(kind, id)
                    .ok_or_else(|| gone(kind, id))?;
                Location::Local(Zeroizing::new(object.data))
            }
        };
        Ok(Authorized {
            location,
            is_template: spec.is_template(),
        })
    }

    fn secret_for(&self, node: NodeId, task: TaskId, id: ObjectId) -> Result<Content, AccessError> {
        if !self.can_decrypt() {
            return Err(not_a_manager());
        }
        secret_access::authorize(self.control.store(), node, task, Kind::Secret, id)?;
        self.decrypt_secret(id)
            .map_err(|error| AccessError::NotYet(error.to_string()))
    }

    /// Decrypts a secret that a setting of the cluster names, for this manager's own use.
    pub(in crate::runtime) fn secret_by_name(&self, name: &str) -> Result<Content, SecretError> {
        self.ensure_can_decrypt()?;

        let (id, ..) = self
            .control
            .store()
            .objects(Kind::Secret)
            .find(|(_, head, _)| head.name == name)
            .ok_or_else(|| SecretError::NotFound(name.to_owned()))?;
        self.decrypt_secret(id)
    }

    /// Decrypts a secret. The caller must check who may read it.
    fn decrypt_secret(&self, id: ObjectId) -> Result<Content, SecretError> {
        let store = self.control.store();
        let object = store
            .object_with_data(Kind::Secret, id)
            .ok_or(SecretError::Removed(id))?;
        let decrypted = self.decrypt(id.into(), object.head.key_generation, &object.data);
        decrypted.map_err(|source| SecretError::Decrypt { id, source })
    }

    fn decrypt(
        &self,
        purpose: Purpose,
        key_generation: u64,
        data: &[u8],
    ) -> Result<Content, CipherError> {
        let (key, cluster) = self.managers_key()?;

        let decrypted = if key_generation == cluster.key_generation {
            open_secret(&key, cluster.id, purpose, data)
        } else {
            // After a rotation, data keeps its former key until it has been sealed again.
            let (secrets, _) = self.secrets()?;
            secrets
                .former_key(key_generation)
                .and_then(|key| open_secret(key, cluster.id, purpose, data))
        };
        Ok(decrypted?)
    }

    /// Encrypts the data of a secret, or registry credentials.
    pub(in crate::runtime) fn seal(
        &self,
        purpose: Purpose,
        data: &[u8],
    ) -> Result<Sealed, WriteError> {
        self.ensure_can_decrypt()?;
        let (key, cluster) = self.managers_key()?;

        let data = seal_secret(&key, cluster.id, purpose, data)
            .map_err(|error| WriteError::Storage(error.to_string()))?;
        Ok(Sealed {
            key_generation: cluster.key_generation,
            data,
        })
    }

    /// Re-encrypts a secret with the current key, and submits it as a write.
    pub(in crate::runtime) fn reseal(&mut self, id: ObjectId) {
        let sealed = self
            .decrypt_secret(id)
            .and_then(|content| self.seal(id.into(), &content).map_err(SecretError::from));

        match sealed {
            Ok(sealed) => {
                let write = Write::ResealSecret {
                    id,
                    key_generation: sealed.key_generation,
                    data: sealed.data,
                };
                self.submit_write(write, WriteWaiter::Keys);
            }
            Err(error) => {
                tracing::error!(secret = %id, %error, "failed to encrypt a secret with the new key")
            }
        }
    }

    /// Re-encrypts a service's registry credentials with the current key, and submits them as a write.
    pub(in crate::runtime) fn reseal_credentials(&mut self, id: ServiceId) {
        let Some(service) = self.control.store().service(id) else {
            return;
        };

        match self.resealed_credentials(id, service) {
            Ok(write) => self.submit_write(write, WriteWaiter::Keys),
            Err(error) => {
                tracing::error!(service = %id, %error, "failed to encrypt credentials with the new key")
            }
        }
    }

    /// Returns the write that replaces a service's current and previous credentials.
    fn resealed_credentials(
        &self,
        id: ServiceId,
        service: &ServiceObject,
    ) -> Result<Write, CipherError> {
        let purpose = Purpose::Credentials(id);
        Ok(Write::ResealCredentials {
            id,
            version: service.index,
            credentials: self.reencrypt(purpose, service.credentials.as_ref())?,
            previous: self.reencrypt(purpose, service.previous_credentials.as_ref())?,
        })
    }

    fn reencrypt(
        &self,
        purpose: Purpose,
        sealed: Option<&Sealed>,
    ) -> Result<Option<Sealed>, CipherError> {
        let Some(sealed) = sealed else {
            return Ok(None);
        };
        let content = self.decrypt(purpose, sealed.key_generation, &sealed.data)?;
        let resealed = self.seal(purpose, &content)?;
        Ok(Some(resealed))
    }

    /// Returns true if the data of a secret has this SHA-256 digest. Fails on workers.
    pub(in crate::runtime) fn secret_has_digest(
        &self,
        id: ObjectId,
        digest: [u8; 32],
    ) -> Result<bool, WriteError> {
        self.ensure_can_decrypt()?;
        let decrypted = self
            .decrypt_secret(id)
            .map_err(|error| WriteError::Precondition(error.to_string()))?;
        Ok(Sha256::digest(decrypted.as_slice())[..] == digest)
    }

    pub(in crate::runtime) fn ensure_can_decrypt(&self) -> Result<(), WriteError> {
        if self.can_decrypt() {
            return Ok(());
        }
        Err(self.control.roles().not_manager())
    }

    fn can_decrypt(&self) -> bool {
        self.control.role() == Role::Manager && self.membership.manager_key.is_some()
    }

    pub(in crate::runtime) fn linked_managers(&self) -> Vec<NodeId> {
        self.transport
            .peers()
            .into_iter()
            .filter(|peer| self.control.roles().is_manager_by(peer.node, peer.granted))
            .map(|peer| peer.node)
            .collect()
    }
}

fn not_a_manager() -> AccessError {
    AccessError::NotYet("the contacted node is not a manager".to_owned())
}

fn gone(kind: Kind, id: ObjectId) -> AccessError {
    AccessError::NotYet(format!("{} {id} is gone", kind.name()))
}

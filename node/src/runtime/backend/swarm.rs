//! The backend of Swarm's routes: membership, keys and writes.

use async_trait::async_trait;
use shoal_api::{ApiError, ClusterUpdate, InitOptions, JoinOptions, SwarmBackend};
use shoal_identity::{Purpose, UnlockKey};
use shoal_protocol::ObjectId;
use shoal_protocol::docker_api::JoinTokens;
use shoal_protocol::object::Sealed;
use shoal_protocol::write::{Write, WriteError, Written};
use zeroize::Zeroizing;

use super::NodeBackend;
use crate::runtime::command::Command;
use crate::runtime::member::Member;

#[async_trait]
impl SwarmBackend for NodeBackend {
    async fn write(&self, write: Write) -> Result<Written, WriteError> {
        self.event_loop
            .call_member(|member, reply| member.write(write, reply))
            .await
    }

    async fn seal(&self, purpose: Purpose, data: Zeroizing<Vec<u8>>) -> Result<Sealed, WriteError> {
        self.event_loop
            .read_member(move |member| member.seal(purpose, &data))
            .await
    }

    async fn secret_has_digest(&self, id: ObjectId, digest: [u8; 32]) -> Result<bool, WriteError> {
        self.event_loop
            .read_member(move |member| member.secret_has_digest(id, digest))
            .await
    }

    async fn init(&self, options: InitOptions) -> Result<(), ApiError> {
        self.change(|reply| Command::Init { options, reply }).await
    }

    async fn join(&self, options: JoinOptions) -> Result<(), ApiError> {
        self.change(|reply| Command::Join { options, reply }).await
    }

    async fn leave(&self, force: bool) -> Result<(), ApiError> {
        if !force {
            // A manager may only leave by force, but this one may be about to become a worker.
            crate::runtime::membership::wait_for_demotion(&self.event_loop).await;
        }
        self.change(|reply| Command::Leave { force, reply }).await
    }

    async fn unlock(&self, key: UnlockKey) -> Result<(), ApiError> {
        // The key has 256 bits and cannot be guessed, so attempts are not limited.
        self.change(|reply| Command::Unlock { key, reply }).await
    }

    async fn unlock_key(&self) -> Result<Option<Zeroizing<String>>, ApiError> {
        Ok(self.event_loop.read_member(Member::unlock_key).await?)
    }

    async fn join_tokens(&self) -> Result<JoinTokens, ApiError> {
        Ok(self.event_loop.read_member(Member::tokens).await?)
    }

    async fn rotate(&self, what: ClusterUpdate, version: u64) -> Result<Written, WriteError> {
        self.event_loop
            .call_member(move |member, reply| member.rotate(&what, version, reply))
            .await
    }
}

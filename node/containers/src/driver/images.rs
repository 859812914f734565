//! What a driver without an engine does for images and registries besides running containers. An engine has an API of
//! its own for that.

use std::collections::BTreeSet;

use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use serde_json::Value;
use shoal_control::images::Rules;
use shoal_protocol::image::Reference;
use shoal_protocol::registry_auth::RegistryAuth;
use shoal_protocol::{NodeId, TaskId};
use tokio::sync::watch;

use super::DriverError;
use crate::embedded::registry::RegistryError;
use crate::pieces::Files;

/// What a pull has done so far.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PullState {
    /// Digest that the registry has given for the reference; `None` before it has answered.
    pub digest: Option<String>,
    /// The layers of the image, lowest first.
    pub layers: Vec<LayerState>,
}

impl PullState {
    /// Returns the bytes that have arrived, and those of all layers that the node lacked.
    pub fn arrived(&self) -> (u64, u64) {
        sum(self.layers.iter().map(|layer| match layer.stage {
            LayerStage::Present => (0, 0),
            LayerStage::Waiting => (0, layer.bytes),
            LayerStage::Receiving(bytes) => (bytes, layer.bytes),
            LayerStage::Received | LayerStage::Stored => (layer.bytes, layer.bytes),
        }))
    }
}

/// Adds up the bytes that have arrived of layers, and their sizes, which a registry may have made up.
pub(crate) fn sum(layers: impl Iterator<Item = (u64, u64)>) -> (u64, u64) {
    layers.fold((0, 0), |all, layer| (all.0.saturating_add(layer.0), all.1.saturating_add(layer.1)))
}

/// What a pull has done with a layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerState {
    /// Digest of the layer as the registry sends it.
    pub digest: String,
    /// Its size in bytes.
    pub bytes: u64,
    pub stage: LayerStage,
}

/// How far a layer is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LayerStage {
    /// Other layers come first, or another pull receives it.
    Waiting,
    /// So many bytes have arrived.
    Receiving(u64),
    /// All of it has arrived.
    Received,
    /// The node had it before.
    Present,
    /// It is unpacked.
    Stored,
}

/// A pull in progress. It ends early if everybody drops this who waits for it.
pub struct Pull {
    /// Tells what it has done so far.
    pub state: watch::Receiver<PullState>,
    /// Its result. The image is there then, or nothing of it.
    pub end: BoxFuture<'static, Result<(), DriverError>>,
}

/// What a push has done. Layers are named by the digest of their content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushStep {
    Preparing(String),
    Sending {
        layer: String,
        bytes: u64,
        total: u64,
    },
    Sent(String),
    /// The registry had the layer before.
    Present(String),
    /// The registry has the image under a tag, with a manifest of this digest and size.
    Tagged {
        tag: String,
        digest: String,
        bytes: usize,
    },
}

/// An image that a user makes of files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewImage {
    /// `NAME[:TAG]`; `None` if only its identifier finds it.
    pub name: Option<String>,
    /// Its configuration without `rootfs`. Source: OCI image specification 1.1, "Image Configuration".
    pub config: serde_json::Map<String, Value>,
}

/// The other nodes of the cluster, from which a pull takes layers before it asks the registry.
#[async_trait]
pub trait Neighbours: Send + Sync {
    /// Returns the nodes to ask for the layers of an image, the best one first.
    async fn to_ask(&self, image: &str) -> Vec<NodeId>;

    /// Asks a node for [`Images::layer`]; `None` if it does not send it.
    async fn layer(&self, node: NodeId, diff_id: &str) -> Option<Files>;
}

/// Keeps the images of a node in order, and knows its registries.
#[async_trait]
pub trait Images: Send + Sync {
    /// Removes the images that nothing needs any more, as the rules say. `wanted` are references of images that
    /// services need. Pulls and new containers go on meanwhile.
    async fn remove_idle(&self, wanted: BTreeSet<String>, rules: Rules) -> Result<(), DriverError>;

    /// Returns when a pull has left less room than the rules want, or waits for room.
    async fn short_of_room(&self, rules: Rules);

    /// Begins to pull an image that a user asks for, with the user's credentials if there are any.
    async fn pull(&self, image: &str, auth: Option<&RegistryAuth>) -> Result<Pull, DriverError>;

    /// Asks a registry for the tags of a repository. Takes a bounded time.
    async fn tags(&self, name: &Reference, auth: Option<&RegistryAuth>) -> Result<Vec<Reference>, RegistryError>;

    /// Begins to push an image, or all tags of a repository. The push ends early if the stream is dropped.
    async fn push(
        &self,
        image: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<BoxStream<'static, Result<PushStep, DriverError>>, DriverError>;

    /// Returns images as an archive, as `docker save` does.
    async fn save(&self, images: Vec<String>) -> Result<Files, DriverError>;

    /// Returns the layer whose content has this digest for another node, compressed in any way; also one that is still
    /// arriving here. `None` if this node lacks it, or sends too many.
    async fn layer(&self, diff_id: &str, to: NodeId) -> Option<Files>;

    /// Stores the layers of a container's image and its own changes as an image. Returns the identifier.
    async fn commit(&self, task: TaskId, image: NewImage) -> Result<String, DriverError>;

    /// Stores a tar archive, compressed or not, as an image of one layer. Returns the identifier.
    async fn import(&self, files: Files, image: NewImage) -> Result<String, DriverError>;

    /// Gives an image another name, which no other image has afterwards.
    async fn tag(&self, image: &str, name: &str) -> Result<(), DriverError>;

    /// Asks a registry whether it accepts a user's credentials, which name it. Takes a bounded time.
    async fn log_in(&self, auth: &RegistryAuth) -> Result<(), RegistryError>;
}

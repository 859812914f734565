//! The interface for the images and registries of the embedded driver. Docker Engine has its own API for that.

use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
pub use shoal_images::archive::TarStream;
pub use shoal_images::registry::{
    Descriptor, InsecureRegistry, Mirror, PlatformName, RegistryError, RegistrySettings, Resolved,
};
pub use shoal_images::{
    LayerPeers, LayerStage, LayerState, NewImage, PullState, PushStep, platform_architecture,
};
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::Reference;
use shoal_protocol::{NodeId, TaskId};
use tokio::sync::watch;

use super::DriverError;

/// A pull in progress. It is cancelled when all callers have dropped their handles.
pub struct Pull {
    /// Its progress.
    pub state: watch::Receiver<PullState>,
    /// Its result. A failed pull leaves nothing behind.
    pub result: BoxFuture<'static, Result<(), DriverError>>,
}

/// Manages the images of a node, and talks to registries.
#[async_trait]
pub trait Images: Send + Sync {
    /// Starts pulling an image at a user's request, with the user's credentials if there are any.
    async fn pull(&self, image: &str, auth: Option<&RegistryAuth>) -> Result<Pull, DriverError>;

    /// Asks a registry for the tags of a repository. Completes in bounded time.
    async fn tags(
        &self,
        name: &Reference,
        auth: Option<&RegistryAuth>,
    ) -> Result<Vec<Reference>, RegistryError>;

    /// Starts pushing an image, or all tags of a repository. Dropping the stream cancels the push.
    async fn push(
        &self,
        image: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<BoxStream<'static, Result<PushStep, DriverError>>, DriverError>;

    /// Returns images as an archive, as `docker save` does.
    async fn save(&self, images: Vec<String>) -> Result<TarStream, DriverError>;

    /// Returns the manifests and the configuration of the image with this digest or ID, for another node. `None` if
    /// this node does not have them or does not share images.
    async fn documents(&self, digest: &str) -> Option<Vec<String>>;

    /// Streams a layer to another node, in any compression, even while it is still being downloaded. `None` if this
    /// node does not have it or has reached its upload limit.
    async fn layer(&self, diff_id: &str, to: NodeId) -> Option<TarStream>;

    /// Stores the layers of a container's image and its own changes as an image. Returns the identifier.
    async fn commit(&self, task: TaskId, image: NewImage) -> Result<String, DriverError>;

    /// Stores a tar archive, compressed or not, as an image of one layer. Returns the identifier.
    async fn import(&self, files: TarStream, image: NewImage) -> Result<String, DriverError>;

    /// Tags an image. An image that had this tag loses it.
    async fn tag(&self, image: &str, name: &str) -> Result<(), DriverError>;

    /// Checks a user's credentials with the registry that they name. Completes in bounded time.
    async fn log_in(&self, auth: &RegistryAuth) -> Result<(), RegistryError>;
}

//! The container images of a node: the local store ([`ImageStore`]), pulls ([`Puller`]) and pushes ([`push()`]).
//!
//! They are built on a [`registry`] client and on the tar code in [`archive`]. Registries, peers and archives are
//! untrusted. This package knows nothing about containers: callers say which images and layers are in use.

pub use self::error::ImageError;
pub use self::info::{ImageDetails, ImageInfo, NewImage, RemovedImage};
pub use self::manifest::platform_architecture;
pub use self::pull::{
    LayerPeers, LayerStage, LayerState, PULL_TIMEOUT, PullError, PullState, Puller, sum_progress,
};
pub use self::push::{PushError, PushStep, push};
pub use self::store::{ARCHIVE_BYTES_MAX, ContainerUsage, Image, ImageStore};

pub mod archive;
mod error;
mod image_archive;
mod info;
mod manifest;
pub mod overlayfs;
mod pull;
mod push;
pub mod registry;
mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

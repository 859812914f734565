//! Progress reports of a pull.

use tokio::sync::watch;

use crate::registry::Descriptor;

/// The progress of a pull.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PullState {
    /// Digest that the registry resolved the reference to, or `None` until it has responded.
    pub digest: Option<String>,
    /// The layers of the image, lowest first.
    pub layers: Vec<LayerState>,
}

impl PullState {
    /// Returns the bytes that have arrived, and those of all layers that the node lacked.
    pub fn progress(&self) -> (u64, u64) {
        sum_progress(self.layers.iter().map(|layer| match layer.stage {
            LayerStage::Present => (0, 0),
            LayerStage::Waiting => (0, layer.bytes),
            LayerStage::Receiving(bytes) => (bytes, layer.bytes),
            LayerStage::Received | LayerStage::Stored => (layer.bytes, layer.bytes),
        }))
    }
}

/// Sums the received and total bytes of layers. It saturates, because the sizes come from the registry.
pub fn sum_progress(layers: impl Iterator<Item = (u64, u64)>) -> (u64, u64) {
    layers.fold((0, 0), |all, layer| {
        (all.0.saturating_add(layer.0), all.1.saturating_add(layer.1))
    })
}

/// The progress of one layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerState {
    /// Digest of the layer as the registry sends it.
    pub digest: String,
    /// Its size in bytes.
    pub bytes: u64,
    pub stage: LayerStage,
}

/// The stage of a layer in a pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LayerStage {
    /// Other layers come first, or another pull is downloading it.
    Waiting,
    /// Downloading, with the number of bytes received.
    Receiving(u64),
    /// All of it has arrived.
    Received,
    /// The node already had it.
    Present,
    /// It is unpacked.
    Stored,
}

/// Publishes the progress of one pull.
#[derive(Default)]
pub(super) struct Progress(watch::Sender<PullState>);

impl Progress {
    pub(super) fn watch(&self) -> watch::Receiver<PullState> {
        self.0.subscribe()
    }

    /// Publishes the image's digest and layers.
    pub(super) fn start(&self, digest: &str, layers: &[Descriptor]) {
        let layers = layers.iter().map(|layer| LayerState {
            digest: layer.digest.clone(),
            bytes: layer.size,
            stage: LayerStage::Waiting,
        });
        self.0.send_replace(PullState {
            digest: Some(digest.to_owned()),
            layers: layers.collect(),
        });
    }

    /// Sets the stage of a layer, which may occur several times in an image.
    pub(super) fn set(&self, digest: &str, stage: LayerStage) {
        self.0.send_modify(|state| {
            for layer in &mut state.layers {
                if layer.digest == digest {
                    layer.stage = stage;
                }
            }
        });
    }

    /// Records that the image is stored.
    pub(super) fn finish(&self) {
        self.0.send_modify(|state| {
            for layer in &mut state.layers {
                if layer.stage != LayerStage::Present {
                    layer.stage = LayerStage::Stored;
                }
            }
        });
    }
}

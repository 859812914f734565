//! Tells those who wait for a pull how far it is.

use tokio::sync::watch;

use crate::driver::images::{LayerStage, LayerState, PullState};
use crate::embedded::registry::Descriptor;

/// What a pull has done so far.
#[derive(Default)]
pub(super) struct Stages(watch::Sender<PullState>);

impl Stages {
    pub(super) fn watch(&self) -> watch::Receiver<PullState> {
        self.0.subscribe()
    }

    /// Notes what the registry has said of the image.
    pub(super) fn begin(&self, digest: &str, layers: &[Descriptor]) {
        let waiting = |layer: &Descriptor| LayerState {
            digest: layer.digest.clone(),
            bytes: layer.size,
            stage: LayerStage::Waiting,
        };
        let layers = layers.iter().map(waiting).collect();
        self.0.send_replace(PullState { digest: Some(digest.to_owned()), layers });
    }

    /// Notes how far a layer is. An image may have one several times.
    pub(super) fn set(&self, digest: &str, stage: LayerStage) {
        self.0.send_modify(|state| {
            state.layers.iter_mut().filter(|layer| layer.digest == digest).for_each(|layer| layer.stage = stage);
        });
    }

    /// Notes that the image is stored.
    pub(super) fn end(&self) {
        self.0.send_modify(|state| {
            for layer in &mut state.layers {
                if layer.stage != LayerStage::Present {
                    layer.stage = LayerStage::Stored;
                }
            }
        });
    }
}

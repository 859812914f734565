//! Tags images.

use shoal_control::storage::images::Usage;
use shoal_protocol::image::Reference;

use super::{ChangeGuard, ImageStore};
use crate::error::ImageError;

impl ImageStore {
    /// Tags an image, moving the tag from any other image. No registry has the image under this tag, so it is exempt
    /// from garbage collection.
    pub fn tag(&self, image: &str, name: &str, _: &ChangeGuard) -> Result<(), ImageError> {
        let name = match Reference::parse(name).and_then(|reference| reference.tagged()) {
            Some(tagged) if !name.contains('@') => tagged,
            _ => {
                return Err(ImageError::Invalid(format!(
                    "invalid reference format: '{name}' is not like 'registry/name:tag'"
                )));
            }
        };

        let mut index = self.index().clone();
        let tagged = index
            .find(image)
            .ok_or_else(|| ImageError::Missing(image.to_owned()))?;

        for (id, record) in &mut index.images {
            if *id != tagged {
                record.references.remove(&name);
            } else if record.references.insert(name.clone()) {
                record.usage = Usage::default();
            }
        }
        self.replace_index(index)
    }
}

//! Gives images further names.

use shoal_control::images::Usage;
use shoal_protocol::image::Reference;

use super::{ChangeGuard, ImageStore};
use crate::error::ImageError;

impl ImageStore {
    /// Gives an image another name, and takes it from the image that had it. No registry knows the image by that name,
    /// so it stays until a user removes it.
    pub fn tag(&self, image: &str, name: &str, _: &ChangeGuard) -> Result<(), ImageError> {
        let name =
            Reference::parse(name).filter(|_| !name.contains('@')).and_then(|name| name.tagged()).ok_or_else(|| {
                ImageError::Invalid(format!("invalid reference format: '{name}' is not like 'registry/name:tag'"))
            })?;
        let mut index = self.index().clone();
        let tagged = index.find(image).ok_or_else(|| ImageError::Missing(image.to_owned()))?;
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

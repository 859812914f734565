//! Conformance tests for removing images. They build their own, because other tests may share the suite's image.

use anyhow::ensure;

use super::{SLEEP, Suite, TestImage, fresh_id, with_timeout};
use crate::driver::DriverError;

impl Suite<'_> {
    pub(super) async fn remove_images(&self) -> anyhow::Result<()> {
        let image = self.unique_image().await?;
        let removed = with_timeout(self.driver.remove_image(&image.reference, false)).await?;
        ensure!(
            removed.untagged.contains(&image.reference) && removed.deleted.is_some(),
            "{removed:?}"
        );
        self.ensure_removed(&image).await?;
        for force in [false, true] {
            let again = with_timeout(self.driver.remove_image(&image.reference, force)).await;
            ensure!(
                matches!(again, Err(DriverError::NoSuchImage { .. })),
                "removing it again: {again:?}"
            );
        }
        Ok(())
    }

    pub(super) async fn remove_used_images(&self) -> anyhow::Result<()> {
        let image = self.unique_image().await?;
        let mut plan = self.plan("exit 0");
        plan.spec.image.clone_from(&image.reference);
        with_timeout(self.driver.prepare(&plan)).await?;
        let refused = with_timeout(self.driver.remove_image(&image.reference, false)).await;
        ensure!(
            matches!(refused, Err(DriverError::Refused(_))),
            "a container uses it: {refused:?}"
        );
        with_timeout(self.driver.remove_image(&image.reference, true)).await?;
        self.ensure_removed(&image).await?;
        self.remove(&plan).await?;

        let plan = self.plan(&format!("trap 'exit 0' TERM; {SLEEP}"));
        self.start(&plan).await?;
        let images = with_timeout(self.driver.images()).await?;
        let used = images
            .iter()
            .find(|listed| listed.tags.contains(&self.image.reference));
        for force in [false, true] {
            let refused = with_timeout(
                self.driver
                    .remove_image(used.map_or("", |image| &image.id), force),
            )
            .await;
            ensure!(
                matches!(refused, Err(DriverError::Refused(_))),
                "a container runs: {refused:?}"
            );
        }
        self.remove(&plan).await
    }

    async fn unique_image(&self) -> anyhow::Result<TestImage> {
        let id = fresh_id();
        let mut layer = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_ustar();
        header.set_size(0);
        layer.append_data(&mut header, format!("{id:x}"), std::io::empty())?;
        let image =
            TestImage::from_layer(&format!("shoal-test/removed:{id:x}"), &layer.into_inner()?)?;
        with_timeout(self.driver.load_image(&mut &image.archive[..])).await?;
        Ok(image)
    }

    async fn ensure_removed(&self, image: &TestImage) -> anyhow::Result<()> {
        let images = with_timeout(self.driver.images()).await?;
        ensure!(
            !images
                .iter()
                .any(|listed| listed.tags.contains(&image.reference)),
            "a removed image is listed"
        );
        Ok(())
    }
}

//! Both container drivers with real containers. `scripts/test embedded` and `scripts/test docker` run these tests.

mod docker;
mod embedded;
mod odd_images;

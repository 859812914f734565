//! The routes that shoal adds to Docker's API: `/shoal/*` and the web page.

pub(crate) mod network_check;
pub(crate) mod page;
pub(crate) mod recovery;
pub(crate) mod upgrade;
pub(crate) mod volumes;

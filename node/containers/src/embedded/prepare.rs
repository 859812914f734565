//! Turns the plan of a container into its bundle: checks the settings, and adds the image's defaults and the host's
//! restrictions.

pub(super) mod confinement;
pub(super) mod resolve;
pub mod settings;

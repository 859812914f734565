//! Whether the names of a service behave as on Compose's one host, or as in a swarm.
//!
//! With Compose a name leads to a container from its start, healthy or not, and a container finds its own address under
//! its name. Files rely on both: a database may be set up by a neighbour before its check can pass, and a broker
//! listens on its name.

use super::ServiceSpec;
use crate::labels::table;

/// Label whose value is [`COMPOSE`] or `swarm`, the default.
pub const DISCOVERY: &str = table::DISCOVERY.name;

/// Value of [`DISCOVERY`]: names behave as with Compose.
pub const COMPOSE: &str = "compose";

impl ServiceSpec {
    /// Returns true if the names of the service behave as with Compose.
    pub fn has_compose_discovery(&self) -> bool {
        self.labels
            .get(DISCOVERY)
            .is_some_and(|value| value == COMPOSE)
    }
}

//! Whether service discovery behaves as on Compose's single host, or as in a swarm.
//!
//! With Compose a name resolves to a container from its start, healthy or not, and a container can resolve its own
//! name to its own address. Compose files rely on both: a database may be set up by another container before its health
//! check can pass, and a broker listens on its name.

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

//! The label that enables automatic rebalancing of a service.

use super::{ModeKind, ServiceSpec, SpecError};
use crate::labels::table;

/// Label whose value is [`AUTO`] or [`OFF`].
pub const REBALANCE: &str = table::REBALANCE.name;

/// Value of [`REBALANCE`]: tasks move to nodes that have been healthy for some minutes.
pub const AUTO: &str = "auto";

/// Value of [`REBALANCE`], and the default: tasks move only on request.
pub const OFF: &str = "off";

/// Returns true if the service asks for automatic rebalancing.
pub fn is_automatic(spec: &ServiceSpec) -> bool {
    spec.labels
        .get(REBALANCE)
        .is_some_and(|value| value == AUTO)
}

/// Returns true if a write adds or changes the label. Only such a write is refused because of it, since versions before
/// 0.3 stored any label.
pub fn is_changed(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> bool {
    let value = spec.labels.get(REBALANCE);
    value.is_some() && value != before.and_then(|before| before.labels.get(REBALANCE))
}

/// Refuses a label that could have no effect.
pub fn validate(spec: &ServiceSpec) -> Result<(), SpecError> {
    let is_replicated = matches!(spec.mode.kind(), ModeKind::Replicated { .. });
    if table::REBALANCE.choice(&spec.labels)? == Some(AUTO) && !is_replicated {
        return Err(table::REBALANCE.invalid("only a replicated service can be rebalanced"));
    }
    Ok(())
}

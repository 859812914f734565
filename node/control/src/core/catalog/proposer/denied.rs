//! The requests that a holder of the catalog lease has denied.

use std::collections::BTreeMap;

use shoal_protocol::NodeId;
use shoal_protocol::write::WriteError;

use crate::core::catalog::origin::Origin;

/// Requests that this holder denied. A duplicate gets the same error, even if it would succeed by now.
#[derive(Debug, Default)]
pub(super) struct DeniedRequests {
    /// The errors, by node, incarnation and request number.
    errors: BTreeMap<(NodeId, u64, u64), WriteError>,
    /// For each node, its incarnation and the lowest request number that it still waits for.
    waits_from: BTreeMap<NodeId, (u64, u64)>,
}

impl DeniedRequests {
    pub(super) fn remember(&mut self, origin: Origin, error: WriteError) {
        let Origin { node, request, .. } = origin;
        let waits_from = self.waits_from.entry(node).or_default();
        *waits_from = (*waits_from).max((request.incarnation, request.waits_from));

        // The errors of requests that the node no longer waits for are not needed: copies of those are dropped.
        self.errors.retain(|(other, incarnation, number), _| {
            *other != node || (*incarnation, *number) >= *waits_from
        });
        self.errors
            .insert((node, request.incarnation, request.number), error);
    }

    /// Returns whether the sender of a request already has its response. Another copy may still arrive through a third
    /// manager.
    pub(super) fn is_no_longer_awaited(&self, origin: &Origin) -> bool {
        let waits_from = self.waits_from.get(&origin.node);
        waits_from.is_some_and(|waits_from| {
            (origin.request.incarnation, origin.request.number) < *waits_from
        })
    }

    /// Returns the error with which a request was denied.
    pub(super) fn get(&self, origin: &Origin) -> Option<&WriteError> {
        self.errors.get(&(
            origin.node,
            origin.request.incarnation,
            origin.request.number,
        ))
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::peer::catalog::RequestNumber;

    use super::*;

    #[test]
    fn a_copy_of_a_denied_request_is_never_carried_out() {
        let origin = |incarnation, number, waits_from| {
            let request = RequestNumber {
                incarnation,
                number,
                waits_from,
            };
            Origin {
                node: NodeId(1),
                via: NodeId(2),
                request,
                epoch: 3,
            }
        };
        let mut denied = DeniedRequests::default();
        denied.remember(origin(1, 7, 5), WriteError::OutOfSequence);
        assert_eq!(
            denied.get(&origin(1, 7, 5)),
            Some(&WriteError::OutOfSequence),
            "it may still be waited for"
        );
        assert!(
            !denied.is_no_longer_awaited(&origin(1, 6, 5)),
            "nothing was said about it"
        );

        denied.remember(origin(1, 9, 8), WriteError::OutOfSequence);
        assert!(
            denied.is_no_longer_awaited(&origin(1, 7, 5)),
            "answered, and another copy went by way of a third manager"
        );
        assert!(!denied.is_no_longer_awaited(&origin(1, 8, 8)));
        denied.remember(origin(2, 1, 1), WriteError::OutOfSequence);
        assert!(
            denied.is_no_longer_awaited(&origin(1, 9, 8)),
            "the daemon was started again since"
        );
        assert_eq!(denied.errors.len(), 1);
    }
}

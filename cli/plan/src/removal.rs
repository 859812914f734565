//! Plans the removal of a stack. Its volumes stay.

use shoal_protocol::Kind;
use shoal_release::{Obsolete, Purpose, Removal};

use crate::cluster::{Cluster, belongs};
use crate::draft::Draft;

/// Returns the draft that removes the services, secrets, configs and networks of a stack, in this order.
pub fn draft(stack: &str, cluster: &Cluster) -> Draft {
    let mut draft = Draft {
        stack: stack.to_owned(),
        purpose: Purpose::Removal,
        ..Draft::default()
    };
    for service in cluster.services_of(stack) {
        draft.pruned.push(Removal {
            name: service.spec.name.clone(),
            id: service.id.clone(),
        });
    }

    for ((kind, name), file) in &cluster.files {
        if belongs(&file.spec.labels, stack) {
            draft.obsolete.push(Obsolete {
                kind: *kind,
                name: name.clone(),
                id: file.id.clone(),
            });
        }
    }
    for (name, network) in &cluster.networks {
        if belongs(&network.labels, stack) {
            draft.obsolete.push(Obsolete {
                kind: Kind::Network,
                name: name.clone(),
                id: network.id.clone(),
            });
        }
    }
    draft
}

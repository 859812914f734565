//! The host name of a task that keeps its data.
//!
//! Programs such as RabbitMQ name their data after their host. Compose restarts the same container, whereas a task is
//! replaced, so such a name has to come from the slot.

use sha2::{Digest, Sha256};

use super::ServiceSpec;
use crate::record::SlotName;

/// Upper bound on the bytes of one label of a name. Source: RFC 1035, 2.3.4.
const LABEL_BYTES_MAX: usize = 63;

impl ServiceSpec {
    /// Returns the host name that the tasks of a slot share if they keep data. Programs find their data by it, so it must
    /// never change.
    pub fn stable_hostname(&self, slot: SlotName) -> String {
        let number = match slot {
            SlotName::Replica(number) => number.to_string(),
            SlotName::Node(node) => node.short(),
        };
        // In a stack it is the name of Compose's container. Elsewhere `db-1` could hide a machine of that name.
        let suffix = match self.stack() {
            Some(_) => format!("-{number}"),
            None => format!("-task-{number}"),
        };

        let mut name = self
            .name
            .replace(|char: char| !char.is_ascii_alphanumeric(), "-")
            .to_ascii_lowercase();
        if name.len() + suffix.len() > LABEL_BYTES_MAX {
            let hash = Sha256::digest(&self.name);
            let hash = format!(
                "-{:08x}",
                u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
            );
            name.truncate(LABEL_BYTES_MAX - suffix.len() - hash.len());
            name += &hash;
        }
        name + &suffix
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;
    use crate::spec::LABEL_STACK;

    #[test]
    fn the_names_by_which_programs_find_their_data_never_change() {
        let long = "a".repeat(63);
        for (name, is_in_stack, slot, want) in [
            ("shop_mq", true, SlotName::Replica(1), "shop-mq-1"),
            ("shop_My_db", true, SlotName::Replica(12), "shop-my-db-12"),
            ("mq", false, SlotName::Replica(1), "mq-task-1"),
            (
                "shop_mq",
                true,
                SlotName::Node(NodeId(0)),
                "shop-mq-000000000000",
            ),
            (
                &long,
                true,
                SlotName::Replica(1),
                &format!("{}-7d3e74a0-1", &long[..52]),
            ),
        ] {
            let mut spec = ServiceSpec {
                name: name.to_owned(),
                ..ServiceSpec::default()
            };
            if is_in_stack {
                spec.labels
                    .insert(LABEL_STACK.to_owned(), "shop".to_owned());
            }
            assert_eq!(spec.stable_hostname(slot), want);
        }
    }
}

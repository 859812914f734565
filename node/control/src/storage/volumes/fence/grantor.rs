//! Grants the leases of volumes, as a voter or as a standby.
//!
//! Grants are not persisted. A node that has just started, or has begun to vote under another set, assumes that every
//! lease was granted a moment before.

use std::collections::BTreeMap;

use shoal_protocol::peer::fence::{Claim, Predecessor};
use shoal_protocol::peer::lease::SetVersion;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{NodeId, Time};

use super::{MARGIN, TERM_MAX};
use crate::state::store::Store;

/// The grants of one node.
#[derive(Debug)]
pub(crate) struct Grantor {
    me: NodeId,
    /// By volume and primary, the time until which that primary may rely on a grant.
    grants: BTreeMap<String, BTreeMap<NodeId, Time>>,
    /// The last voter set under which this node voted.
    voters: SetVersion,
    /// The time since which `grants` is complete.
    knows_since: Time,
}

impl Grantor {
    pub(crate) fn new(me: NodeId, now: Time) -> Self {
        Self {
            me,
            grants: BTreeMap::new(),
            voters: 0,
            knows_since: now,
        }
    }

    /// Records the voter set under which this node votes; 0 stands for none.
    pub(crate) fn set_voters(&mut self, voters: SetVersion, now: Time) {
        if voters != 0 && voters != self.voters {
            self.voters = voters;
            self.knows_since = now;
        }
    }

    /// Returns the claims of the node `from` that are granted. `own` is this node's status.
    pub(crate) fn grant(
        &mut self,
        from: NodeId,
        claims: Vec<Claim>,
        store: &Store,
        own: &NodeStatus,
        now: Time,
    ) -> Vec<(Claim, Predecessor)> {
        self.grants.retain(|_, grants| {
            grants.retain(|_, until| now < *until);
            !grants.is_empty()
        });

        let mut granted = Vec::new();
        for claim in claims {
            if let Some(predecessor) = self.grant_one(from, &claim, store, own, now) {
                granted.push((claim, predecessor));
            }
        }
        granted
    }

    /// Grants a claim if this node's record names `from` as the primary, and returns what this node knows of earlier
    /// primaries. Returns `None` if the claim is refused.
    fn grant_one(
        &mut self,
        from: NodeId,
        claim: &Claim,
        store: &Store,
        own: &NodeStatus,
        now: Time,
    ) -> Option<Predecessor> {
        let record = store.volume(&claim.volume)?;
        if record.primary != from
            || record.identity != claim.identity
            || claim.fence.term > TERM_MAX
        {
            return None;
        }

        // After a crash, this node's records may predate its own promotion.
        let volume = own
            .standby
            .get(&claim.volume)
            .and_then(|report| report.identity);
        let is_superseded = volume.is_some_and(|own| {
            own.id == claim.identity.id && own.generation > claim.identity.generation
        });
        if from != self.me && is_superseded {
            return None;
        }

        let duration = claim.fence.term + MARGIN;
        let grants = self.grants.entry(claim.volume.clone()).or_default();
        let until = grants.entry(from).or_default();
        // The term may have become shorter, but the primary may still rely on an earlier, longer grant.
        *until = (now + duration).max(*until);

        // As the former primary, this node can confirm that it has stopped once it no longer has the volume. But if it
        // never got to use the volume, the primary before it (a third node with a grant) may still write.
        let has_third = grants.keys().any(|node| ![from, self.me].contains(node));
        if record.promoted_from == Some(self.me) && volume.is_none() && !has_third {
            Some(Predecessor::Stopped)
        } else if grants.len() == 1 && now >= self.knows_since + duration {
            // Only `from` has a grant, and any grant that this node does not know of has expired too.
            Some(Predecessor::Expired)
        } else {
            Some(Predecessor::MayWrite)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_protocol::value::Value;
    use shoal_protocol::volume::{Fence, Identity, VolumeRecord};
    use shoal_protocol::{Key, Stamp, WallTime};

    use super::*;

    const ME: NodeId = NodeId(1);
    const PRIMARY: NodeId = NodeId(2);
    const DATA: Identity = Identity {
        id: 7,
        generation: 1,
    };

    #[test]
    fn only_the_recorded_primary_gets_a_lease_for_the_recorded_data_and_a_bounded_term() {
        let record = Value::Volume(VolumeRecord::new("db", DATA, PRIMARY));
        let stamp = Stamp {
            lineage: 0,
            epoch: 1,
            seq: 1,
        };
        let mut store = Store::new();
        store.merge(&Store::seal(Key::volume("db"), stamp, ME, Some(&record)).unwrap());

        let too_long = TERM_MAX + Duration::from_secs(1);
        for (name, from, identity, term, grants) in [
            ("as recorded", PRIMARY, DATA, TERM_MAX, 1),
            ("another node", NodeId(3), DATA, TERM_MAX, 0),
            ("another generation", PRIMARY, DATA.next(), TERM_MAX, 0),
            ("too long", PRIMARY, DATA, too_long, 0),
        ] {
            let fence = Fence {
                witness: ME,
                term,
                since: WallTime(0),
            };
            let claim = Claim {
                volume: "db".to_owned(),
                identity,
                fence,
            };

            let granted = Grantor::new(ME, Time(0)).grant(
                from,
                vec![claim],
                &store,
                &NodeStatus::default(),
                Time(0),
            );
            assert_eq!(granted.len(), grants, "{name}");
        }
    }
}

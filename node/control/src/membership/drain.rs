//! Lets a node drain itself before its daemon exits, and restores its availability when the daemon is back.
//!
//! The node's record shows that the node drained itself: a label holds its previous availability and the index of the
//! write that drained it. Any later write by an operator has another index, so managers can distinguish the two and
//! keep the operator's choice.

use std::time::Duration;

use shoal_protocol::Time;
use shoal_protocol::spec::{Availability, NodeSpec};

/// Label of a node that drained itself. Its value is the previous availability and the index of the write, such as
/// `active@7`.
pub const LABEL: &str = "shoal.drained";

/// Time between two requests to change the record.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A request of a node to a manager, about the node's own record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainRequest {
    /// Drain the node.
    Drain,
    /// Restore the availability that the node had before it drained itself.
    Resume,
}

/// A node's view of its own record, its tasks and the other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainStatus {
    /// Availability in the node's record; `None` if there is no record.
    pub availability: Option<Availability>,
    /// True if the record has the label [`LABEL`].
    pub is_marked: bool,
    /// Number of the node's tasks that run or should run here. Like the next field, it is only used once the daemon was
    /// told to exit.
    pub tasks: usize,
    /// True if another node can accept tasks.
    pub others: bool,
}

/// The reason why a daemon may exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainOutcome {
    /// No task is left on the node.
    Empty,
    /// No other node can accept the tasks, so they stay here and keep running without a daemon.
    NoOtherNode,
    /// The wait timed out with this number of tasks left.
    TimedOut(usize),
}

/// The state machine that drains a node and restores it.
#[derive(Debug)]
pub struct Drain {
    /// Deadline for tasks to move; `None` until the daemon is told to exit.
    deadline: Option<Time>,
    /// Earliest time for the next request.
    next_request: Time,
    /// True while a request awaits its response.
    is_in_flight: bool,
}

impl Drain {
    /// Returns the state of a node whose daemon keeps running.
    pub fn new(now: Time) -> Self {
        Self {
            deadline: None,
            next_request: now,
            is_in_flight: false,
        }
    }

    /// Records that the daemon was told to exit. It waits for its tasks to move, for at most `wait`.
    pub fn leave(&mut self, wait: Duration, now: Time) {
        self.deadline = Some(now + wait);
        self.next_request = now;
    }

    /// Returns whether the daemon was told to exit.
    pub fn is_leaving(&self) -> bool {
        self.deadline.is_some()
    }

    /// Returns the request to send to a manager, if one is due. [`Drain::answered`] has to follow.
    pub fn poll(&mut self, status: DrainStatus, now: Time) -> Option<DrainRequest> {
        if self.is_in_flight || now < self.next_request {
            return None;
        }

        let request = self.needed_request(status)?;
        self.is_in_flight = true;
        Some(request)
    }

    fn needed_request(&self, status: DrainStatus) -> Option<DrainRequest> {
        match (self.is_leaving(), status.availability?) {
            (true, Availability::Active | Availability::Pause) => {
                // Without another node to take the tasks, a drain would only stop them.
                status.others.then_some(DrainRequest::Drain)
            }
            (true, Availability::Drain) => None,
            // A label is left over from a drain before the daemon last exited.
            (false, _) => status.is_marked.then_some(DrainRequest::Resume),
        }
    }

    /// Records that the last request got a response or failed. Its effect, if any, shows in the node's record.
    pub fn answered(&mut self, now: Time) {
        self.is_in_flight = false;
        self.next_request = now + RETRY_INTERVAL;
    }

    /// Returns the reason why the daemon may exit now, or `None` if it was not told to exit or still has to wait.
    pub fn outcome(&self, status: DrainStatus, now: Time) -> Option<DrainOutcome> {
        let deadline = self.deadline?;
        match status.availability {
            _ if status.tasks == 0 => Some(DrainOutcome::Empty),
            // This does not apply to drained nodes: their tasks should leave even if no other node can accept them yet.
            Some(Availability::Active | Availability::Pause) | None if !status.others => {
                Some(DrainOutcome::NoOtherNode)
            }
            _ if now >= deadline => Some(DrainOutcome::TimedOut(status.tasks)),
            _ => None,
        }
    }

    /// Returns the latest time at which to check again, if there is anything to wait for.
    pub fn poll_timeout(&self, status: DrainStatus) -> Option<Time> {
        let will_request = !self.is_in_flight && self.needed_request(status).is_some();
        let next_request = will_request.then_some(self.next_request);
        [self.deadline, next_request].into_iter().flatten().min()
    }
}

/// Returns the new spec for the record of a node that sent `request`, or `None` if nothing changes.
///
/// `json` and `index` are the spec and the index of the current record, and `next` is the index of the write. All other
/// fields of the spec are unchanged.
pub fn updated_spec(request: DrainRequest, json: &str, index: u64, next: u64) -> Option<String> {
    let mut spec = NodeSpec::read(json).ok()?;

    match request {
        DrainRequest::Drain if spec.availability == Availability::Drain => return None,
        DrainRequest::Drain => {
            let mark = format!("{}@{next}", availability_name(spec.availability));
            spec.labels.insert(LABEL.to_owned(), mark);
            spec.availability = Availability::Drain;
        }
        DrainRequest::Resume => {
            let mark = spec.labels.remove(LABEL)?;
            // Another index means that an operator has written the record since.
            if let Some(previous) = mark.strip_suffix(&format!("@{index}"))
                && spec.availability == Availability::Drain
            {
                spec.availability = serde_json::from_value(previous.into()).unwrap_or_default();
            }
        }
    }

    serde_json::to_string(&spec).ok()
}

fn availability_name(availability: Availability) -> &'static str {
    match availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    const WAIT: Duration = Duration::from_secs(60);

    fn drain_status(availability: Availability, tasks: usize) -> DrainStatus {
        DrainStatus {
            availability: Some(availability),
            is_marked: false,
            tasks,
            others: true,
        }
    }

    fn at(secs: u64) -> Time {
        Time::default() + Duration::from_secs(secs)
    }

    #[test]
    fn a_node_drains_itself_and_ends_when_it_is_empty() {
        let mut departure = Drain::new(at(0));
        let active = drain_status(Availability::Active, 2);
        assert_eq!(
            (
                departure.poll(active, at(1)),
                departure.outcome(active, at(1))
            ),
            (None, None)
        );
        departure.leave(WAIT, at(1));
        assert_eq!(departure.poll(active, at(1)), Some(DrainRequest::Drain));
        assert_eq!(
            departure.poll(active, at(9)),
            None,
            "one question at a time"
        );
        departure.answered(at(9));
        assert_eq!(departure.poll(active, at(9)), None, "not at once again");
        assert_eq!(departure.poll_timeout(active), Some(at(10)));
        assert_eq!(departure.poll(active, at(10)), Some(DrainRequest::Drain));
        departure.answered(at(10));
        let drained = drain_status(Availability::Drain, 1);
        assert_eq!(
            (
                departure.poll(drained, at(20)),
                departure.outcome(drained, at(20))
            ),
            (None, None)
        );
        assert_eq!(
            departure.poll_timeout(drained),
            Some(at(61)),
            "there is nothing to be done before"
        );
        assert_eq!(
            departure.outcome(drain_status(Availability::Drain, 0), at(20)),
            Some(DrainOutcome::Empty)
        );
        assert_eq!(
            departure.outcome(drained, at(61)),
            Some(DrainOutcome::TimedOut(1))
        );
    }

    #[test]
    fn a_node_without_others_keeps_its_tasks() {
        let mut departure = Drain::new(at(0));
        departure.leave(WAIT, at(0));
        let alone = DrainStatus {
            others: false,
            ..drain_status(Availability::Active, 2)
        };
        assert_eq!(
            (
                departure.poll(alone, at(0)),
                departure.outcome(alone, at(0))
            ),
            (None, Some(DrainOutcome::NoOtherNode))
        );
        let drained = DrainStatus {
            others: false,
            ..drain_status(Availability::Drain, 2)
        };
        assert_eq!(
            departure.outcome(drained, at(0)),
            None,
            "an operator's drain is waited for"
        );
        let unlisted = DrainStatus {
            availability: None,
            ..alone
        };
        assert_eq!(
            (
                departure.poll(unlisted, at(0)),
                departure.outcome(unlisted, at(0))
            ),
            (None, Some(DrainOutcome::NoOtherNode))
        );
    }

    #[test]
    fn a_restarted_node_retries_until_its_drain_label_is_removed() {
        let mut departure = Drain::new(at(0));
        let marked = DrainStatus {
            is_marked: true,
            ..drain_status(Availability::Drain, 0)
        };
        assert_eq!(departure.poll(marked, at(0)), Some(DrainRequest::Resume));
        departure.answered(at(5));
        assert_eq!(departure.poll_timeout(marked), Some(at(6)));
        assert_eq!(departure.poll(marked, at(6)), Some(DrainRequest::Resume));
        departure.answered(at(6));
        assert_eq!(
            departure.poll(drain_status(Availability::Active, 0), at(9)),
            None
        );
        assert_eq!(
            departure.poll_timeout(drain_status(Availability::Active, 0)),
            None
        );
    }

    #[test]
    fn only_the_changes_of_a_node_to_its_own_record_are_undone() {
        for before in [
            r#"{"Role":"worker","Availability":"active","Labels":{"zone":"a"}}"#,
            r#"{"Role":"manager","Availability":"pause","Labels":{}}"#,
        ] {
            let drained = updated_spec(DrainRequest::Drain, before, 7, 8).unwrap();
            let spec: NodeSpec = serde_json::from_str(&drained).unwrap();
            assert_eq!(spec.availability, Availability::Drain);
            assert!(spec.labels[LABEL].ends_with("@8"), "{drained}");
            assert_eq!(updated_spec(DrainRequest::Drain, &drained, 8, 9), None);
            let resumed: Value =
                serde_json::from_str(&updated_spec(DrainRequest::Resume, &drained, 8, 9).unwrap())
                    .unwrap();
            assert_eq!(resumed, serde_json::from_str::<Value>(before).unwrap());
        }
        let unlabelled = r#"{"Role":"worker","Labels":null}"#;
        let drained = updated_spec(DrainRequest::Drain, unlabelled, 1, 2).unwrap();
        assert!(
            updated_spec(DrainRequest::Resume, &drained, 2, 3)
                .unwrap()
                .contains(r#""Availability":"active""#)
        );
    }

    #[test]
    fn availability_set_by_an_operator_is_kept() {
        let by_operator = r#"{"Role":"worker","Availability":"drain","Labels":{}}"#;
        assert_eq!(
            updated_spec(DrainRequest::Drain, by_operator, 3, 4),
            None,
            "it is not marked as the node's own"
        );
        assert_eq!(updated_spec(DrainRequest::Resume, by_operator, 3, 4), None);
        // The node drained itself with index 8, and then an operator drained it as well.
        let drained = updated_spec(
            DrainRequest::Drain,
            r#"{"Role":"worker","Availability":"active","Labels":{}}"#,
            7,
            8,
        )
        .unwrap();
        let resumed: NodeSpec =
            serde_json::from_str(&updated_spec(DrainRequest::Resume, &drained, 9, 10).unwrap())
                .unwrap();
        assert_eq!(
            (resumed.availability, resumed.labels.len()),
            (Availability::Drain, 0)
        );
        // Here the operator has already made the node active again.
        let active = drained.replace(r#""drain""#, r#""active""#);
        let resumed: NodeSpec =
            serde_json::from_str(&updated_spec(DrainRequest::Resume, &active, 9, 10).unwrap())
                .unwrap();
        assert_eq!(
            (resumed.availability, resumed.labels.len()),
            (Availability::Active, 0)
        );
        assert_eq!(updated_spec(DrainRequest::Drain, "no JSON", 1, 2), None);
    }
}

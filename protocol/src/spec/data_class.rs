//! Classifies a task by where it keeps data, and says what each event does to a task of each class.
//!
//! This is the one definition of "stateful" for clients, managers and nodes. [`DataClass::on`] has the defaults; the
//! labels of a service override them. A test compares it with the matrix in docs/services.md.

use super::ContainerSpec;
use super::data::Sharing;

/// Where a task keeps data that outlives it. Of several classes that apply, the last one counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DataClass {
    /// Nowhere.
    #[default]
    Stateless,
    /// It has writable storage, but a successor on another node would neither miss data nor be an unwanted second
    /// writer: nothing has been written yet, or its replicas share storage that all nodes reach.
    Portable,
    /// It is the only writer of storage that is not known to be on its node's disks, such as NFS.
    Shared,
    /// It has data in a volume or a directory on its node's disks.
    Local,
}

/// What a node has reported about the storage of a task. The default suits a task that has not run yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Observed {
    /// See [`crate::value::TaskReport::keeps_data`].
    pub keeps_data: bool,
    /// True if the node keeps a volume for the task's image.
    pub has_image_volumes: bool,
    /// True if such a volume holds a file.
    pub has_image_data: bool,
    /// True if all writable storage in the task's spec is volumes that hold nothing but the files that were sent.
    pub has_only_sent_files: bool,
    /// True if the task is known not to run.
    pub is_stopped: bool,
}

/// Something that may take a task off its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The node is declared down.
    NodeLoss,
    /// The lost node returns with the task while its replacement is starting.
    FalseAlarm,
    /// The node is lost, and the quorum with it.
    QuorumLoss,
    /// The node is unfit, or its machine shuts down.
    Unfit,
    /// The node is drained.
    Drain,
    /// The service is rebalanced.
    Rebalance,
    /// The service is updated in the order `start-first`, as with a guard.
    Update,
}

/// What an event does to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// A task on another node replaces it.
    Move,
    /// It keeps its node.
    Stay,
    /// It runs beside its successor.
    Overlap,
    /// It stops before a successor that would write to the same data starts.
    StopFirst,
}

impl DataClass {
    /// Returns the class of a task with this container, in a service that allows this `sharing`.
    pub fn of(container: &ContainerSpec, sharing: Sharing, observed: Observed) -> Self {
        if observed.has_image_data || observed.keeps_data && !observed.has_only_sent_files {
            return Self::Local;
        }

        let is_only_writer = container.mounts.iter().any(|mount| {
            let may_be_remote = mount.data().filter(|_| !mount.is_local_volume());
            may_be_remote.is_some_and(|data| !sharing.allows(data.storage.is_template()))
        });
        if is_only_writer && !observed.is_stopped {
            Self::Shared
        } else if observed.has_image_volumes || container.data_mounts().next().is_some() {
            Self::Portable
        } else {
            Self::Stateless
        }
    }

    /// Returns the class of a task as far as its container's spec shows it.
    pub fn declared(container: &ContainerSpec) -> Self {
        Self::of(container, Sharing::Nothing, Observed::default())
    }

    /// Returns what an event does to a task of this class.
    pub fn on(self, event: Event) -> Outcome {
        use Outcome::{Move, Overlap, Stay, StopFirst};

        #[rustfmt::skip]
        let row = match event {
            //                    Stateless Portable   Shared     Local
            Event::NodeLoss =>   [Move,     Move,      Stay,      Stay],
            Event::FalseAlarm => [Stay,     Stay,      Move,      Move],
            Event::QuorumLoss => [Move,     Stay,      Stay,      Stay],
            Event::Unfit =>      [Move,     Stay,      Stay,      Stay],
            Event::Drain =>      [Move,     Move,      Move,      Stay],
            Event::Rebalance =>  [Move,     Move,      Move,      Stay],
            Event::Update =>     [Overlap,  StopFirst, StopFirst, StopFirst],
        };
        row[self as usize]
    }

    /// Returns true if an event moves a task of this class.
    pub fn moves_on(self, event: Event) -> bool {
        self.on(event) == Outcome::Move
    }
}

impl super::ServiceSpec {
    /// Returns the class of the service's tasks as far as the spec shows it, which is all that a client knows.
    pub fn declared_class(&self) -> DataClass {
        DataClass::declared(&self.task_template.container_spec)
    }
}

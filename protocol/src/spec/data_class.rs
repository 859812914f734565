//! Classifies a task by where it keeps data, and says what each event does to a task of each class.
//!
//! This is the one definition of "stateful" for clients, managers and nodes. [`DataClass::on`] has the defaults; the
//! labels of a service override them. A test compares it with the matrix in docs/services.md.

use super::ContainerSpec;

/// Where a task keeps data that outlives it. Of several classes that apply, the last one counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DataClass {
    /// Nowhere.
    #[default]
    Stateless,
    /// It keeps a volume of its image, in which its node has seen no file.
    EmptyImageVolume,
    /// It mounts writable storage that is not known to be a directory on its node's disks, such as NFS.
    Shared,
    /// It keeps a volume of its image that holds files. It may be a database or a cache.
    ImageVolume,
    /// It writes to a named volume or a directory on its node's disks.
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
    /// It waits for its node for a [limited time](super::node_loss::TIMEOUT_WITH_IMAGE_DATA), and then moves.
    Wait,
    /// It keeps its node.
    Stay,
    /// It runs beside its successor.
    Overlap,
    /// It stops before a successor that would write to the same data starts.
    StopFirst,
}

impl DataClass {
    /// Returns the class of a task with this container.
    pub fn of(container: &ContainerSpec, observed: Observed) -> Self {
        if observed.keeps_data {
            Self::Local
        } else if observed.has_image_data {
            Self::ImageVolume
        } else if container.data_mounts().next().is_some() {
            Self::Shared
        } else if observed.has_image_volumes {
            Self::EmptyImageVolume
        } else {
            Self::Stateless
        }
    }

    /// Returns what an event does to a task of this class.
    pub fn on(self, event: Event) -> Outcome {
        use Outcome::{Move, Overlap, Stay, StopFirst, Wait};

        #[rustfmt::skip]
        let row = match event {
            //                    Stateless Empty      Shared     Image      Local
            Event::NodeLoss =>   [Move,     Move,      Move,      Wait,      Stay],
            Event::FalseAlarm => [Stay,     Stay,      Move,      Move,      Move],
            Event::QuorumLoss => [Move,     Stay,      Stay,      Stay,      Stay],
            Event::Unfit =>      [Move,     Stay,      Stay,      Stay,      Stay],
            Event::Drain =>      [Move,     Move,      Move,      Move,      Stay],
            Event::Rebalance =>  [Move,     Move,      Move,      Stay,      Stay],
            Event::Update =>     [Overlap,  StopFirst, StopFirst, StopFirst, StopFirst],
        };
        row[self as usize]
    }

    /// Returns true if an event moves a task of this class without a wait.
    pub fn moves_on(self, event: Event) -> bool {
        self.on(event) == Outcome::Move
    }
}

impl super::ServiceSpec {
    /// Returns the class of the service's tasks as far as the spec shows it, which is all that a client knows.
    pub fn declared_class(&self) -> DataClass {
        DataClass::of(&self.task_template.container_spec, Observed::default())
    }
}

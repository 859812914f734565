//! The programs that simulated containers run. The name of a container's image selects one.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

/// Time that [`Program::Slow`] needs to start.
pub(crate) const SLOW_START: Duration = Duration::from_secs(40);

/// Time that [`Program::Migration`] runs.
pub(crate) const MIGRATION_TIME: Duration = Duration::from_secs(20);

/// Time that [`Program::Worker`] needs to stop.
pub(crate) const SLOW_STOP: Duration = Duration::from_secs(60);

/// The behaviour of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// Starts at once, and serves.
    Good,
    /// Listens, and passes its health check, only after 40 s.
    Slow,
    /// Like [`Self::Good`], with a `VOLUME` in its image.
    WithImageVolume,
    /// Exits with 0 within three seconds.
    Job,
    /// Listens on no port, and exits with 0 after 20 s.
    Migration,
    /// Listens on no port, and needs a minute to stop.
    Worker,
    /// Should keep running, but exits with 0 after two seconds.
    Exiting,
    /// Can be created, but not started.
    Broken,
    /// Exits with 1 after two seconds.
    Crashing,
    /// Exits with 1 after 20 s.
    CrashingLate,
    NeverListening,
    /// Accepts connections, and never responds.
    Hanging,
    /// Responds to every request with status 500.
    Failing,
}

const IMAGES: [(Program, &str); 13] = [
    (Program::Good, "fake"),
    (Program::Slow, "slow"),
    (Program::WithImageVolume, "with-volume"),
    (Program::Job, "job"),
    (Program::Migration, "migration"),
    (Program::Worker, "worker"),
    (Program::Exiting, "exiting"),
    (Program::Broken, "broken"),
    (Program::Crashing, "crashing"),
    (Program::CrashingLate, "crashing-late"),
    (Program::NeverListening, "never-listening"),
    (Program::Hanging, "hanging"),
    (Program::Failing, "failing"),
];

impl Program {
    /// Returns the program of an image. One that is not listed is good.
    pub(crate) fn of_image(image: &str) -> Self {
        let found = IMAGES.iter().find(|(_, name)| *name == image);
        found.map_or(Self::Good, |(program, _)| *program)
    }

    /// Returns the name of the image that has this program.
    pub fn image(self) -> &'static str {
        let found = IMAGES.iter().find(|(program, _)| *program == self);
        found.expect("each program has an image").1
    }

    /// Returns true if a release of this program should succeed.
    pub(crate) fn works(self) -> bool {
        matches!(
            self,
            Self::Good
                | Self::Slow
                | Self::WithImageVolume
                | Self::Job
                | Self::Migration
                | Self::Worker
        )
    }

    /// Returns true if a process of this age accepts connections.
    pub(crate) fn is_listening(self, age: Duration) -> bool {
        match self {
            Self::NeverListening | Self::Migration | Self::Worker => false,
            Self::Slow => age >= SLOW_START,
            _ => true,
        }
    }

    /// Returns the time after which a process exits by itself, and its exit code; `None` if it keeps running.
    pub(crate) fn draw_exit(self, random: &mut StdRng) -> Option<(Duration, i32)> {
        match self {
            Self::Job => Some((Duration::from_millis(random.random_range(100..3_000)), 0)),
            Self::Migration => Some((MIGRATION_TIME, 0)),
            Self::Exiting => Some((Duration::from_secs(2), 0)),
            Self::Crashing => Some((Duration::from_secs(2), 1)),
            Self::CrashingLate => Some((Duration::from_secs(20), 1)),
            Self::Good
            | Self::Slow
            | Self::WithImageVolume
            | Self::Worker
            | Self::Broken
            | Self::NeverListening
            | Self::Hanging
            | Self::Failing => None,
        }
    }
}

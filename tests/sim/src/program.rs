//! The programs that simulated containers run. The name of a container's image selects one.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

/// Time that [`Program::Slow`] needs to start.
pub(crate) const SLOW_START: Duration = Duration::from_secs(40);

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

const IMAGES: [(Program, &str); 10] = [
    (Program::Good, "fake"),
    (Program::Slow, "slow"),
    (Program::WithImageVolume, "with-volume"),
    (Program::Job, "job"),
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
            Self::Good | Self::Slow | Self::WithImageVolume | Self::Job
        )
    }

    /// Returns true if a process of this age accepts connections.
    pub(crate) fn is_listening(self, age: Duration) -> bool {
        self != Self::NeverListening && (self != Self::Slow || age >= SLOW_START)
    }

    /// Returns the time after which a process exits by itself, and its exit code; `None` if it keeps running.
    pub(crate) fn draw_exit(self, random: &mut StdRng) -> Option<(Duration, i32)> {
        match self {
            Self::Job => Some((Duration::from_millis(random.random_range(100..3_000)), 0)),
            Self::Crashing => Some((Duration::from_secs(2), 1)),
            Self::CrashingLate => Some((Duration::from_secs(20), 1)),
            Self::Good
            | Self::Slow
            | Self::WithImageVolume
            | Self::Broken
            | Self::NeverListening
            | Self::Hanging
            | Self::Failing => None,
        }
    }
}

//! The warnings and notes that accompany the steps of a plan.

/// Messages for the user.
#[derive(Debug, Default)]
pub(super) struct Remarks {
    /// What the user has to act on. They are repeated with each deployment.
    pub(super) warnings: Vec<String>,
    /// How the file was interpreted. They are shown once, with the change that they explain.
    pub(super) notes: Vec<String>,
}

impl Remarks {
    pub(super) fn extend(&mut self, other: Self) {
        self.warnings.extend(other.warnings);
        self.notes.extend(other.notes);
    }
}

//! The warnings and notes that accompany the steps of a plan.

/// Messages for the user.
#[derive(Debug, Default)]
pub(crate) struct Remarks {
    /// What the user has to act on. They are repeated with each deployment.
    pub(crate) warnings: Vec<String>,
    /// How the file was interpreted. They are shown once, with the change that they explain.
    pub(crate) notes: Vec<String>,
}

impl Remarks {
    pub(crate) fn extend(&mut self, other: Self) {
        self.warnings.extend(other.warnings);
        self.notes.extend(other.notes);
    }
}

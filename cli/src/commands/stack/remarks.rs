//! What a plan says beside its steps.

/// Sentences for the user.
#[derive(Debug, Default)]
pub(super) struct Remarks {
    /// What the user has to act on. They are repeated with each deployment.
    pub(super) warnings: Vec<String>,
    /// How the file was understood. They are given once, with the change that they explain.
    pub(super) notes: Vec<String>,
}

impl Remarks {
    pub(super) fn extend(&mut self, other: Self) {
        self.warnings.extend(other.warnings);
        self.notes.extend(other.notes);
    }
}

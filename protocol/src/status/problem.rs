//! A problem of the cluster with its consequences, and the lines in which every surface shows it.

use serde::{Deserialize, Serialize};

/// Upper bound on the further subjects that one line names.
const NAMES_MAX: usize = 8;

/// A condition that an operator has to fix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Problem {
    /// Identifies the problem for as long as it lasts, and on every node, as `kind/subject`.
    pub key: String,
    /// The cause and the remedy. It may change while the problem lasts.
    pub message: String,
    /// The name of the service, volume or route that the message is about; empty for anything else.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// The problems that follow from this one. They have no consequences of their own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub consequences: Vec<Self>,
    /// The keys of the problems that would explain this one, the likeliest first. Only the node that has found it knows them.
    #[serde(skip)]
    pub causes: Vec<String>,
}

impl Problem {
    /// Key of the problem that a majority of the voters does not respond.
    pub const QUORUM: &str = "quorum";
    /// Key prefix of the problem that a node is not ready or not reachable. The node's ID follows.
    pub const NODE: &str = "node/";
    /// Key prefix of the problem that a node cannot run tasks. The node's ID follows.
    pub const UNFIT: &str = "unfit/";
    /// Key prefix of the problems of a service. Its ID follows.
    pub const SERVICE: &str = "service/";
    /// Key prefix of the problems of a site. Its host name follows.
    pub const ROUTE: &str = "route/";

    /// Returns a problem that nothing else explains.
    pub fn new(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            message: message.into(),
            ..Self::default()
        }
    }

    /// Names the service, volume or route that the problem is about.
    #[must_use]
    pub fn about(mut self, subject: &str) -> Self {
        subject.clone_into(&mut self.subject);
        self
    }

    /// Adds the keys of problems that would explain this one.
    #[must_use]
    pub fn caused_by(mut self, keys: impl IntoIterator<Item = String>) -> Self {
        self.causes.extend(keys);
        self
    }

    /// Returns true for the problem of a service or a site, and false for one of the cluster that runs them.
    pub fn is_of_workload(&self) -> bool {
        self.key.starts_with(Self::SERVICE) || self.key.starts_with(Self::ROUTE)
    }

    /// Returns the problem and its consequences.
    pub fn with_consequences(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.consequences)
    }

    /// Returns a line for each consequence. Those that differ only in their subject and their numbers share one.
    pub fn consequence_lines(&self) -> Vec<String> {
        let mut groups: Vec<(String, &Self, Vec<&str>)> = Vec::new();
        for consequence in &self.consequences {
            let pattern = consequence.pattern();
            match groups.iter_mut().find(|(known, ..)| *known == pattern) {
                Some((_, _, others)) => others.push(&consequence.subject),
                None => groups.push((pattern, consequence, Vec::new())),
            }
        }

        let lines = groups.iter().map(|(_, first, others)| match others.len() {
            0 => first.message.clone(),
            1..=NAMES_MAX => format!("{} (likewise {})", first.message, others.join(", ")),
            count => {
                let names = others[..NAMES_MAX].join(", ");
                format!(
                    "{} (likewise {names} and {} more)",
                    first.message,
                    count - NAMES_MAX
                )
            }
        });
        lines.collect()
    }

    /// Returns the message without its subject, and without the words that begin with a digit, such as ages.
    fn pattern(&self) -> String {
        if self.subject.is_empty() {
            return self.message.clone();
        }

        let words = self.message.split([' ', '\'', '.', ':', ';', ',']);
        let of_subject = Vec::from_iter(self.subject.split('.'));
        let common = words.filter(|word| {
            !of_subject.contains(word) && !word.starts_with(|first: char| first.is_ascii_digit())
        });
        Vec::from_iter(common).join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn late(volume: &str, age: &str, node: &str) -> Problem {
        let message =
            format!("the standby copy of volume {volume} is {age} old: node {node} is down");
        Problem::new(format!("standby/{volume}"), message).about(volume)
    }

    #[test]
    fn consequences_that_differ_only_in_their_subject_share_a_line() {
        let mut problem = Problem::new("quorum", "no quorum");
        problem.consequences = vec![
            Problem::new("node/2", "node n2 is down"),
            Problem::new("node/3", "node n3 is down"),
            late("a", "2m", "n2"),
            late("b", "2m", "n3"),
            late("c", "45s", "n2"),
        ];
        assert_eq!(
            problem.consequence_lines(),
            [
                "node n2 is down",
                "node n3 is down",
                "the standby copy of volume a is 2m old: node n2 is down (likewise c)",
                "the standby copy of volume b is 2m old: node n3 is down",
            ]
        );

        problem.consequences = (0..100)
            .map(|number| late(&format!("v{number}"), "2m", "n2"))
            .collect();
        let lines = problem.consequence_lines();
        assert!(
            lines.len() == 1 && lines[0].ends_with("v7, v8 and 91 more)"),
            "{lines:?}"
        );
    }
}

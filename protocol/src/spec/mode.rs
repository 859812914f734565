//! The mode of a service: replicated or global, long-running or a job. Source: Docker Engine API v1.50,
//! `ServiceSpec.Mode`.

use serde::{Deserialize, Serialize};

/// The mode of a service as its user wrote it. At most one field may be set; without any the service has one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Mode {
    /// Set for a service with a fixed number of tasks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicated: Option<Replicated>,
    /// Set for a service with one task on every eligible node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub global: Option<Global>,
    /// Set for a job with a fixed number of tasks that run to completion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicated_job: Option<ReplicatedJob>,
    /// Set for a job with one task on every eligible node that runs to completion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub global_job: Option<GlobalJob>,
}

/// A fixed number of long-running tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Replicated {
    /// Number of tasks; `None` means one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u64>,
}

/// One task on every eligible node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Global {}

/// A fixed number of tasks that run to completion.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ReplicatedJob {
    /// Upper bound on tasks that run at once; `None` means one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrent: Option<u64>,
    /// Number of tasks that have to complete; `None` means `max_concurrent`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total_completions: Option<u64>,
}

/// One task on every eligible node that runs to completion.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GlobalJob {}

/// The mode of a service with its defaults filled in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModeKind {
    /// A fixed number of long-running tasks.
    Replicated {
        /// Number of tasks.
        replicas: u64,
    },
    /// One long-running task on every eligible node.
    Global,
    /// A fixed number of tasks that run to completion.
    ReplicatedJob {
        /// Number of tasks that have to complete.
        completions: u64,
        /// Upper bound on tasks that run at once.
        concurrent: u64,
    },
    /// One task that runs to completion, on every eligible node that was a member when the job was last changed.
    GlobalJob,
}

impl ModeKind {
    /// Returns the name of the mode in flags and filters.
    pub fn name(self) -> &'static str {
        match self {
            Self::Replicated { .. } => "replicated",
            Self::Global => "global",
            Self::ReplicatedJob { .. } => "replicated-job",
            Self::GlobalJob => "global-job",
        }
    }

    /// Returns true if tasks run to completion.
    pub fn is_job(self) -> bool {
        match self {
            Self::Replicated { .. } | Self::Global => false,
            Self::ReplicatedJob { .. } | Self::GlobalJob => true,
        }
    }

    /// Returns true for a job that was scaled to 0.
    pub fn is_suspended(self) -> bool {
        matches!(self, Self::ReplicatedJob { completions: 0, .. })
    }
}

impl Mode {
    /// Returns the mode with defaults filled in as Docker Engine does.
    pub fn kind(&self) -> ModeKind {
        if self.global.is_some() {
            return ModeKind::Global;
        }
        if self.global_job.is_some() {
            return ModeKind::GlobalJob;
        }
        if let Some(job) = &self.replicated_job {
            let concurrent = job.max_concurrent.unwrap_or(1);
            return ModeKind::ReplicatedJob {
                completions: job.total_completions.unwrap_or(concurrent),
                concurrent,
            };
        }

        let replicas = self
            .replicated
            .as_ref()
            .and_then(|replicated| replicated.replicas)
            .unwrap_or(1);
        ModeKind::Replicated { replicas }
    }

    /// Returns true if tasks run to completion.
    pub fn is_job(&self) -> bool {
        self.kind().is_job()
    }

    /// Sets the number of tasks, or for a job the number of completions. Returns false if the mode has no such number.
    pub fn scale(&mut self, count: u64) -> bool {
        match self.kind() {
            ModeKind::Replicated { .. } => {
                self.replicated.get_or_insert_default().replicas = Some(count)
            }
            ModeKind::ReplicatedJob { .. } => {
                self.replicated_job
                    .get_or_insert_default()
                    .total_completions = Some(count);
            }
            ModeKind::Global | ModeKind::GlobalJob => return false,
        }
        true
    }

    /// Returns the number of modes that are set; more than one are refused.
    pub(super) fn count_set(&self) -> usize {
        let given = [
            self.replicated.is_some(),
            self.global.is_some(),
            self.replicated_job.is_some(),
            self.global_job.is_some(),
        ];
        given.into_iter().filter(|given| *given).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mode_defaults_match_docker_engine() {
        for (json, want) in [
            ("{}", ModeKind::Replicated { replicas: 1 }),
            (r#"{"Replicated":{}}"#, ModeKind::Replicated { replicas: 1 }),
            (
                r#"{"Replicated":{"Replicas":0}}"#,
                ModeKind::Replicated { replicas: 0 },
            ),
            (r#"{"Global":{}}"#, ModeKind::Global),
            (r#"{"GlobalJob":{}}"#, ModeKind::GlobalJob),
            (
                r#"{"ReplicatedJob":{}}"#,
                ModeKind::ReplicatedJob {
                    completions: 1,
                    concurrent: 1,
                },
            ),
            (
                r#"{"ReplicatedJob":{"MaxConcurrent":2}}"#,
                ModeKind::ReplicatedJob {
                    completions: 2,
                    concurrent: 2,
                },
            ),
            (
                r#"{"ReplicatedJob":{"TotalCompletions":9}}"#,
                ModeKind::ReplicatedJob {
                    completions: 9,
                    concurrent: 1,
                },
            ),
        ] {
            let mode: Mode = serde_json::from_str(json).unwrap();
            assert_eq!(mode.kind(), want, "{json}");
            assert_eq!(mode.is_job(), json.contains("Job"), "{json}");
        }
    }
}

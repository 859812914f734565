//! A service's spec as Swarm shows it: with the fields that Swarm adds when it stores a spec, and with defaults.

use super::{
    Maybe, ModeKind, NodeNetwork, RESTART_DELAY_NANOS_DEFAULT, RestartCondition,
    STOP_GRACE_NANOS_DEFAULT, ServiceSpec,
};

impl ServiceSpec {
    /// Returns the spec with its mode written out in full. Docker's clients do not wait for a service without a number
    /// of tasks, and fail on a job without one. Source: SwarmKit, as captured.
    #[must_use]
    pub fn as_shown(&self) -> Self {
        let mut spec = self.clone();
        match spec.mode.kind() {
            ModeKind::Replicated { replicas } => {
                spec.mode.replicated.get_or_insert_default().replicas = Some(replicas);
            }
            ModeKind::ReplicatedJob {
                completions,
                concurrent,
            } => {
                let job = spec.mode.replicated_job.get_or_insert_default();
                (job.max_concurrent, job.total_completions) = (Some(concurrent), Some(completions));
            }
            ModeKind::Global | ModeKind::GlobalJob => {}
        }

        spec.endpoint_spec = Maybe::from((*spec.endpoint_spec).clone());

        // Clients look up the networks of a service by identifier.
        for network in spec
            .networks
            .iter_mut()
            .chain(&mut spec.task_template.networks)
        {
            if let Some(predefined) = NodeNetwork::named(&network.target) {
                network.target = predefined.id();
            }
        }

        spec.task_template.runtime = Maybe::from(*spec.task_template.runtime);
        spec.task_template.container_spec.resolved_images.clear();
        spec
    }

    /// Returns the spec with Swarm's defaults filled in, as `?insertDefaults=true` asks for. Source: Docker Engine
    /// 20.10, as captured.
    #[must_use]
    pub fn with_defaults(&self) -> Self {
        let mut spec = self.as_shown();

        let is_job = spec.mode.is_job();
        if !is_job {
            spec.update_config = Some(spec.update_policy());
            spec.rollback_config = Some(spec.rollback_policy());
        }

        let had_policy = !spec.task_template.restart_policy.is_absent();
        let policy = &mut *spec.task_template.restart_policy;
        policy.delay.get_or_insert(RESTART_DELAY_NANOS_DEFAULT);
        if is_job && !had_policy {
            policy.condition = RestartCondition::OnFailure;
        }

        spec.task_template
            .container_spec
            .stop_grace_period
            .get_or_insert(STOP_GRACE_NANOS_DEFAULT);
        spec
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn shown(spec: Value, show: impl Fn(&ServiceSpec) -> ServiceSpec) -> Value {
        let spec = ServiceSpec::read(&spec.to_string()).unwrap();
        serde_json::from_str(&show(&spec).to_json()).unwrap()
    }

    #[test]
    fn specs_are_shown_as_swarm_shows_them() {
        let spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "x"}},
            "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8090}]}, "UpdateConfig": {"Order": "start-first"}});
        let mut want = json!({"Name": "web", "Labels": {}, "TaskTemplate": {"ContainerSpec": {"Image": "x", "Isolation": "default"},
                "ForceUpdate": 0, "Runtime": "container"}, "Mode": {"Replicated": {"Replicas": 1}},
            "EndpointSpec": {"Mode": "vip", "Ports": [{"TargetPort": 80, "PublishedPort": 8090, "Protocol": "tcp",
                "PublishMode": "ingress"}]},
            "UpdateConfig": {"Order": "start-first", "Parallelism": 0, "FailureAction": "pause", "MaxFailureRatio": 0}});
        assert_eq!(shown(spec.clone(), ServiceSpec::as_shown), want);
        want["UpdateConfig"]["Monitor"] = json!(5_000_000_000u64);
        want["RollbackConfig"] = json!({"Order": "stop-first", "Parallelism": 1, "FailureAction": "pause", "MaxFailureRatio": 0,
            "Monitor": 5_000_000_000u64});
        want["TaskTemplate"]["RestartPolicy"] =
            json!({"Condition": "any", "Delay": 5_000_000_000u64, "MaxAttempts": 0});
        want["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"] = json!(10_000_000_000u64);
        assert_eq!(shown(spec, ServiceSpec::with_defaults), want);
    }

    #[test]
    fn jobs_are_shown_with_their_numbers() {
        let job = json!({"Name": "j", "TaskTemplate": {"ContainerSpec": {"Image": "x"}}, "Mode": {"ReplicatedJob": {"MaxConcurrent": 2}}});
        let shown = shown(job, ServiceSpec::with_defaults);
        assert_eq!(
            shown["Mode"],
            json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 2}})
        );
        assert_eq!(
            shown["TaskTemplate"]["RestartPolicy"]["Condition"],
            "on-failure"
        );
        assert!(shown.get("UpdateConfig").is_none());
    }
}

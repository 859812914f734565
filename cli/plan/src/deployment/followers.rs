//! Lets the services with a site's image, such as its workers, follow that site. A version that gets no visitor then gets
//! no job either.

use std::collections::BTreeSet;

use shoal_protocol::spec::schedule::Schedule;
use shoal_protocol::spec::{RestartCondition, ServiceSpec};

use crate::deployment::guard::Sites;
use crate::draft::{Action, Draft, ServiceStep};

/// Gives each follower its sites, and moves the followers behind all steps that do not depend on them.
pub(crate) fn order(sites: &Sites, draft: &mut Draft) {
    let needed = BTreeSet::from_iter(sites.keys().chain(sites.values().flatten()));
    let (leading, mut others): (Vec<_>, Vec<_>) = std::mem::take(&mut draft.services)
        .into_iter()
        .enumerate()
        .partition(|(_, step)| needed.contains(&step.spec.name));

    // The steps are in the order of their dependencies, so one pass finds all that have to wait for a follower.
    let mut late = BTreeSet::new();
    for (_, step) in &mut others {
        if may_follow(step) {
            let leaders = leading.iter().filter(|(_, leader)| leads(leader, step));
            step.follows = leaders
                .map(|(_, leader)| leader.spec.name.clone())
                .collect();
        }
        if !step.follows.is_empty() || step.needs.iter().any(|name| late.contains(name)) {
            late.insert(step.spec.name.clone());
        }
    }

    others.extend(leading);
    others.sort_by_key(|(position, step)| (late.contains(&step.spec.name), *position));
    draft.services = others.into_iter().map(|(_, step)| step).collect();
}

/// Returns true if a step starts something that keeps taking work. What runs once may be a migration that the site needs,
/// although the file does not say so.
fn may_follow(step: &ServiceStep) -> bool {
    let spec = &step.spec;
    let restarts = spec.task_template.restart_policy.condition != RestartCondition::None;
    let keeps_running = spec.checks_readiness() && restarts && !step.is_one_shot;
    step.action != Action::Keep && (keeps_running || matches!(Schedule::of(spec), Ok(Some(_))))
}

/// Returns true if `leader` tries the image of `step` on visitors. A new site has no visitors to protect, and may need its
/// workers to get ready.
fn leads(leader: &ServiceStep, step: &ServiceStep) -> bool {
    leader.action == Action::Update
        && leader.spec.checks_readiness()
        && !leader.is_one_shot
        && image(&leader.spec) == image(&step.spec)
}

fn image(spec: &ServiceSpec) -> &str {
    &spec.task_template.container_spec.image
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::Fixture;

    fn shop(image: &str) -> String {
        format!(
            "services:
  a_worker: {{image: {image}}}
  b_report: {{image: other-{image}, depends_on: [a_worker]}}
  c_cron: {{image: {image}, deploy: {{mode: replicated-job, labels: {{shoal.schedule: '0 0 * * *'}}}}}}
  d_setup: {{image: {image}, restart: 'no'}}
  e_mailer: {{image: other-{image}}}
  f_api: {{image: {image}}}
  g_front: {{image: nginx, depends_on: [f_api], labels: {{shoal.http.80: a.test}}}}"
        )
    }

    /// Returns the services in the order of their steps, each with those that it follows.
    fn order(fixture: &mut Fixture, image: &str) -> Vec<String> {
        let steps = fixture.plan(&shop(image)).unwrap().services.into_iter();
        steps
            .map(|step| format!("{}<{}", step.spec.name, step.follows.join(",")))
            .collect()
    }

    #[test]
    fn services_with_the_image_of_a_site_follow_it() {
        let mut fixture = Fixture::new();
        assert!(
            order(&mut fixture, "a")
                .iter()
                .all(|step| step.ends_with('<'))
        );
        fixture.release(&shop("a"), "");

        let mut steps = order(&mut fixture, "b");
        steps[..4].sort();
        steps[4..].sort();
        assert_eq!(
            steps,
            [
                "s_d_setup<",
                "s_e_mailer<",
                "s_f_api<",
                "s_g_front<",
                "s_a_worker<s_f_api",
                "s_b_report<",
                "s_c_cron<s_f_api"
            ]
        );
    }
}

use std::assert_matches;

use shoal_protocol::stack::ReleaseState;
use shoal_protocol::write::stack::RecordFate;

use super::*;
use crate::report::{Conclusion, Report};

fn with_secret(mut spec: ServiceSpec, name: &str) -> ServiceSpec {
    let secret = json!({"SecretID": name, "SecretName": name, "File": {"Name": "password"}});
    spec.task_template.container_spec.secrets = vec![serde_json::from_value(secret).unwrap()];
    spec
}

fn with_variable(name: &str, image: &str, entry: &str) -> ServiceSpec {
    spec(
        name,
        image,
        &[("/TaskTemplate/ContainerSpec/Env", json!([entry]))],
    )
}

/// Returns the undo of a release in which a database gets its new spec, and the update of `web` then fails.
fn undo_of(before: [ServiceSpec; 2], [db, web]: [ServiceSpec; 2], route: CheckOutcome) -> Undo {
    let mut world = World::new(&before);
    world.service("db").has_data = true;
    world.change(db);
    world.change(web);
    world.run(3);

    world.complete("db");
    world.route = route;
    world.service("web").spec = before[1].clone();
    world.service("web").update = Some(UpdateState::RollbackCompleted);
    match world.step() {
        Action::Undo(_, undo) => *undo,
        action => panic!("{action:?}"),
    }
}

fn rotation(route: CheckOutcome) -> Undo {
    let stack = |image, secret| {
        [server("db", "1"), site("web", image)].map(|spec| with_secret(spec, secret))
    };
    undo_of(stack("1", "old"), stack("2", "new"), route)
}

#[test]
fn a_password_that_a_staying_service_has_replaced_does_not_return() {
    let undo = rotation(CheckOutcome::Failed);
    assert_eq!(undo.staying, [("db".to_owned(), Stay::HasData)]);
    assert_eq!(
        undo.returning,
        [("web".to_owned(), Some(with_secret(site("web", "1"), "new")))]
    );

    assert_eq!(undo.rebased["db"], with_secret(server("db", "1"), "new"));
    assert_eq!(undo.rebased["web"], with_secret(site("web", "1"), "new"));

    // If that does not work either, the old one returns after all.
    let fallback = &undo.plan(&Plan::default(), &[]).members[0];
    assert_eq!(
        fallback.previous,
        Some(with_secret(site("web", "1"), "old"))
    );
}

#[test]
fn a_password_that_still_works_returns() {
    let undo = rotation(CheckOutcome::Passed);
    assert_eq!(
        undo.returning,
        [("web".to_owned(), Some(with_secret(site("web", "1"), "old")))]
    );
    assert_eq!(undo.plan(&Plan::default(), &[]).members, []);
    assert!(undo.rebased.is_empty());
}

#[test]
fn every_variable_returns_and_a_mismatch_is_reported() {
    for variable in ["DB_PASSWORD", "AUTH_BYPASS", "DB_MODE"] {
        let stack = |image, value| {
            [
                with_variable("db", "1", &format!("{variable}={value}")),
                with_variable("web", image, &format!("URL=pg://old:{value}@db")),
            ]
        };
        let undo = undo_of(stack("1", "old"), stack("2", "new"), CheckOutcome::Failed);

        let want = with_variable("web", "1", "URL=pg://old:old@db");
        assert_eq!(undo.returning[0].1, Some(want));
        assert_eq!(
            undo.replaced,
            [ReplacedSecret {
                name: variable.to_owned(),
                service: "db".to_owned(),
                is_kept: false
            }]
        );
    }
}

#[test]
fn a_release_is_undone_only_if_the_site_works_and_nothing_stays() {
    let route = Cause::Route {
        name: SITE.to_owned(),
        has_worked: true,
    };
    for (undo, remaining, want, remedy) in [
        (Outcome::Succeeded, &[][..], ReleaseState::Undone, ""),
        (
            Outcome::Succeeded,
            &["db".to_owned()],
            ReleaseState::Failed,
            "of db stays; to return, run 'shoal stack rollback shop'",
        ),
        (
            Outcome::Failed(vec![route.clone()]),
            &[],
            ReleaseState::Failed,
            "fails on its previous version too",
        ),
    ] {
        let conclusion = Conclusion {
            outcome: Outcome::Failed(vec![route.clone()]),
            undo: Some(undo),
            remaining: remaining.to_vec(),
            record: RecordFate::Keep,
            routes: BTreeMap::new(),
        };
        let report = Report {
            conclusion: Some(conclusion),
            ..Report::default()
        };

        let progress = report.progress("shop", String::new());
        assert!(
            progress.state == want && progress.cause.contains(remedy),
            "{progress:?}"
        );
    }
}

#[test]
fn an_undo_keeps_the_replicas_that_a_user_has_chosen_meanwhile() {
    let mut world = World::new(&[server("app", "1")]);
    world.change(server("app", "2"));
    world.run(2);
    world.scale("app", 5);
    world.service("app").update = Some(UpdateState::Paused);

    let Action::Undo(_, undo) = world.step() else {
        panic!("nothing is undone");
    };
    let want = spec("app", "1", &[("/Mode/Replicated/Replicas", json!(5))]);
    assert_eq!(undo.returning, [("app".to_owned(), Some(want))]);
}

#[test]
fn a_release_without_a_version_that_has_served_is_not_undone() {
    let mut world = World::new(&[server("app", "1")]);
    world.change(server("app", "2"));
    world.plan.members.clear();
    world.run(2);

    world.service("app").update = Some(UpdateState::Paused);
    assert_matches!(world.step(), Action::Finish(Outcome::Failed(_)));
}

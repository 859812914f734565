//! Tests of the plans for deployments and rollbacks.

use serde_json::json;
use shoal_protocol::json::read_value;

use crate::draft::{Action, Draft};
use crate::rollback;
use crate::tests::fixture::Fixture;

pub(crate) mod fixture;

fn file(services: &str) -> String {
    format!("services: {{{services}}}\nvolumes: {{data: }}\n")
}

fn roll_back(fixture: &Fixture) -> Draft {
    rollback::draft("s", None, &fixture.cluster).unwrap()
}

#[test]
fn a_plan_names_only_what_changes_in_the_order_of_its_steps() {
    let job = "a: {image: i, deploy: {mode: global-job}}";
    let renamed = [
        "remove service s_a, whose port or data s_b takes",
        "create service s_b from i",
    ];
    for (before, after, want) in [
        ("a: {image: i}", "a: {image: i, scale: 1}", &[][..]),
        (
            "a: {image: i}, b: {image: i}",
            "a: {image: i}, b: {image: i, scale: 3}",
            &["update service s_b: deploy.replicas: 1 -> 3"],
        ),
        (
            "a: {image: i, environment: [A=old, B=1]}",
            "a: {image: i, environment: [A=new, B=1]}",
            &["update service s_a: variable A changes"],
        ),
        (
            job,
            job,
            &["update service s_a: the job runs again, as with each deployment"],
        ),
        (
            "a: {image: i}",
            "b: {image: i}",
            &["create service s_b from i", "remove service s_a"],
        ),
        (
            "a: {image: i}, b: {image: i}",
            "a: {image: i}, b: {image: i, profiles: [debug]}",
            &[],
        ),
        (
            "a: {image: i, ports: ['80:80']}",
            "b: {image: i, ports: ['80:80']}",
            &renamed,
        ),
        (
            "a: {image: i, volumes: ['data:/d']}",
            "b: {image: i, volumes: ['data:/d']}",
            &renamed,
        ),
    ] {
        let mut fixture = Fixture::new();
        fixture.deploy(&file(before));
        assert_eq!(fixture.deploy(&file(after)), want, "{after}");
    }
}

#[test]
fn a_mistake_in_the_file_is_refused_with_its_remedy() {
    let web = "web: {image: i, ports: ['80:80']}";
    for (service, rest, want) in [
        (
            "a: {image: i, deploy: {mode: global}}",
            "",
            "first run 'shoal service rm s_a'",
        ),
        (
            "a: {image: i, logging: {driver: gelf}}",
            "",
            "'gelf' needs Docker Engine",
        ),
        (
            "a: {image: i, secrets: [k]}",
            "secrets: {k: {external: true}}",
            "secret not found: k",
        ),
        (
            "a: {image: i, configs: [k]}",
            "configs: {k: {name: 'k-', content: x}}",
            "invalid name",
        ),
        (
            "a: {image: i, networks: [k]}",
            "networks: {k: {external: true}}",
            "could not be found",
        ),
        ("other: {image: i}", "", "exists outside of the stack"),
    ] {
        let mut fixture = Fixture::new();
        fixture.deploy(&file(&format!("{web}, a: {{image: i}}")));
        fixture
            .cluster
            .services
            .insert("s_other".to_owned(), Default::default());
        let error = fixture
            .plan(&(file(&format!("{web}, {service}")) + rest))
            .unwrap_err();
        assert!(error.contains(want), "{service}: {error}");
    }
}

#[test]
fn a_service_is_retried_only_if_the_cluster_has_given_up() {
    let file = file(
        "m: {image: i}, a: {image: i, depends_on: {m: {condition: service_completed_successfully}}}",
    );
    for (desired, state, update, retries) in [
        ("shutdown", "failed", "completed", 1),
        ("shutdown", "orphaned", "completed", 1),
        ("running", "running", "paused", 1),
        ("shutdown", "complete", "completed", 0),
        ("running", "running", "updating", 0),
    ] {
        let mut fixture = Fixture::new();
        fixture.deploy(&file);
        let tasks = json!([{"Slot": 1, "DesiredState": desired, "Status": {"State": state}}]);
        fixture
            .cluster
            .tasks
            .insert("s_m".to_owned(), read_value(tasks).unwrap());
        fixture
            .cluster
            .services
            .get_mut("s_m")
            .unwrap()
            .update_status = read_value(json!({"State": update})).unwrap();
        let draft = fixture.plan(&file).unwrap();
        assert_eq!(
            draft.services[0].spec.task_template.force_update, retries,
            "{state}, {update}"
        );
        assert_eq!(draft.rollback, None, "a retry is nothing to roll back");
    }
}

#[test]
fn a_value_that_is_now_read_differently_is_named_first() {
    let mut fixture = Fixture::new();
    fixture.write("env", "PASSWORD=\"hidden\"\n");
    fixture.deploy(&file(
        "a: {image: i, environment: {PASSWORD: '\"hidden\"'}}",
    ));
    let draft = fixture
        .plan(&file(
            "a: {image: i, env_file: env, scale: 2, volumes: ['data:/d']}",
        ))
        .unwrap();
    assert!(
        draft.warnings[0].contains("PASSWORD"),
        "{:?}",
        draft.warnings
    );
    assert!(!(draft.warnings.concat() + &draft.describe().concat()).contains("hidden"));
}

#[test]
fn an_edited_secret_gets_a_version_and_the_one_for_a_rollback_stays() {
    let with = |content: &str| {
        file("a: {image: i, secrets: [k]}") + &format!("secrets: {{k: {{content: {content}}}}}")
    };
    let update = "update service s_a: file /run/secrets/k changes";
    let mut fixture = Fixture::new();
    assert!(
        fixture
            .deploy(&with("one"))
            .contains(&"create secret s_k".to_owned())
    );
    for (content, want) in [
        ("one", &[][..]),
        ("two", &["create secret s_k.v2", update]),
        (
            "three",
            &["create secret s_k.v3", update, "remove secret s_k"],
        ),
        ("three", &[]),
        ("two", &[update]),
    ] {
        assert_eq!(fixture.deploy(&with(content)), want, "{content}");
    }
    let external =
        file("a: {image: i, secrets: [k]}") + "secrets: {k: {external: true, name: s_k}}";
    assert_eq!(
        fixture.deploy(&external),
        [""; 0],
        "the first name stands for the version in use"
    );
}

#[test]
fn a_rollback_undoes_the_last_deployment_and_no_earlier_one() {
    let job = |tag| format!("job: {{image: 'i:{tag}', deploy: {{mode: global-job}}}}");
    let mut fixture = Fixture::new();
    fixture.deploy(&file("db: {image: i}"));
    assert_eq!(fixture.cluster.record.rollback, []);
    fixture.deploy(&file(&format!(
        "db: {{image: j}}, web: {{image: i}}, old: {{image: i}}, {}",
        job(1)
    )));
    let last = file(&format!(
        "db: {{image: j}}, web: {{image: i, scale: 2}}, new: {{image: i}}, {}",
        job(2)
    ));
    fixture.deploy(&last);
    fixture.deploy(&last);
    let draft = roll_back(&fixture);
    let want = [
        "create service s_old from i",
        "update service s_web: deploy.replicas: 2 -> 1",
        "remove service s_new",
    ];
    assert_eq!(draft.describe(), want);
    assert_eq!(draft.services[1].action, Action::Rollback);
    assert!(draft.warnings[0].starts_with("s_job is not run again"));
}

#[test]
fn a_rollback_goes_back_beyond_all_deployments_that_failed() {
    let mut fixture = Fixture::new();
    fixture.deploy(&file("a: {image: i}"));
    for replicas in [2, 3] {
        let draft = fixture
            .plan(&file(&format!("a: {{image: i, scale: {replicas}}}")))
            .unwrap();
        fixture.apply(&draft);
    }
    let draft = roll_back(&fixture);
    assert_eq!(
        draft.describe(),
        ["update service s_a: deploy.replicas: 3 -> 1"]
    );
    assert_eq!(draft.services[0].action, Action::Update);
}

#[test]
fn a_deployment_or_a_rollback_that_ends_a_standby_says_so() {
    let with = |labels: &str| {
        file(&format!(
            "db: {{image: i, volumes: ['data:/d'], deploy: {{labels: [{labels}]}}}}"
        ))
    };
    let mut fixture = Fixture::new();
    fixture.deploy(&with(""));
    fixture.deploy(&with("shoal.standby=1m"));
    let warns = |draft: Draft| {
        draft
            .warnings
            .iter()
            .any(|line| line.starts_with("s_db loses the standby copy"))
    };
    assert!(warns(fixture.plan(&with("")).unwrap()));
    assert!(warns(roll_back(&fixture)));
    assert!(!warns(fixture.plan(&with("shoal.standby=2m")).unwrap()));
}

#[test]
fn a_label_of_shoal_works_or_the_plan_says_why_not() {
    let plan = |labels: &str| {
        Fixture::new().plan(&file(&format!(
            "a: {{image: i, volumes: ['data:/d'], labels: [{labels}]}}"
        )))
    };
    let works = plan("shoal.standby=1m").unwrap();
    assert!(works.services[0].spec.standby().is_some() && works.warnings.is_empty());
    let refusal = plan("shoal.stanby=1m").unwrap_err();
    assert!(refusal.contains("did you mean shoal.standby?"), "{refusal}");
    let refusal = plan("shoal.schedule=@daily").unwrap_err();
    assert!(
        refusal.contains("only a job can have a schedule"),
        "{refusal}"
    );
}

#[test]
fn only_another_program_or_setting_overtakes_a_deployment() {
    let spec = |keys: &str| {
        let draft = Fixture::new().plan(&file(&format!("a: {{{keys}}}")));
        draft.unwrap().services.remove(0).spec
    };
    for (keys, want) in [
        ("image: i, scale: 3, deploy: {labels: [a=b]}", true),
        ("image: other", false),
        ("image: i, command: other", false),
        ("image: i, environment: [V=2]", false),
    ] {
        let is_same = shoal_release::is_same_version(&spec("image: i"), &spec(keys));
        assert_eq!(is_same, want, "{keys}");
    }
}

#[test]
fn a_required_dependency_has_to_be_deployed() {
    let fixture = Fixture::new();
    for (depends_on, want) in [
        ("[m]", Some("m is in no active profile")),
        (
            "{m: {condition: service_completed_successfully}}",
            Some("m is in no active profile"),
        ),
        ("[typo]", Some("typo is not a service")),
        (
            "{m: {condition: service_completed_successfully, required: false}}",
            None,
        ),
    ] {
        let text = file(&format!(
            "a: {{image: i, depends_on: {depends_on}}}, m: {{image: i, profiles: [tools]}}"
        ));
        let refusal = fixture.try_load(&text).err().unwrap_or_default();
        assert!(
            refusal.contains(want.unwrap_or_default()) && refusal.is_empty() == want.is_none(),
            "{depends_on}: {refusal}"
        );
    }
}

#[test]
fn the_tutorials_file_gives_each_stack_a_database_of_its_own() {
    let text = include_str!("../../../docs/tutorial/compose.yml");
    let volume = |name| {
        let (stack, _) = shoal_compose::stack(&shoal_compose::Request {
            files: &["compose.yml".to_owned()],
            env_files: &[],
            profiles: &[],
            name: Some(name),
            project_directory: None,
            working_directory: "/app",
            environment: &[("SITE".to_owned(), format!("{name}.example.com"))].into(),
            interpolates: true,
            read_file: &|path| match path {
                "/app/compose.yml" => Ok(text.into()),
                "/app/password.txt" => Ok(b"secret".into()),
                _ => Err(std::io::ErrorKind::NotFound.into()),
            },
        })
        .unwrap();
        let specs = stack.services.iter().map(|service| &service.spec);
        let mounts = specs.flat_map(|spec| spec.common_mounts());
        Vec::from_iter(mounts.map(|mount| mount.source.clone()))
    };
    assert_eq!(volume("guestbook"), ["guestbook_db"]);
    assert_eq!(volume("staging"), ["staging_db"]);
}

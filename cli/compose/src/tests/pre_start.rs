use super::*;
use crate::Condition;

const FILE: &str = "services:
  db: {image: pg}
  web:
    build: .
    entrypoint: serve
    user: app
    environment: {A: 1, B: 2}
    ports: ['80:80']
    networks: {default: {aliases: [site]}}
    volumes: ['data:/data', /cache]
    depends_on: {db: {condition: service_healthy}}
    deploy: {replicas: 3, labels: {shoal.http.80: a.test}}
    pre_start:
      - {command: ./manage.py migrate, environment: [B=3]}
      - {image: busybox, command: [chown, app, /data]}
volumes: {data: {}}
";

#[test]
fn each_step_runs_once_after_the_one_before_it_and_gets_no_traffic() {
    let (stack, _) = Case::of(&[FILE]).stack().unwrap();
    let [db, first, second, web] = &stack.services[..] else {
        panic!("{:?}", stack.services);
    };
    assert_eq!(
        [&first.key, &second.key],
        ["web-pre-start-1", "web-pre-start-2"]
    );

    for (service, dependency, condition) in [
        (first, db, Condition::Healthy),
        (second, first, Condition::Completed),
        (web, second, Condition::Completed),
    ] {
        let mut after = service.after.iter();
        assert!(
            after
                .any(|other| other.service == dependency.spec.name && other.condition == condition),
            "{}",
            service.key
        );
    }
    for step in [first, second] {
        let spec = &step.spec;
        assert!(step.is_one_shot && spec.stays_complete() && spec.tasks_at_once() == Some(1));
        assert!(spec.endpoint_spec.ports.is_empty() && !spec.labels.contains_key("shoal.http.80"));
        assert!(!spec.networks()[0].aliases.contains(&"site".to_owned()));
    }
}

#[test]
fn a_step_has_the_image_variables_and_volumes_of_its_service_unless_it_sets_its_own() {
    let (stack, _) = Case::of(&[FILE]).stack().unwrap();
    let [first, second, web] =
        [1, 2, 3].map(|at| &stack.services[at].spec.task_template.container_spec);

    assert_eq!((&first.image, &*first.user), (&web.image, "app"));
    assert_eq!(first.args, ["./manage.py", "migrate"]);
    assert!(first.command.is_empty());
    assert_eq!(first.env, ["A=1", "B=3"]);
    assert_eq!(
        Vec::from_iter(first.mounts.iter().map(|mount| &*mount.target)),
        ["/data"]
    );
    assert_eq!((&*second.image, &*second.user), ("busybox", ""));
}

#[test]
fn a_step_that_cannot_run_once_is_refused_with_its_place() {
    for (step, want) in [
        (
            "{command: x, per_replica: true}",
            "services.web.pre_start[0].per_replica: a step runs once",
        ),
        (
            "{user: root}",
            "services.web.pre_start[0]: a step needs a command",
        ),
    ] {
        let error = Case::of(&[&web(&format!("pre_start: [{step}]"))])
            .stack()
            .unwrap_err();
        assert!(error.contains(want), "{error}");
    }
}

#[test]
fn the_short_syntax_of_depends_on_orders_the_steps_too() {
    let file = FILE.replace("{db: {condition: service_healthy}}", "[db]");
    let (stack, _) = Case::of(&[&file]).stack().unwrap();

    let keys = Vec::from_iter(stack.services.iter().map(|service| &*service.key));
    assert_eq!(keys, ["db", "web-pre-start-1", "web-pre-start-2", "web"]);
}

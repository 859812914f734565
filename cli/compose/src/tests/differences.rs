//! Tests of what is said about services that cannot run as with Compose.

use super::{Case, web};

#[test]
fn traefiks_labels_get_the_label_that_replaces_them() {
    let rule = |rule: &str, more: &str| {
        format!("labels: {{traefik.http.routers.r.rule: '{rule}', {more}}}")
    };
    let placed = |constraint: &str| {
        format!(
            "labels: [traefik.enable=true]\ndeploy: {{placement: {{constraints: [{constraint}]}}}}"
        )
    };
    let port = "traefik.http.services.s.loadbalancer.server.port: 8080";
    for (keys, want) in [
        (
            rule("Host(`a.example`) || Host(`b.example`)", port),
            "replace Traefik by the label shoal.http.8080=a.example,b.example, or",
        ),
        (
            rule("Host(`a.example`) && PathPrefix(`/api/`)", "") + "\nexpose: [81]",
            "replace Traefik by the label shoal.http.81=a.example/api, or",
        ),
        (
            rule(
                "Host(`a.example`)",
                "traefik.http.routers.r.middlewares: login",
            ),
            "The label shoal.http.PORT=a.example needs no Traefik, but has none of its middlewares",
        ),
        (
            rule("Host(`a.example`) && ClientIP(`10.0.0.0/8`)", port),
            "node.hostname==NAME. The label shoal.http.8080=a.example needs",
        ),
        (
            rule(
                "Host(`a.example`)",
                "traefik.http.routers.r.service: api@internal",
            ),
            "shoal.http.PORT=HOST",
        ),
        (
            "labels: [traefik.enable=true]".to_owned(),
            "shoal.http.PORT=HOST",
        ),
        ("labels: [traefik.enable=false]".to_owned(), ""),
        ("deploy: {labels: [traefik.enable=true]}".to_owned(), ""),
        (rule("Host(`a.example`)", "shoal.http.80: a.example"), ""),
        (placed("node.hostname == n1"), ""),
        (placed("node.hostname != n1"), "shoal.http.PORT=HOST"),
        (placed("node.role == worker"), "shoal.http.PORT=HOST"),
    ] {
        assert_refusal(&keys, want);
    }
}

/// Asserts that a service is refused with this text; for an empty text, that it is accepted without a warning.
fn assert_refusal(keys: &str, want: &str) {
    let case = Case::of(&[&web(keys)]);
    if want.is_empty() {
        return case.assert_warning("");
    }
    let refusal = case.refusal();
    assert!(refusal.contains(want), "{keys}: {refusal}");
}

#[test]
fn a_service_with_dockers_socket_has_to_say_where_it_runs() {
    let socket = "volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']";
    for (keys, want) in [
        (
            socket,
            "volumes[0]: Docker's socket shows only the containers of the task's own node",
        ),
        (&format!("{socket}\ndeploy: {{mode: global}}"), ""),
        (
            &format!("{socket}\ndeploy: {{placement: {{constraints: [node.role==manager]}}}}"),
            "",
        ),
    ] {
        assert_refusal(keys, want);
    }
}

#[test]
fn a_public_port_to_a_private_route_is_refused() {
    let route = "deploy: {labels: {shoal.http.80: a.test, shoal.http.80.allow: 192.0.2.7}}";
    for (ports, want) in [
        ("'8080:80'", "ports: route a.test is private, but anyone"),
        ("80", "ports: route a.test is private, but anyone"),
        ("'127.0.0.1:8080:80', '25:25'", ""),
    ] {
        assert_refusal(&format!("ports: [{ports}]\n{route}"), want);
    }
}

#[test]
fn no_advice_takes_a_program_out_of_its_vpn() {
    let file = web("network_mode: service:vpn") + "  vpn: {image: a}";
    let refusal = Case::of(&[&file]).refusal();
    assert!(
        refusal.contains("run both processes in one container") && !refusal.contains("remove"),
        "{refusal}"
    );
}

#[test]
fn long_names_are_shortened_and_stay_apart() {
    let long = "a".repeat(70);
    let file = format!(
        "services:
  {long}1: {{image: a, networks: [{long}], secrets: [{long}]}}
  {long}2: {{image: a, depends_on: {{{long}1: {{condition: service_healthy}}}}}}
networks: {{{long}: }}
secrets: {{{long}: {{environment: SET}}}}"
    );
    let (stack, warnings) = Case::of(&[&file]).stack().unwrap();
    let [first, second] = [0, 1].map(|index| &stack.services[index].spec);
    // A deployed service is found by this name, so it must never change.
    assert_eq!(first.name, format!("st_{}-2bdc0846", &long[..51]));
    assert_ne!(first.name, second.name);
    assert_eq!(stack.services[1].after[0].service, first.name);

    let template = &first.task_template;
    assert_eq!(template.networks[0].target, stack.networks[0].name);
    assert_eq!(
        template.container_spec.secrets[0].secret_name,
        stack.secrets[0].name
    );
    for name in [&first.name, &stack.networks[0].name, &stack.secrets[0].name] {
        assert!(
            warnings.concat().contains(&format!("it is called {name};")),
            "{warnings:?}"
        );
    }
}

#[test]
fn a_mount_knows_whether_the_file_asks_to_write() {
    for (mount, want) in [
        ("./a:/a", false),
        ("./a:/a:rw,z", true),
        ("./a:/a:rw,ro", false),
        ("{type: bind, source: ./a, target: /a}", false),
        (
            "{type: bind, source: ./a, target: /a, read_only: false}",
            true,
        ),
    ] {
        let case = Case::of(&[&web(&format!("volumes:\n- {mount}"))]);
        let (stack, _) = case.stack().unwrap();
        assert_eq!(stack.services[0].binds[0].is_read_write, want, "{mount}");
        assert!(!case.config().contains("#rw"), "{mount}");
    }
}

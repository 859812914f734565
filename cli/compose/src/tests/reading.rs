//! Files are found, interpolated and merged as by Compose. `tests/compose` compares the same with Compose itself.

use serde_json::json;

use super::{Case, web};
use crate::{Request, project_name, stack};

#[test]
fn dotenv_and_env_file_give_the_same_values() {
    for (line, want) in [
        ("P=\"two words\"", "two words"),
        ("P=pike # change it", "pike"),
        ("export\tP = pike  ", "pike"),
        ("P=x${SET}", "x1"),
        ("P='a$b #c'", "a$b #c"),
        ("P=\"a\nb\\t\\0101\"", "a\nb\tA"),
    ] {
        let case =
            Case::of(&[&web("env_file: .env\nenvironment: {Q: $P}")]).with("/srv/app/.env", line);
        assert_eq!(
            case.container()["Env"],
            json!([format!("P={want}"), format!("Q={want}")])
        );
        assert_eq!(case.warnings(), "");
    }
}

#[test]
fn env_files_are_applied_after_merging() {
    let case = Case::of(&[
        &web("env_file: one\nenvironment: [A=own, SET=]"),
        &web("env_file: [two, {path: no, required: 'false'}]"),
    ]);
    let case = case
        .with("/srv/app/one", "B=1")
        .with("/srv/app/two", "A=file\nC=$A$B");
    assert_eq!(
        case.container()["Env"],
        json!(["A=own", "B=1", "C=own1", "SET="])
    );
    assert!(
        Case::of(&[&web("env_file: missing"), &web("env_file: !reset []")])
            .stack()
            .is_ok()
    );
}

#[test]
fn an_env_file_is_raw_only_on_request() {
    let case =
        Case::of(&[&web("env_file: [{path: e, format: raw}]")]).with("/srv/app/e", "A=\"$x\" ");
    assert_eq!(case.container()["Env"], json!(["A=\"$x\" "]));
    for line in ["A=\"open", "A=x${", "a/b=1"] {
        let case = Case::of(&[&web("env_file: e")]).with("/srv/app/e", line);
        assert!(case.refusal().contains("format: raw"), "{line}");
        let case = Case::of(&[&web("env_file: [{path: e, format: raw}]")]).with("/srv/app/e", line);
        assert_eq!(case.container()["Env"], json!([line]));
    }
}

#[test]
fn a_cut_password_is_reported_without_being_printed() {
    let warnings = Case::of(&[&web("")])
        .with("/srv/app/.env", "\nP=pi$keFish")
        .warnings();
    assert!(
        warnings.contains(".env:2: the value of P loses") && !warnings.contains("keFish"),
        "{warnings}"
    );
}

#[test]
fn a_command_that_needs_a_shell_is_refused() {
    for (line, want) in [
        ("a #b c", Ok(json!(["a", "#b", "c"]))),
        ("a 'b; c'", Ok(json!(["a", "b; c"]))),
        ("a `b", Ok(json!(["a", "`b"]))),
        ("a 'b\u{a0}c'", Ok(json!(["a", "b\u{a0}c"]))),
        ("a && b", Err("has '&', but no shell runs it")),
        ("a # note\n#--off\nb", Err("has a comment")),
        ("a\u{a0}b", Err("no-break space")),
        ("a \u{a0}b", Err("no-break space")),
    ] {
        let case = Case::of(&[&web(&format!("command: {}", json!(line)))]);
        match want {
            Ok(words) => assert_eq!(case.container()["Args"], words),
            Err(reason) => assert!(case.refusal().contains(reason), "{line}"),
        }
    }
}

#[test]
fn files_documents_and_extends_merge_alike() {
    for (base, over, want) in [
        (
            "ports: ['443:443', '443:443/udp', 80, 81]",
            "",
            "ports: ['443:443', '443:443/udp', 80, 81]",
        ),
        (
            "ports: ['80:80']",
            "ports: ['127.0.0.1:80:81']",
            "ports: ['127.0.0.1:80:81']",
        ),
        (
            "read_only: true\nuser: me\nmem_limit: 1g",
            "read_only: false\nuser: ''\nmem_limit: 0",
            "",
        ),
        (
            "command: a\nentrypoint: b",
            "command:\nentrypoint: []",
            "entrypoint: ''",
        ),
        (
            "environment: {A: 1, SET: 2}",
            "environment: [A=, SET]",
            "environment: [A=, SET=1]",
        ),
        ("dns: 1.1.1.1", "dns: [1.1.1.1, '']", "dns: 1.1.1.1"),
        (
            "volumes: ['/1:/b', '/2:/a']",
            "volumes: ['/3:/b']",
            "volumes: ['/2:/a', '/3:/b']",
        ),
        (
            "networks: {default: {aliases: [a]}}",
            "networks: {default: {aliases: [b]}}",
            "networks: {default: {aliases: [a, b]}}",
        ),
        (
            "healthcheck: {test: a}",
            "healthcheck: {disable: true}",
            "healthcheck: {disable: true}",
        ),
        ("gpus: all", "x-a: &a {gpus: !reset null}\n<<: *a", ""),
    ] {
        let want = Case::of(&[&web(want)]).spec();
        let extending = web(&format!(
            "extends: {{file: base.yml, service: web}}\n{over}"
        ));
        assert_eq!(Case::of(&[&web(base), &web(over)]).spec(), want, "{base}");
        assert_eq!(
            Case::of(&[&format!("{}---\n{}---\n", web(base), web(over))]).spec(),
            want,
            "{base}"
        );
        assert_eq!(
            Case::of(&[&extending])
                .with("/srv/app/base.yml", &web(base))
                .spec(),
            want,
            "{base}"
        );
    }
}

#[test]
fn services_that_are_not_deployed_do_not_count() {
    let text = web(
        "extends: {file: lib.yml, service: plain}\ndepends_on: {off: {required: false}}",
    ) + "  off: {profiles: [dev], cpuset: a, pid: host, env_file: no, secrets: [s], networks: [n]}\nsecrets: {s: {file: no}}";
    let case = Case::of(&[&text]).with(
        "/srv/app/lib.yml",
        "services: {plain: {}, other: {cpuset: a, typo: 1}}",
    );
    let inactive = case.stack().unwrap().0.inactive;
    assert_eq!(
        json!([inactive.services, inactive.secrets, inactive.networks]),
        json!([["st_off"], ["st_s"], ["st_n"]])
    );
    case.assert_warning("");
    assert!(
        case.with("/srv/app/.env", "COMPOSE_PROFILES=x, dev")
            .refusal()
            .contains("services.off.env_file")
    );
}

#[test]
fn files_and_the_name_are_found_without_flags() {
    let found = |case: &Case| {
        let (stack, _) = case
            .load(|request| {
                crate::stack(&crate::Request {
                    name: None,
                    ..*request
                })
            })
            .unwrap();
        format!(
            "{} {} {}",
            stack.directory, stack.name, stack.services[0].spec.task_template.container_spec.user
        )
    };
    assert!(Case::of(&[]).refusal().contains("there is no compose.yaml"));
    let case = Case::of(&[])
        .with(
            "/srv/docker-compose.yml",
            &web("user: $COMPOSE_PROJECT_NAME$U"),
        )
        .with("/srv/.env", "U=1");
    assert_eq!(found(&case), "/srv srv srv1");
    let case = case.with("/srv/compose.override.yml", "name: My.Shop$U");
    assert_eq!(found(&case), "/srv myshop1 myshop11");
    let case = case.with(
        "/srv/app/.env",
        "COMPOSE_FILE=a/x.yml:y.yml\nCOMPOSE_PROJECT_NAME=own",
    );
    assert_eq!(
        found(
            &case
                .with("/srv/app/a/x.yml", &web(""))
                .with("/srv/app/y.yml", &web("user: y"))
        ),
        "/srv/app/a own y"
    );
}

#[test]
fn a_no_break_space_is_named() {
    for keys in [
        "user:\u{a0}me\ntty: true",
        "\u{a0}user: me",
        "deploy:\n  replicas:\u{a0}2",
    ] {
        let refusal = Case::of(&[&web(keys)]).refusal();
        assert!(refusal.contains("U+00A0"), "{refusal}");
    }
}

#[test]
fn shared_includes_are_loaded_once() {
    let mut case = Case::of(&["include: [0.yml]"])
        .with("/srv/app/.env", "A=1")
        .with("/srv/app/25.yml", &web(""));
    for level in 0..25 {
        case = case.with(
            &format!("/srv/app/{level}.yml"),
            &format!("include: [{0}.yml, {0}.yml, {0}.yml]", level + 1),
        );
    }
    assert_eq!(case.container()["Image"], "a");
    assert!(
        Case::of(&["include: [a.yml, a.yml]"])
            .refusal()
            .contains("check for a cycle")
    );
}

#[test]
fn one_budget_limits_all_that_multiplies() {
    let variables = format!("A={}\nB={}", "x".repeat(1000), "$A".repeat(1000));
    let many = |keys: &str| {
        (0..200)
            .map(|index| format!("  s{index}: {{{keys}}}\n"))
            .collect::<String>()
    };
    for text in [
        web("") + &many("user: $B"),
        web("") + &many("environment: [B]"),
        web("") + &many("env_file: .env"),
        web("user: $B") + &many("extends: web"),
        web("") + &many("env_file: blank"),
        web("") + &many("ports: [1-1000]"),
    ] {
        let case = Case::of(&[&text]).with("/srv/app/.env", &variables);
        let refusal = case.with("/srv/app/blank", &"\n".repeat(100_000)).refusal();
        assert!(refusal.contains("the files are larger than"), "{refusal}");
    }
}

#[test]
fn a_project_has_a_name_although_a_service_lacks_a_variable() {
    let services = "services: {web: {image: '${IMAGE:?}'}}";
    for (name, variables, want) in [
        ("", "", "app"),
        ("name: Shop", "", "shop"),
        ("name: shop-${STAGE}", "STAGE=test", "shop-test"),
        ("name: shop", "COMPOSE_PROJECT_NAME=blog", "blog"),
    ] {
        let case = Case::of(&[&format!("{name}\n{services}")]).with("/srv/app/.env", variables);

        let found = case.load(|request| {
            project_name(&Request {
                name: None,
                ..*request
            })
        });

        assert_eq!(found.as_deref(), Ok(want));
        assert!(case.load(stack).is_err());
    }
}

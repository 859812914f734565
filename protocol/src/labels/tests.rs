//! Tests of the table of labels, and of what is derived from it.

use serde_json::{Value, json};

use super::*;

fn spec(labels: Value, container_labels: Value) -> ServiceSpec {
    let container = json!({"Image": "a", "Labels": container_labels});
    let ports = json!([{"TargetPort": 80, "PublishedPort": 80}]);
    let spec = json!({"Name": "db", "Labels": labels, "TaskTemplate": {"ContainerSpec": container},
        "EndpointSpec": {"Ports": ports}});
    ServiceSpec::read(&spec.to_string()).unwrap()
}

#[test]
fn each_row_is_found_by_its_name_and_takes_its_own_bounds() {
    for label in table::ALL {
        assert_eq!(find(&label.name.replace(PORT, "80")), Some(label));
        let set = |value: &str| Labels::from([(label.name.to_owned(), value.to_owned())]);
        match label.value {
            ValueType::DurationBetween(min, max) => {
                assert!(label.duration(&set(min)).is_ok() && label.duration(&set(max)).is_ok());
                assert!(label.duration(&set("0s")).is_err(), "{}", label.name);
                assert!(label.duration(&set(&format!("{max}1ns"))).is_err());
            }
            ValueType::RateFrom(min) => {
                assert!(label.rate(&set(min)).is_ok() && label.rate(&set("1")).is_err());
            }
            ValueType::Choice(words) => {
                assert_eq!(label.choice(&set(words[0])), Ok(Some(words[0])));
                assert!(label.choice(&set("other")).is_err(), "{}", label.name);
            }
            ValueType::Duration | ValueType::Text(_) | ValueType::Internal => {}
        }
    }
}

#[test]
fn the_parsers_of_ports_and_routes_agree_with_their_rows() {
    let is_valid = |name: &str, value: &str| {
        let mut labels = json!({"shoal.http.80": "example.com"});
        labels[name.replace(PORT, "80")] = value.into();
        let spec = spec(labels, json!({}));
        crate::spec::validate(&spec).is_ok() && crate::http::labels::parse(&spec.labels).is_ok()
    };
    for label in table::ALL.iter().filter(|label| label.name.contains(PORT)) {
        assert!(!is_valid(label.name, "?"), "{}", label.name);
        if let ValueType::Choice(words) = label.value {
            assert!(words.iter().all(|word| is_valid(label.name, word)));
        }
        if label.value == ValueType::Duration {
            assert!(is_valid(label.name, "1m30s"), "{}", label.name);
        }
    }
}

#[test]
fn a_label_without_effect_is_refused_with_the_remedy() {
    for (on_service, on_container, want) in [
        ("shoal.standby", "shoal.stdin-once", ""),
        ("shoal.standby", "shoal.standby", ""),
        ("shoal.publish.53/udp", "traefik.enable", ""),
        ("shoal.stack.node", "node", ""),
        ("shop.node", "goal.update", ""),
        ("shoal_standby", "a", "did you mean shoal.standby?"),
        ("shoal.stanby", "a", "did you mean shoal.standby?"),
        ("a", "shoal.stanby", "did you mean shoal.standby?"),
        ("Shaol.standby", "a", "did you mean shoal.standby?"),
        ("shoal.standby.max_pause", "a", "shoal.standby.max-pause?"),
        ("shoal.htp.8000.tls", "a", "shoal.http.8000.tls?"),
        ("shoal.team", "a", "docs/labels.md"),
        ("a", "shoal.schedule", "set it on the service"),
        ("shoal.front-door", "a", "set it on the node"),
    ] {
        let spec = spec(json!({on_service: "1"}), json!({on_container: "1"}));
        match check_service(&spec, None) {
            Ok(()) => assert_eq!(want, "", "{on_service}, {on_container}"),
            Err(error) => assert!(
                !want.is_empty() && error.to_string().contains(want),
                "{error}"
            ),
        }
        assert_eq!(check_service(&spec, Some(&spec)), Ok(()), "it was stored");
    }
}

#[test]
fn advice_for_a_service_of_a_stack_names_the_label() {
    let advice = |labels| table::STANDBY.advice("1m", &spec(labels, json!({})));
    assert_eq!(advice(json!({})), "'shoal service update --standby 1m'");
    assert_eq!(
        advice(json!({LABEL_STACK: "shop"})),
        "the label shoal.standby=1m in the stack's file"
    );
}

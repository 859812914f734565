//! Go templates, in each dialect.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use serde_json::{Value, json};
use shoal_template::{Dialect, Template};

static DATA: LazyLock<Value> = LazyLock::new(|| {
    json!({
        "ID": "abc", "Zero": 0, "Nil": null, "Yes": true, "Text": "Hello bïg world", "Words": ["x", "y"],
        "Spec": {"Name": "web", "Labels": {"a": "1", "b.c": "2"}, "Replicas": 3},
        "Ports": [{"Target": 80}, {"Target": 443}],
    })
});

fuzz_target!(|source: &str| {
    if let Ok(template) = Template::parse(source) {
        let _ = template.execute(&DATA, &|_, _| None);
        let _ = template.execute_headings(&DATA);
    }
    for dialect in [Dialect::Spec, Dialect::Payload] {
        if let Ok(template) = Template::parse_as(dialect, source) {
            let _ = template.expand(&DATA, &|_, name| Ok(name.to_owned()));
        }
    }
});

use std::assert_matches;

use super::*;

fn read(text: &str) -> Result<Node, Fault> {
    let empty = Node {
        line: 1,
        value: Value::Null,
        role: Role::Plain,
    };
    Ok(parse(text, &Budget::default())?
        .pop()
        .map_or(empty, |document| document.root))
}

fn value(text: &str) -> Value {
    read(text)
        .unwrap_or_else(|fault| panic!("{text}: {fault:?}"))
        .value
}

fn plain(text: &str) -> serde_json::Value {
    value(text).to_json()
}

#[test]
fn scalars_have_the_types_of_dockers_client() {
    for (text, want) in [
        ("0444", Value::Integer(292)),
        ("0o17", Value::Integer(15)),
        ("-0x10", Value::Integer(-16)),
        ("1_000", Value::Integer(1000)),
        ("18446744073709551615", Value::Integer(u64::MAX.into())),
        ("08", Value::Float(8.0)),
        ("1.50", Value::Float(1.5)),
        ("True", Value::Bool(true)),
        ("~", Value::Null),
    ] {
        assert_eq!(value(text), want, "{text}");
    }
    for text in [
        "yes",
        "12:30",
        "1.2.3",
        "10m",
        "2026-01-31",
        "- x",
        "+",
        "1e",
        "inf",
        "'5'",
        "!!str 5",
    ] {
        let text = text.trim_start_matches("- ");
        assert_matches!(value(text), Value::Text(_), "{text}: {:?}", value(text));
    }
    for (number, want) in [
        (1.1, "1.1"),
        (123_456_789.0, "1.23456789e+08"),
        (1e-5, "1e-05"),
        (999_999.0, "999999"),
    ] {
        assert_eq!(go_float(number), want);
    }
}

#[test]
fn the_liberties_of_go_yaml_are_accepted() {
    for (text, want) in [
        ("[\n    'a', # it's\n  b,\n]", json!(["a", "b"])),
        ("{\n\t\"a\":[1,\n\t2]}", json!({"a": [1, 2]})),
        ("\"a\n  b\\\nc\"", json!("a bc")),
        ("'it''s\n\nb'# note", json!("it's\nb")),
        ("[a, -]", json!(["a", "-"])),
        (r#""a\'b\\'""#, json!(r"a'b\'")),
        ("\n    a:\tb", json!({"a": "b"})),
        ("{!!merge <<: {a: 1}}", json!({"a": 1})),
    ] {
        // Brackets and quotes within other scalars must stay as they are.
        let tree = plain(&format!(
            "a:\n- b: |\n    [\"x\"#\n\n   \n    '\n  c: x\n   \"y [\n  d: {text}\n"
        ));
        assert_eq!(
            tree["a"][0],
            json!({"b": "[\"x\"#\n\n\n'\n", "c": "x \"y [", "d": want}),
            "{text}"
        );
    }
}

#[test]
fn characters_that_yaml_forbids_are_refused_with_a_remedy() {
    for (text, remedy) in [
        ("a: [echo, >, file]", "put it in quotes"),
        ("a: [ls, |, wc]", "put it in quotes"),
        ("a: \"\x1b[0m\"", "remove the control character U+001B"),
        ("a: b # \u{92}", "remove the control character U+0092"),
    ] {
        let error = format!("{:?}", parse(text, &Budget::default()).unwrap_err());
        assert!(error.contains(remedy), "{text:?}: {error}");
    }
}

#[test]
fn anchors_and_merge_keys_are_resolved() {
    let text = "x-a: &a {b: 1, c: [1]}\nx-d: &d {b: 2, e: 3}\none: {<<: *a, b: 9}\ntwo:\n  <<: [*a, *d]\nthree: *a\n";
    let tree = plain(text);
    assert_eq!(tree["one"], json!({"b": 9, "c": [1]}));
    assert_eq!(tree["two"], json!({"b": 1, "c": [1], "e": 3}));
    assert_eq!(tree["three"], tree["x-a"]);
}

#[test]
fn reset_and_override_tags_are_collected() {
    let text = "a: {b: !reset null, c: !override [1, !override 2]}\nd: !reset {e: 1}\nf: !override {g: 2}\n";
    let document = parse(text, &Budget::default()).unwrap().remove(0);
    assert_eq!(
        document.resets,
        json!({"a": {"b": true, "c": true}, "d": true, "f": true})
    );
    assert_eq!(
        document.root.value.to_json(),
        json!({"a": {"c": [1, 2]}, "f": {"g": 2}})
    );
}

#[test]
fn malformed_yaml_is_refused_with_its_line() {
    let deep_by_alias = format!("a: &a {0}{1}\nb: {0}*a{1}", "[".repeat(60), "]".repeat(60));
    let deep = "[".repeat(200);
    for (text, line, want) in [
        ("a: 1\nb: [", 2, "the YAML is malformed"),
        ("a: 1\nb: 2\na: 3", 3, "the key a appears twice"),
        (
            "a: &a {}\nb:\n  <<: *a\n  <<: *a\n",
            4,
            "the key << appears twice",
        ),
        ("a:\n  <<: 5", 2, "<< expects a mapping"),
        (&deep_by_alias, 2, "more than 100 levels"),
        ("a: !vault x", 1, "the tag !vault is not supported"),
        (
            "a: &a [*a]",
            1,
            "the alias refers to a value that contains it",
        ),
        ("a: !!int x", 1, "'x' is not of the type int"),
        ("[1]: 2", 1, "a list cannot be a key"),
        (&deep, 1, "more than 100 levels"),
    ] {
        let fault = read(text).unwrap_err();
        assert!(
            fault.reason.contains(want) && fault.line == line,
            "{text}: {fault:?}"
        );
    }
}

#[test]
fn aliases_of_aliases_do_not_fill_the_memory() {
    let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..12 {
        let aliases = vec![format!("*a{}", level - 1); 9].join(", ");
        text.push_str(&format!("a{level}: &a{level} [{aliases}]\n"));
    }
    let fault = read(&text).unwrap_err();
    assert!(
        fault.reason.contains("the files are larger than"),
        "{fault:?}"
    );
}

#[test]
fn texts_are_written_as_dockers_client_writes_them() {
    for (text, want) in [
        ("a b", "a b"),
        ("", "\"\""),
        ("yes", "\"yes\""),
        ("1.5", "\"1.5\""),
        ("12:30", "\"12:30\""),
        ("a: b", "'a: b'"),
        ("it's", "it's"),
        ("*x", "'*x'"),
        ("a #b", "'a #b'"),
        ("-", "'-'"),
        ("?x", "?x"),
        ("x:", "'x:'"),
        (" x", "' x'"),
        ("tab\t", "\"tab\\t\""),
        ("a \nb", "\"a \\nb\""),
        ("a\nb", "|-\n  a\n  b"),
        ("a\n", "|\n  a"),
        ("\na", "|2-\n\n  a"),
        ("😀", "\"\\U0001F600\""),
        ("é", "é"),
        ("2026-01-31", "\"2026-01-31\""),
        ("<<", "<<"),
    ] {
        let written = write(&Ordered::Map(vec![(
            "k".to_owned(),
            Ordered::Text(text.to_owned()),
        )]));
        assert_eq!(written, format!("k: {want}\n"));
        assert_eq!(value(&written), value(&format!("k: {want}\n")));
    }
}

#[test]
fn keys_are_sorted_as_go_yaml_does() {
    let mut keys = [
        "ab", "a10", "a9", "a01", "a1b", "a_b", "a/b", "a.b", "a-b", "a", "A", "10", "9",
    ];
    keys.sort_by(|one, other| compare_keys(one, other));
    assert_eq!(
        keys,
        [
            "9", "10", "A", "a", "a-b", "a.b", "a/b", "a_b", "a1b", "a01", "a9", "a10", "ab"
        ]
    );
}

mod generated {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "[a-c0é#\t\\\\&*:<\\[\\]{}, \n!'\"|>~-]{0,40}") {
            let _ = read(&text);
        }

        #[test]
        fn written_yaml_is_read_back(text in "[ -~\n\té😀]{0,12}", key in "[a-z0-9. :#-]{1,8}") {
            let written = write(&Ordered::Map(vec![(key.clone(), Ordered::Text(text.clone()))]));
            let read = read(&written).map(|node| node.value.to_json());
            prop_assert_eq!(read.unwrap(), json!({key: text}), "{}", written);
        }
    }
}

use super::*;

fn read(text: &str) -> Result<Node, Fault> {
    super::read(text).map(|document| document.root)
}

fn value(text: &str) -> Value {
    read(text).unwrap_or_else(|fault| panic!("{text}: {fault:?}")).value
}

fn plain(text: &str) -> serde_json::Value {
    crate::normalize::plain(&value(text))
}

#[test]
fn words_mean_what_they_mean_to_dockers_client() {
    for (text, want) in [
        ("0444", Value::Whole(292)),
        ("0o17", Value::Whole(15)),
        ("-0x10", Value::Whole(-16)),
        ("1_000", Value::Whole(1000)),
        ("18446744073709551615", Value::Whole(u64::MAX.into())),
        ("08", Value::Number(8.0)),
        ("1.50", Value::Number(1.5)),
        ("True", Value::Bool(true)),
        ("~", Value::Null),
    ] {
        assert_eq!(value(text), want, "{text}");
    }
    for text in ["yes", "12:30", "1.2.3", "10m", "2026-01-31", "- x", "+", "1e", "inf", "'5'", "!!str 5"] {
        let text = text.trim_start_matches("- ");
        assert!(matches!(value(text), Value::Text(_)), "{text}: {:?}", value(text));
    }
    for (number, want) in [(1.1, "1.1"), (123_456_789.0, "1.23456789e+08"), (1e-5, "1e-05"), (999_999.0, "999999")] {
        assert_eq!(go_float(number), want);
    }
}

#[test]
fn anchors_and_merge_keys_are_resolved() {
    let text = "x-a: &a {b: 1, c: [1]}\nx-d: &d {b: 2, e: 3}\none: {<<: *a, b: 9}\ntwo:\n  <<: [*a, *d]\nthree: *a\n";
    let tree = plain(text);
    assert_eq!(tree["one"], serde_json::json!({"b": 9, "c": [1]}));
    assert_eq!(tree["two"], serde_json::json!({"b": 1, "c": [1], "e": 3}));
    assert_eq!(tree["three"], tree["x-a"]);
}

#[test]
fn tags_say_what_earlier_files_no_longer_say() {
    let text = "a: {b: !reset null, c: !override [1, !override 2]}\nd: !reset {e: 1}\nf: !override {g: 2}\n";
    let document = super::read(text).unwrap();
    assert_eq!(document.cleared, [vec!["a", "b"], vec!["a", "c"], vec!["d"], vec!["f"]]);
    assert_eq!(crate::normalize::plain(&document.root.value), serde_json::json!({"a": {"c": [1, 2]}, "f": {"g": 2}}));
}

#[test]
fn malformed_yaml_is_refused_with_its_line() {
    let deep = "[".repeat(200);
    for (text, line, want) in [
        ("a: 1\nb: [", 2, "the YAML is malformed"),
        ("a: 1\nb: 2\na: 3", 3, "the key a is there twice"),
        ("a: &a {}\nb:\n  <<: *a\n  <<: *a\n", 4, "the key << is there twice"),
        ("a:\n  <<: 5", 2, "<< expects a mapping"),
        ("a: 1\n---\nb: 2", 2, "a second document begins here"),
        ("a: !vault x", 1, "the tag !vault is not supported"),
        ("a: &a [*a]", 1, "the alias is part of what it stands for"),
        ("a: !!int x", 1, "'x' is not of the type int"),
        ("[1]: 2", 1, "a list cannot be a key"),
        (&deep, 1, "more than 100 levels"),
    ] {
        let fault = read(text).unwrap_err();
        assert!(fault.reason.contains(want) && fault.line == line, "{text}: {fault:?}");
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
    assert!(fault.reason.contains("with its aliases the file is larger than 33554432 bytes"), "{fault:?}");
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
        let written = write(&Written::Map(vec![("k".to_owned(), Written::Text(text.to_owned()))]));
        assert_eq!(written, format!("k: {want}\n"));
        assert_eq!(value(&written), value(&format!("k: {want}\n")));
    }
}

#[test]
fn keys_are_sorted_as_go_yaml_does() {
    let mut keys = ["ab", "a10", "a9", "a01", "a1b", "a_b", "a/b", "a.b", "a-b", "a", "A", "10", "9"];
    keys.sort_by(|one, other| compare_keys(one, other));
    assert_eq!(keys, ["9", "10", "A", "a", "a-b", "a.b", "a/b", "a_b", "a1b", "a01", "a9", "a10", "ab"]);
}

mod generated {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "[a-c0&*:<\\[\\]{}, \n!'\"|>~-]{0,40}") {
            let _ = read(&text);
        }

        #[test]
        fn written_yaml_is_read_back(text in "[ -~\n\té😀]{0,12}", key in "[a-z0-9. :#-]{1,8}") {
            let written = write(&Written::Map(vec![(key.clone(), Written::Text(text.clone()))]));
            let read = read(&written).map(|node| crate::normalize::plain(&node.value));
            prop_assert_eq!(read.unwrap(), serde_json::json!({key: text}), "{}", written);
        }
    }
}

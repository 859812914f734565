//! Tests of the input that a plan refuses.

use std::fs;

use super::*;
use crate::rollback;
use crate::tests::fixture::Fixture;

const PRIVATE_SITE: &str = "
services:
  web: {image: i, labels: {shoal.http.80: site.test, shoal.http.80.users: team}}
secrets: {team: {file: team}}";

#[test]
fn only_text_that_programs_would_misread_counts_as_windows_text() {
    for (name, data, want) in [
        ("a password", &b"pw\n"[..], false),
        ("CRLF", b"pw\r\n", true),
        ("CR", b"pw\r", true),
        ("an empty second line", b"pw\r\n\r\n", true),
        ("a byte order mark", b"\xef\xbb\xbfpw", true),
        ("PowerShell", &utf16("pä\r\n"), true),
        ("UTF-16 with several lines", &utf16("a\r\nb"), true),
        ("PEM", b"-----BEGIN\r\nAA\r\n-----END\r\n", false),
        ("a key that ends like a line", b"\x9c\xf1\r\n", false),
        ("a key that begins like UTF-16", b"\xff\xfe\x41\x9c", false),
    ] {
        assert_eq!(is_windows_text(data), want, "{name}");
    }
}

#[test]
fn a_password_with_crlf_is_refused_unless_it_is_deployed() {
    let file = "services: {a: {image: i, secrets: [pw]}}\nsecrets: {pw: {file: pw}}";
    let mut fixture = Fixture::new();
    fixture.write("pw", "a");
    fixture.deploy(file);

    fixture.write("pw", "a\r\n");
    let refusal = fixture.plan(file).unwrap_err();
    assert!(refusal.starts_with("secret s_pw has a byte"), "{refusal}");

    let key = (Kind::Secret, "s_pw".to_owned());
    fixture.cluster.files.get_mut(&key).unwrap().spec.data = Some(STANDARD.encode("a\r\n"));
    assert_eq!(fixture.plan(file).unwrap().services[0].action, Action::Keep);
}

#[test]
fn the_users_of_a_route_are_stored_as_nodes_read_them() {
    let (ada, bob) = (user("ada"), user("bob"));
    for content in [
        utf16(&format!("{ada}\r\n{bob}\r\n")),
        format!("{ada}\r{bob}\r").into_bytes(),
    ] {
        let mut fixture = Fixture::new();
        fs::write(fixture.path("team"), content).unwrap();

        let draft = fixture.plan(PRIVATE_SITE).unwrap();
        let want = STANDARD.encode(format!("{ada}\n{bob}\n"));
        assert_eq!(draft.new_files[0].1.data, Some(want));
    }
}

#[test]
fn a_route_gets_the_current_version_of_external_users() {
    let mut fixture = Fixture::new();
    for name in ["bob", "ada"] {
        fixture.write("team", &user(name));
        fixture.deploy(PRIVATE_SITE);
    }

    let external = PRIVATE_SITE.replace("file: team", "external: true, name: s_team");
    let draft = fixture.plan(&external).unwrap();
    assert_eq!(
        draft.services[0].spec.labels["shoal.http.80.users"],
        "s_team.v2"
    );
}

#[test]
fn an_unused_secret_without_its_file_is_refused_once_it_is_deployed() {
    let file = "services: {a: {image: i}}\nsecrets: {spare: {file: spare}}";
    let mut fixture = Fixture::new();
    assert!(fixture.plan(file).unwrap().new_files.is_empty());

    fixture.write("spare", "a");
    fixture.deploy(file);
    fs::remove_file(fixture.path("spare")).unwrap();

    let refusal = fixture.plan(file).unwrap_err();
    assert!(refusal.contains("keep its earlier content"), "{refusal}");
}

#[test]
fn a_stored_unknown_label_fails_a_deployment_but_not_a_rollback() {
    let file = |labels| format!("services: {{a: {{image: i, deploy: {{labels: [{labels}]}}}}}}");
    let mut fixture = Fixture::new();
    fixture.deploy(&file(""));
    let labels = &mut fixture.cluster.services.get_mut("s_a").unwrap().spec.labels;
    labels.insert("shoal.stanby".to_owned(), "1m".to_owned());

    let refusal = fixture.plan(&file("shoal.stanby=1m")).unwrap_err();
    assert!(refusal.contains("did you mean shoal.standby?"), "{refusal}");

    fixture.deploy(&file(""));
    let back = rollback::draft("s", None, &fixture.cluster).unwrap();
    assert!(back.services[0].spec.labels.contains_key("shoal.stanby"));
}

#[test]
fn an_unknown_option_of_a_network_is_refused() {
    let file =
        "services: {a: {image: i}}\nnetworks: {default: {driver_opts: {shoal.encrypton: 'off'}}}";
    let refusal = Fixture::new().plan(file).unwrap_err();
    assert!(
        refusal.contains("did you mean shoal.encryption?"),
        "{refusal}"
    );
}

fn utf16(text: &str) -> Vec<u8> {
    let units = [0xfeff].into_iter().chain(text.encode_utf16());
    units.flat_map(u16::to_le_bytes).collect()
}

fn user(name: &str) -> String {
    format!("{name}:$2y$05${}", "a".repeat(53))
}

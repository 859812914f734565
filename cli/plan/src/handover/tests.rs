//! Plans in which data pass from one service or volume to another.

use shoal_protocol::docker_api::{CopySource, DataCopy, KnownVolume, PlanReview, StorageChange};
use shoal_protocol::spec::data::REPLACES;

use crate::draft::Draft;
use crate::tests::fixture::Fixture;
use crate::{review, rollback};

fn file(services: &str) -> String {
    format!("services: {{{services}}}\nvolumes: {{data: , other: }}")
}

const DB: &str = "{image: pg, volumes: ['data:/d']}";

fn deployed(services: &str) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.deploy(&file(services));
    fixture.options.prunes = false;
    fixture
}

fn first_source(draft: &Draft, index: usize) -> &str {
    &draft.services[index]
        .spec
        .task_template
        .container_spec
        .mounts[0]
        .source
}

#[test]
fn a_renamed_service_stops_its_former_name_and_a_rollback_returns() {
    let mut fixture = deployed(&format!("db: {DB}"));
    let renamed = file(&format!("pg: {DB}"));
    let draft = fixture.plan(&renamed).unwrap();
    assert_eq!(
        draft.describe(),
        ["stop service s_db", "create service s_pg from pg"]
    );
    assert_eq!(draft.services[0].spec.labels[REPLACES], "s_db");
    let container = &draft.services[0].spec.task_template.container_spec;
    assert_eq!(container.hostname, "s-db-1");
    assert!(draft.warnings[0].starts_with("s_db has left the file and is stopped before s_pg"));

    fixture.deploy(&renamed);
    let again = fixture.plan(&renamed).unwrap();
    assert!(again.describe().is_empty(), "{:?}", again.describe());
    assert!(again.warnings[0].starts_with("s_db has left the file and is stopped;"));

    let back = rollback::draft("s", None, &fixture.cluster).unwrap();
    assert_eq!(back.services[0].handover.replaces[0].name, "s_pg");
}

#[test]
fn another_program_shares_a_volume_only_if_that_is_asked_for() {
    let backup = "backup: {image: tar, volumes: ['data:/d']}";
    let mut fixture = deployed(&format!("db: {DB}"));
    let error = fixture.plan(&file(backup)).unwrap_err();
    assert!(
        error.contains("s_db has left the file and still writes to volume s_data"),
        "{error}"
    );

    for services in [
        format!("db: {DB}, {backup}"),
        backup.replace("data:/d", "data:/d:ro"),
        backup.replace("tar,", "tar, labels: {shoal.volumes: shared},"),
    ] {
        let draft = fixture.plan(&file(&services)).unwrap();
        assert_eq!(
            draft.describe(),
            ["create service s_backup from tar"],
            "{services}"
        );
    }
}

#[test]
fn a_volume_passes_to_an_earlier_service_only_after_its_writer_has_stopped() {
    let mut fixture = deployed(&format!("a: {{image: pg}}, b: {DB}"));
    let draft = fixture
        .plan(&file(&format!("a: {DB}, b: {{image: pg}}")))
        .unwrap();
    assert_eq!(draft.services[0].handover.stops, ["s_b"]);
}

#[test]
fn an_anonymous_volume_follows_a_renaming_that_the_user_has_confirmed() {
    let service = "{image: pg, volumes: [/d]}";
    let mut fixture = deployed(&format!("db: {service}"));
    let volume =
        first_source(&fixture.plan(&file(&format!("db: {service}"))).unwrap(), 0).to_owned();
    let renamed = file(&format!("pg: {service}"));

    let draft = fixture.plan(&renamed).unwrap();
    assert!(draft.services[0].could_inherit && draft.services[0].handover.stops.is_empty());
    assert_ne!(first_source(&draft, 0), volume);

    fixture.options.prunes = true;
    let draft = fixture.plan(&renamed).unwrap();
    assert_eq!(first_source(&draft, 0), volume);
    assert_eq!(draft.services[0].handover.replaces[0].name, "s_db");

    // A new service with the old name does not become a second writer.
    fixture.deploy(&renamed);
    let draft = fixture
        .plan(&file(&format!("db: {service}, pg: {service}")))
        .unwrap();
    assert_ne!(first_source(&draft, 0), volume);
    assert_eq!(first_source(&draft, 1), volume);

    // After `stack rm`, the record of the volume still knows both names.
    fixture.cluster.services.clear();
    fixture.cluster.known_volumes = vec![KnownVolume {
        name: volume.clone(),
        services: vec!["s_db".to_owned(), "s_pg".to_owned()],
        ..KnownVolume::default()
    }];
    assert_eq!(first_source(&fixture.plan(&renamed).unwrap(), 0), volume);
}

#[test]
fn a_pruned_service_names_the_data_that_it_leaves() {
    let mut fixture = deployed(&format!("db: {DB}, web: {{image: w}}"));
    fixture.options.prunes = true;
    fixture.cluster.known_volumes = vec![KnownVolume {
        name: "s_data".to_owned(),
        hostname: "n2".to_owned(),
        mounted_by: vec!["s_db".to_owned()],
        ..KnownVolume::default()
    }];
    let draft = fixture.plan(&file("web: {image: w}")).unwrap();
    assert_eq!(
        draft.warnings,
        ["s_db is removed; its data stays in volume s_data on node n2"]
    );
}

#[test]
fn services_that_share_a_volume_all_stop_before_its_one_copy() {
    let both = file(&format!("a: {DB}, b: {DB}"));
    let change = |service: &str| StorageChange {
        service: service.to_owned(),
        message: format!("{service} changes"),
        copy: Some(DataCopy {
            source: CopySource::Volume("s_data".to_owned()),
            volume: "s_other".to_owned(),
            ..DataCopy::default()
        }),
    };
    let answer = PlanReview {
        storage_changes: vec![change("s_a"), change("s_b")],
        ..PlanReview::default()
    };
    let mut fixture = deployed(&format!("a: {DB}, b: {DB}"));
    let edited = both.replace("data:/d", "other:/d");

    let mut draft = fixture.plan(&edited).unwrap();
    review::apply(&mut draft, answer.clone(), false, &fixture.cluster).unwrap();
    assert_eq!(draft.warnings, ["s_a changes", "s_b changes"]);
    assert_eq!(draft.question.migratable.len(), 2);

    let mut draft = fixture.plan(&edited).unwrap();
    review::apply(&mut draft, answer, true, &fixture.cluster).unwrap();
    assert_eq!(draft.services[0].handover.stops, ["s_a", "s_b"]);
    assert_eq!(
        [0, 1].map(|index| draft.services[index].handover.copies.len()),
        [1, 0]
    );
    assert!(draft.warnings.is_empty());
}

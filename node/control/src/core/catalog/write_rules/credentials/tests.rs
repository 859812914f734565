use shoal_protocol::write::Write;

use super::*;
use crate::core::catalog::write_rules::tests::apply_write;

const WEB: ServiceId = ServiceId(1);

fn sealed(fill: u8, key_generation: u64) -> Option<Sealed> {
    Some(Sealed {
        key_generation,
        data: vec![fill; SEAL_BYTES + 1],
    })
}

fn spec(image: &str) -> String {
    format!(r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"{image}"}}}}}}"#)
}

fn update(version: u64, image: &str, rollback: bool, credentials: CredentialsChange) -> Write {
    Write::UpdateService {
        id: WEB,
        version,
        spec: spec(image),
        rollback,
        credentials,
    }
}

/// Returns the first byte of a service's credentials, for its current spec and for the previous one.
fn fills(store: &Store) -> (Option<u8>, Option<u8>) {
    let service = store.service(WEB).unwrap();
    let fill = |sealed: &Option<Sealed>| sealed.as_ref().map(|sealed| sealed.data[0]);
    (
        fill(&service.credentials),
        fill(&service.previous_credentials),
    )
}

fn created(credentials: Option<Sealed>) -> Store {
    let mut store = Store::new();
    apply_write(
        &mut store,
        &Write::CreateService {
            id: WEB,
            spec: spec("a"),
            credentials,
        },
    )
    .unwrap();
    store
}

#[test]
fn credentials_go_with_their_spec() {
    use CredentialsChange::{Keep, Previous, Set};
    let mut store = created(sealed(1, 1));
    let none = apply_write(&mut store, &update(1, "b", false, Previous)).unwrap_err();
    assert!(none.contains("does not have a previous spec"), "{none}");
    for (change, rollback, want) in [
        (Keep, false, (Some(1), Some(1))),
        (Set(sealed(2, 1)), false, (Some(2), Some(1))),
        (Keep, true, (Some(1), Some(2))),
        (Keep, true, (Some(2), Some(1))),
        (Previous, false, (Some(1), Some(2))),
        (Set(None), false, (None, Some(1))),
        (Keep, false, (None, None)),
    ] {
        let version = store.service(WEB).unwrap().index;
        apply_write(&mut store, &update(version, "b", rollback, change.clone())).unwrap();
        assert_eq!(fills(&store), want, "{change:?} {rollback}");
    }
    apply_write(&mut store, &Write::RemoveService { id: WEB }).unwrap();
    assert!(store.service(WEB).is_none(), "they are part of it");
}

#[test]
fn oversized_credentials_are_refused() {
    let large = Some(Sealed {
        key_generation: 1,
        data: vec![0; HEADER_CHARS_MAX + SEAL_BYTES + 1],
    });
    let create = Write::CreateService {
        id: WEB,
        spec: spec("a"),
        credentials: large.clone(),
    };
    assert!(
        apply_write(&mut Store::new(), &create)
            .unwrap_err()
            .contains("larger than the limit of 16384")
    );
    let set = update(1, "a", false, CredentialsChange::Set(large));
    assert!(
        apply_write(&mut created(None), &set)
            .unwrap_err()
            .contains("larger than the limit of 16384")
    );
}

#[test]
fn of_two_updates_from_one_version_the_second_is_refused() {
    let mut store = created(None);
    let first = update(1, "b", false, CredentialsChange::Set(sealed(2, 1)));
    assert_eq!(apply_write(&mut store, &first), Ok(2));
    assert!(
        apply_write(&mut store, &first)
            .unwrap_err()
            .contains("out of sequence"),
        "though it says the same"
    );
}

#[test]
fn a_task_gets_the_credentials_of_its_own_spec() {
    let mut store = created(sealed(1, 1));
    apply_write(
        &mut store,
        &update(1, "b", false, CredentialsChange::Set(sealed(2, 1))),
    )
    .unwrap();
    let service = store.service(WEB).unwrap();
    let at = |index| service.credentials_at(index).map(|sealed| sealed.data[0]);
    assert_eq!((at(2), at(1)), (Some(2), Some(1)));
}

#[test]
fn credentials_are_encrypted_again_without_a_change_that_users_see() {
    let mut store = created(sealed(1, 1));
    apply_write(
        &mut store,
        &update(1, "b", false, CredentialsChange::Set(sealed(2, 2))),
    )
    .unwrap();
    let before = store.service(WEB).unwrap().clone();
    assert_eq!(before.oldest_key_generation(), Some(1));
    let reseal = |version, credentials, previous| Write::ResealCredentials {
        id: WEB,
        version,
        credentials,
        previous,
    };
    for (name, write) in [
        ("read too early", reseal(1, sealed(3, 3), sealed(4, 3))),
        ("one is lost", reseal(2, sealed(3, 3), None)),
        (
            "others",
            reseal(
                2,
                sealed(3, 3),
                Some(Sealed {
                    key_generation: 3,
                    data: vec![9; 7],
                }),
            ),
        ),
    ] {
        assert!(apply_write(&mut store, &write).is_err(), "{name}");
    }
    assert_eq!(store.service(WEB), Some(&before));
    assert_eq!(
        apply_write(&mut store, &reseal(2, sealed(3, 3), sealed(4, 3))),
        Ok(2)
    );
    assert_eq!(fills(&store), (Some(3), Some(4)));
    let after = store.service(WEB).unwrap();
    assert_eq!(
        (after.index, after.updated, after.oldest_key_generation()),
        (2, before.updated, Some(3))
    );
    assert_eq!(
        apply_write(&mut store, &reseal(2, sealed(5, 3), sealed(5, 3))),
        Ok(2),
        "a second copy"
    );
    assert_eq!(fills(&store), (Some(3), Some(4)));
}

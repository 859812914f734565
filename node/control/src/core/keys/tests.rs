use std::assert_matches;

use shoal_protocol::credentials::token::RoleGrant;
use shoal_protocol::object::Sealed;
use shoal_protocol::settings::ClusterSettings;
use shoal_protocol::spec::{Availability, NodeSpec};
use shoal_protocol::value::{NodeStatus, Value};
use shoal_protocol::{Key, ObjectId, ServiceId, Stamp};

use super::*;
use crate::core::testing::{Disk, ME, at, run, run_with_actions, single_manager};
use crate::core::{Control, Event};
use crate::state::store::Store;

const OTHER: NodeId = NodeId(2);
const SECRET: ObjectId = ObjectId(5);

/// Returns a manager that holds its leases, and its disk.
fn holder() -> (Control, Disk) {
    let mut control = single_manager(NodeStatus::default());
    let mut disk = Disk::default();
    run(&mut control, &mut disk, 0, 4_000);
    (control, disk)
}

/// Executes a write at the given time. Returns all other actions of the next 100 ms.
fn write(control: &mut Control, disk: &mut Disk, write: Write, ms: u64) -> Vec<Action> {
    control.handle_event(Event::Request { request: ms, write }, at(ms));
    let (answers, actions) = run_with_actions(control, disk, ms, 100);
    assert_matches!(answers[..], [(_, Ok(_))], "{answers:?}");
    actions
}

fn role_write(control: &Control, node: NodeId, role: Role) -> Write {
    let version = control.store().node(node).unwrap().index;
    let spec = serde_json::to_string(&NodeSpec {
        role,
        ..NodeSpec::default()
    })
    .unwrap();
    Write::UpdateNode {
        id: node,
        version,
        spec,
    }
}

fn admit(role: Role) -> Write {
    Write::AdmitNode {
        id: OTHER,
        role,
        availability: Availability::Active,
    }
}

fn next_edition(control: &Control) -> Write {
    let mut cluster = control.store().cluster().unwrap().next_key_generation();
    cluster.root_pem = format!("root {}", cluster.key_generation);
    cluster.keys = [(ME, vec![1])].into();
    Write::UpdateCluster {
        cluster: Box::new(cluster),
    }
}

#[test]
fn demoting_a_manager_rotates_the_keys() {
    let (mut control, mut disk) = holder();
    let quiet = |actions: &[Action]| {
        !actions
            .iter()
            .any(|action| matches!(action, Action::RotateKeys))
    };
    let admitted = write(&mut control, &mut disk, admit(Role::Worker), 4_000);
    assert!(quiet(&admitted) && !is_rotation_due(control.store()));
    assert!(!may_have_key(control.store(), OTHER), "it is a worker");

    let promotion = role_write(&control, OTHER, Role::Manager);
    assert!(quiet(&write(&mut control, &mut disk, promotion, 4_200)));
    assert!(
        control.store().cluster().unwrap().keys.contains_key(&OTHER),
        "it is noted before it has the key"
    );
    assert!(may_have_key(control.store(), OTHER));

    let demotion = role_write(&control, OTHER, Role::Worker);
    let actions = write(&mut control, &mut disk, demotion, 4_400);
    assert!(!quiet(&actions) && is_rotation_due(control.store()));
    assert!(!may_have_key(control.store(), OTHER));
    let (_, again) = run_with_actions(&mut control, &mut disk, 4_600, 1_200);
    assert!(!quiet(&again), "it is asked for until it is done");

    let rotation = next_edition(&control);
    assert!(quiet(&write(&mut control, &mut disk, rotation, 6_000)));
    assert!(!is_rotation_due(control.store()) && control.roles().is_outdated());
    assert!(
        control.is_rotation_under_way(),
        "this node still has its old credential"
    );
    assert_eq!(control.store().cluster().unwrap().former_roots, [""]);
    control.handle_event(
        Event::CertificateChanged(RoleGrant {
            role: Role::Manager,
            index: 1,
            key_generation: 2,
        }),
        at(6_200),
    );
    assert!(!control.roles().is_outdated() && !control.is_rotation_under_way());
}

/// A machine that is down for good must not keep the keys of a former manager in force.
#[test]
fn a_manager_that_is_not_connected_is_listed_and_gets_the_key_later() {
    let (mut control, mut disk) = holder();
    write(&mut control, &mut disk, admit(Role::Manager), 4_000);
    let owners = next_owners(control.store(), |node| (node == ME).then_some(()));
    assert_eq!(owners, [(ME, Some(())), (OTHER, None)].into());
    let next = |keys: &[(NodeId, Vec<u8>)]| {
        let mut cluster = control.store().cluster().unwrap().next_key_generation();
        cluster.root_pem = "another root".to_owned();
        cluster.keys = keys.iter().cloned().collect();
        Write::UpdateCluster {
            cluster: Box::new(cluster),
        }
    };
    let too_few = next(&[(ME, Vec::new()), (OTHER, vec![1])]);
    let rotation = next(&[(ME, vec![1]), (OTHER, Vec::new())]);
    control.handle_event(
        Event::Request {
            request: 1,
            write: too_few,
        },
        at(4_200),
    );
    let answers = run(&mut control, &mut disk, 4_200, 50);
    let [(1, Err(refusal))] = &answers[..] else {
        panic!("{answers:?}")
    };
    assert!(
        refusal.to_string().contains("fewer than a majority"),
        "{refusal}"
    );
    write(&mut control, &mut disk, rotation, 4_400);
    assert!(!is_rotation_due(control.store()) && may_have_key(control.store(), OTHER));
}

#[test]
fn keys_that_are_not_replaced_cause_a_warning() {
    let (mut control, mut disk) = holder();
    write(&mut control, &mut disk, admit(Role::Manager), 4_000);
    write(
        &mut control,
        &mut disk,
        Write::RemoveNode {
            id: OTHER,
            force: true,
        },
        4_200,
    );
    run(&mut control, &mut disk, 4_300, 10_700);
    assert_eq!(control.overdue_rotation(at(14_000).time), None);
    let told = control.overdue_rotation(at(15_000).time).unwrap();
    assert!(told.contains("earlier join tokens work"), "{told}");
    let rotation = next_edition(&control);
    write(&mut control, &mut disk, rotation, 15_000);
    assert_eq!(control.overdue_rotation(at(99_000).time), None);
}

#[test]
fn keys_rotate_on_request_and_when_a_manager_is_removed() {
    let (mut control, mut disk) = holder();
    write(&mut control, &mut disk, admit(Role::Manager), 4_000);
    assert!(!is_rotation_due(control.store()));
    write(
        &mut control,
        &mut disk,
        Write::RemoveNode {
            id: OTHER,
            force: true,
        },
        4_200,
    );
    assert!(is_rotation_due(control.store()));
    let rotation = next_edition(&control);
    write(&mut control, &mut disk, rotation, 4_400);
    assert!(!is_rotation_due(control.store()));
    let wanted = ClusterObject {
        rotate: true,
        ..control.store().cluster().unwrap().clone()
    };
    write(
        &mut control,
        &mut disk,
        Write::UpdateCluster {
            cluster: Box::new(wanted),
        },
        4_600,
    );
    assert!(is_rotation_due(control.store()));
}

#[test]
fn secrets_are_sealed_with_the_present_key_one_after_the_other() {
    let (mut control, mut disk) = holder();
    let sealed = |fill| vec![fill; shoal_protocol::object::SEAL_BYTES + 1];
    for id in [SECRET, ObjectId(6)] {
        let spec = format!(r#"{{"Name": "secret{}"}}"#, id.0);
        let create = Write::CreateObject {
            kind: Kind::Secret,
            id,
            spec,
            data: sealed(1),
            key_generation: 1,
        };
        assert_eq!(
            write(&mut control, &mut disk, create, 4_000 + id.0 as u64 * 100),
            []
        );
    }
    let version = control.store().object(Kind::Secret, SECRET).unwrap().index;
    let rotation = next_edition(&control);
    let actions = write(&mut control, &mut disk, rotation, 5_000);
    let asked = |actions: &[Action], secret| actions.contains(&Action::Reseal { secret });
    assert!(asked(&actions, SECRET) && !asked(&actions, ObjectId(6)));
    let reseal = |id| Write::ResealSecret {
        id,
        key_generation: 2,
        data: sealed(2),
    };
    assert!(asked(
        &write(&mut control, &mut disk, reseal(SECRET), 5_200),
        ObjectId(6)
    ));
    let head = control.store().object(Kind::Secret, SECRET).unwrap();
    assert_eq!(
        (head.key_generation, head.index),
        (2, version),
        "users do not see a change"
    );
    let done = write(&mut control, &mut disk, reseal(ObjectId(6)), 5_400);
    assert!(
        !done
            .iter()
            .any(|action| matches!(action, Action::Reseal { .. }))
    );
    // The same write again changes nothing. Data of another length cannot be the same secret, so it is refused.
    let again = Write::ResealSecret {
        id: SECRET,
        key_generation: 2,
        data: sealed(3),
    };
    write(&mut control, &mut disk, again, 5_600);
    assert_eq!(
        control
            .store()
            .object_with_data(Kind::Secret, SECRET)
            .unwrap()
            .data,
        sealed(2)
    );
    let other = Write::ResealSecret {
        id: SECRET,
        key_generation: 3,
        data: vec![0; 7],
    };
    control.handle_event(
        Event::Request {
            request: 9,
            write: other,
        },
        at(5_800),
    );
    assert!(run(&mut control, &mut disk, 5_800, 100)[0].1.is_err());
}

#[test]
fn credentials_are_sealed_with_the_present_key_too() {
    let (mut control, mut disk) = holder();
    let id = ServiceId(7);
    let sealed = |key_generation| {
        Some(Sealed {
            key_generation,
            data: vec![key_generation as u8; 50],
        })
    };
    let spec = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"x"}},"Mode":{"Replicated":{"Replicas":0}}}"#;
    let create = Write::CreateService {
        id,
        spec: spec.to_owned(),
        credentials: sealed(1),
    };
    let asked = |actions: &[Action]| actions.contains(&Action::ResealCredentials { service: id });
    assert!(!asked(&write(&mut control, &mut disk, create, 4_000)));
    let rotation = next_edition(&control);
    assert!(asked(&write(&mut control, &mut disk, rotation, 4_200)));
    let version = control.store().service(id).unwrap().index;
    let reseal = Write::ResealCredentials {
        id,
        version,
        credentials: sealed(2),
        previous: None,
    };
    assert!(!asked(&write(&mut control, &mut disk, reseal, 4_400)));
    assert_eq!(control.store().service(id).unwrap().credentials, sealed(2));
    // A manager whose state is out of date encrypts with the key that it knows.
    let late = ServiceId(8);
    let spec = spec.replace("web", "late");
    let create = Write::CreateService {
        id: late,
        spec,
        credentials: sealed(1),
    };
    let actions = write(&mut control, &mut disk, create, 4_600);
    assert!(actions.contains(&Action::ResealCredentials { service: late }));
}

#[test]
fn a_secret_that_cannot_be_opened_holds_up_no_other() {
    let (mut control, mut disk) = holder();
    let spec = |name: &str| {
        format!(
            r#"{{"Name":"{name}","TaskTemplate":{{"ContainerSpec":{{"Image":"x"}}}},"Mode":{{"Replicated":{{"Replicas":0}}}}}}"#
        )
    };
    for (id, name) in [(1, "a"), (2, "b"), (3, "c")] {
        let credentials = Some(Sealed {
            key_generation: 1,
            data: vec![1; 50],
        });
        let create = Write::CreateService {
            id: ServiceId(id),
            spec: spec(name),
            credentials,
        };
        write(&mut control, &mut disk, create, 4_000 + id as u64 * 100);
    }
    let rotation = next_edition(&control);
    let mut actions = write(&mut control, &mut disk, rotation, 4_500);
    // No write answers the requests to encrypt the credentials again.
    actions.extend(run_with_actions(&mut control, &mut disk, 4_600, 3_400).1);
    let asked = actions.iter().filter_map(|action| match action {
        Action::ResealCredentials { service } => Some(service.0),
        _ => None,
    });
    assert_eq!(asked.collect::<Vec<_>>(), [1, 2, 3, 1]);
}

#[test]
fn an_unlisted_manager_is_added_to_the_key_owners() {
    let (mut control, mut disk) = holder();
    write(&mut control, &mut disk, admit(Role::Manager), 4_000);
    let mut cluster = control.store().cluster().unwrap().clone();
    cluster.keys.remove(&OTHER);
    write(
        &mut control,
        &mut disk,
        Write::UpdateCluster {
            cluster: Box::new(cluster),
        },
        4_200,
    );
    assert!(control.store().cluster().unwrap().keys.contains_key(&OTHER));
}

#[test]
fn a_grant_of_a_former_root_counts_no_more_than_the_record() {
    let (mut control, mut disk) = holder();
    write(&mut control, &mut disk, admit(Role::Worker), 4_000);
    let forged = RoleGrant {
        role: Role::Manager,
        index: u64::MAX,
        key_generation: 1,
    };
    let listed = OTHER;
    let stranger = NodeId(9);
    assert!(
        control.roles().is_manager_by(listed, forged)
            && control.roles().is_manager_by(stranger, forged),
        "the root can say so"
    );
    let rotation = next_edition(&control);
    write(&mut control, &mut disk, rotation, 4_200);
    assert!(
        !control.roles().is_manager_by(listed, forged)
            && !control.roles().is_manager_by(stranger, forged)
    );
    let genuine = RoleGrant {
        key_generation: 2,
        ..forged
    };
    assert!(
        control.roles().is_manager_by(listed, genuine)
            && control.roles().is_manager_by(stranger, genuine)
    );
    let old = RoleGrant {
        role: Role::Manager,
        index: 1,
        key_generation: 1,
    };
    assert!(control.roles().is_manager_by(ME, old), "its record says so");
}

#[test]
fn the_shells_learn_which_certificates_to_trust() {
    let (mut control, mut disk) = holder();
    write(&mut control, &mut disk, admit(Role::Worker), 4_000);
    let rotation = next_edition(&control);
    let actions = write(&mut control, &mut disk, rotation, 4_200);
    let trusts: Vec<_> = actions
        .into_iter()
        .filter_map(|action| {
            if let Action::Trust(trust) = action {
                Some(trust)
            } else {
                None
            }
        })
        .collect();
    let [trust] = &trusts[..] else {
        panic!("{trusts:?}")
    };
    assert_eq!(
        (
            trust.key_generation,
            trust.root_pem.as_str(),
            &trust.former_roots[..]
        ),
        (2, "root 2", &[String::new()][..])
    );
    assert_eq!(
        trust.listed,
        [(ME, Role::Manager), (OTHER, Role::Worker)].into()
    );
}

#[test]
fn a_root_and_its_key_generation_change_together() {
    let (mut control, mut disk) = holder();
    let current = control.store().cluster().unwrap().clone();
    let with = |change: &dyn Fn(&mut ClusterSettings)| {
        let mut settings = current.settings.clone();
        change(&mut settings);
        settings
    };
    for cluster in [
        ClusterObject {
            root_pem: "another".to_owned(),
            ..current.clone()
        },
        ClusterObject {
            key_generation: 2,
            ..current.clone()
        },
        ClusterObject {
            key_generation: 3,
            root_pem: "another".to_owned(),
            ..current.clone()
        },
        ClusterObject {
            id: shoal_protocol::ClusterId(9),
            ..current.clone()
        },
        ClusterObject {
            lock: 2,
            ..current.clone()
        },
        ClusterObject {
            settings: with(&|settings| settings.auto_lock = true),
            ..current.clone()
        },
        ClusterObject {
            settings: with(&|settings| settings.task_history = 21),
            ..current.clone()
        },
        ClusterObject {
            settings: with(&|settings| settings.certificate_ns = 1),
            ..current.clone()
        },
        ClusterObject {
            index: 7,
            ..current
        },
    ] {
        control.handle_event(
            Event::Request {
                request: 1,
                write: Write::UpdateCluster {
                    cluster: Box::new(cluster),
                },
            },
            at(4_000),
        );
        let answers = run(&mut control, &mut disk, 4_000, 50);
        assert_matches!(answers[..], [(1, Err(_))], "{answers:?}");
    }
}

#[test]
fn only_managers_are_locked_with_the_current_key() {
    let (mut control, mut disk) = holder();
    assert_eq!(control.roles().wanted_lock(), None);
    let mut lock = |control: &mut Control, auto_lock, lock, ms| {
        let current = control.store().cluster().unwrap().clone();
        let settings = ClusterSettings {
            auto_lock,
            ..current.settings.clone()
        };
        write(
            control,
            &mut disk,
            Write::UpdateCluster {
                cluster: Box::new(ClusterObject {
                    settings,
                    lock,
                    ..current
                }),
            },
            ms,
        );
        control.roles().wanted_lock()
    };
    assert_eq!(lock(&mut control, true, 1, 4_000), Some(1));
    assert_eq!(lock(&mut control, true, 2, 4_200), Some(2), "another key");
    assert_eq!(lock(&mut control, false, 2, 4_400), None);
    assert_eq!(
        lock(&mut control, true, 3, 4_600),
        Some(3),
        "a key is not used twice"
    );
    // A worker does not encrypt its keys with the unlock key.
    write(&mut control, &mut disk, admit(Role::Worker), 4_800);
    let next = next_edition(&control);
    write(&mut control, &mut disk, next, 5_000);
    assert_eq!(
        control.roles().wanted_lock(),
        Some(3),
        "another key_generation changes nothing"
    );
    control.handle_event(
        Event::CertificateChanged(RoleGrant {
            role: Role::Worker,
            index: 9,
            key_generation: 2,
        }),
        at(5_200),
    );
    assert_eq!(control.roles().wanted_lock(), None);
}

#[test]
fn the_only_manager_with_the_keys_is_not_demoted() {
    let (mut control, mut disk) = holder();
    write(&mut control, &mut disk, admit(Role::Manager), 4_000);
    control.handle_event(
        Event::PeerUp {
            node: OTHER,
            granted: RoleGrant::first(Role::Manager),
        },
        at(4_200),
    );
    let say = |control: &mut Control, role, seq| {
        let reported = NodeStatus {
            granted: RoleGrant::first(role),
            ..NodeStatus::default()
        };
        let stamp = Stamp {
            lineage: 0,
            epoch: 1,
            seq,
        };
        let status = Store::seal(
            Key::NodeStatus(OTHER),
            stamp,
            OTHER,
            Some(&Value::NodeStatus(reported)),
        )
        .unwrap();
        control.replica.store_mut().merge(&status);
    };
    assert!(
        !control.is_key_lost(),
        "what has said nothing yet may have it"
    );
    say(&mut control, Role::Worker, 1);
    assert!(
        control.is_key_lost(),
        "it was a worker when it last said what it has"
    );
    let demotion = role_write(&control, ME, Role::Worker);
    control.handle_event(
        Event::Request {
            request: 1,
            write: demotion.clone(),
        },
        at(4_200),
    );
    let answers = run(&mut control, &mut disk, 4_200, 50);
    let [(1, Err(refusal))] = &answers[..] else {
        panic!("{answers:?}")
    };
    assert!(
        refusal
            .to_string()
            .contains("the only manager with the keys"),
        "{refusal}"
    );

    say(&mut control, Role::Manager, 2);
    assert!(!control.is_key_lost());
    control.handle_event(
        Event::Request {
            request: 2,
            write: demotion,
        },
        at(4_300),
    );
    let answers = run(&mut control, &mut disk, 4_300, 50);
    assert_matches!(answers[..], [(2, Ok(_))], "{answers:?}");
}

#[test]
fn the_unlock_key_is_replaced_when_it_is_wanted() {
    use UnlockKeyChange::{Drop, Keep, Replace};
    for (was, is, rotates, want) in [
        (false, false, false, Some(Keep)),
        (false, true, false, Some(Replace)),
        (false, true, true, Some(Replace)),
        (true, true, false, Some(Keep)),
        (true, true, true, Some(Replace)),
        (true, false, false, Some(Drop)),
        (true, false, true, None),
        (false, false, true, None),
    ] {
        assert_eq!(
            UnlockKeyChange::decide(was, is, rotates).ok(),
            want,
            "{was} {is} {rotates}"
        );
    }
}

mod clock_skew;

use std::assert_matches;

use shoal_protocol::WallTime;
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::settings::{CERTIFICATE_DEFAULT, ClusterSettings};
use std::time::Duration;

use super::*;

const NOW: WallTime = WallTime(1_795_398_702_000_000_000);

/// Default lifetime of a certificate in days.
const CERTIFICATE_DAYS: u64 = 90;

/// Issue time and lifetime of a certificate with the default settings.
const VALID: (WallTime, Duration) = (NOW, CERTIFICATE_DEFAULT);

fn days_later(days: u64) -> WallTime {
    WallTime(NOW.0 + days * 86_400 * 1_000_000_000)
}

#[test]
fn a_node_key_round_trips_through_bytes() {
    let key = NodeKey::generate();
    let read = NodeKey::from_bytes(&key.to_bytes()).unwrap();
    assert_eq!(read.node_id(), key.node_id());
    assert_matches!(NodeKey::from_bytes(&[1; 63]), Err(IdentityError::NotAKey));
    assert_matches!(NodeKey::from_bytes(&[1; 64]), Err(IdentityError::NotAKey));
}

#[test]
fn the_first_manager_is_a_member_of_its_cluster() {
    let key = NodeKey::generate();
    let (membership, cluster) = create_cluster(&key, &Default::default(), NOW).unwrap();
    let certificate = membership.verify(&key.public_key()).unwrap();
    assert_eq!(certificate.node, key.node_id());
    assert_eq!(certificate.granted.role, Role::Manager);
    assert_eq!(certificate.expires, days_later(CERTIFICATE_DAYS));
    assert!(
        membership
            .verify(&NodeKey::generate().public_key())
            .is_err()
    );
    assert_eq!(membership.cluster().unwrap(), cluster.id);
    assert_eq!(
        Membership::from_bytes(&membership.to_bytes().unwrap()).unwrap(),
        membership
    );
}

#[test]
fn mismatched_certificates_are_refused() {
    let key = NodeKey::generate();
    let other_key = NodeKey::generate();
    let (membership, cluster) = create_cluster(&key, &Default::default(), NOW).unwrap();
    let (other, _) = create_cluster(&key, &Default::default(), NOW).unwrap();
    let root = membership.root().unwrap();
    let secrets = ClusterSecrets::open(
        &cluster.sealed,
        membership.manager_key.as_ref().unwrap(),
        cluster.id,
    )
    .unwrap();
    let worker = secrets
        .issue(
            &root,
            &other_key.public_key(),
            RoleGrant::first(Role::Worker),
            VALID,
        )
        .unwrap();
    assert_eq!(
        root.verify(&worker, &other_key.public_key())
            .unwrap()
            .granted
            .role,
        Role::Worker
    );

    let public = key.public_key();
    let verify = |certificate: &[u8]| root.verify(certificate, &public).unwrap_err();
    assert_eq!(verify(&worker), CertificateError::WrongNode);
    assert_eq!(verify(&other.certificate), CertificateError::WrongCluster);
    assert_matches!(verify(root.der()), CertificateError::Malformed(_));
    assert_matches!(verify(b""), CertificateError::Malformed(_));
    assert_matches!(verify(&[0x30; 5000]), CertificateError::Malformed(_));
    let mut trailing = membership.certificate.clone();
    trailing.push(0);
    assert_matches!(verify(&trailing), CertificateError::Malformed(_));
}

#[test]
fn no_flipped_bit_changes_what_a_certificate_says() {
    let key = NodeKey::generate();
    let (membership, _) = create_cluster(&key, &Default::default(), NOW).unwrap();
    let root = membership.root().unwrap();
    let genuine = root
        .verify(&membership.certificate, &key.public_key())
        .unwrap();
    let mut accepted = 0;
    for at in 0..membership.certificate.len() {
        let mut forged = membership.certificate.clone();
        forged[at] ^= 1;
        if let Ok(certificate) = root.verify(&forged, &key.public_key()) {
            assert_eq!(certificate, genuine, "byte {at}");
            accepted += 1;
        }
    }
    // The parser is lenient about the tag of the outer, unsigned copy of the algorithm's name.
    assert!(accepted <= 1, "{accepted} forgeries");
}

#[test]
fn a_certificate_of_a_root_with_the_same_names_is_refused() {
    let key = NodeKey::generate();
    let (membership, _) = create_cluster(&key, &Default::default(), NOW).unwrap();
    let (root, _) = Root::generate(NOW).unwrap();
    // The forger's certificate must name the right cluster to get as far as the signature check.
    let genuine = membership.root().unwrap();
    let (_, forged_key) = Root::generate(NOW).unwrap();
    let forged = genuine
        .issue(
            &forged_key,
            &key.public_key(),
            RoleGrant::first(Role::Manager),
            VALID,
        )
        .unwrap();
    assert_eq!(
        genuine.verify(&forged, &key.public_key()),
        Err(CertificateError::NotIssuedHere)
    );
    assert_ne!(root.cluster(), genuine.cluster());
}

#[test]
fn sealed_secrets_open_with_their_key_only() {
    let (membership, mut cluster) =
        create_cluster(&NodeKey::generate(), &Default::default(), NOW).unwrap();
    let key = membership.manager_key.clone().unwrap();
    let root = membership.root().unwrap();
    let mut secrets = ClusterSecrets::open(&cluster.sealed, &key, cluster.id).unwrap();
    for role in [Role::Worker, Role::Manager] {
        let token = secrets.token(&root, role);
        assert!(token.is_for_root(root.der()));
        assert_eq!(secrets.role_of(&token.secret), Some(role));
        secrets.rotate(role).unwrap();
        assert_eq!(secrets.role_of(&token.secret), None);
    }
    assert_eq!(
        ClusterSecrets::open(&secrets.seal(&key, cluster.id).unwrap(), &key, cluster.id).unwrap(),
        secrets
    );

    let refused = |sealed: &[u8], key: &ManagerKey, cluster| {
        assert_matches!(
            ClusterSecrets::open(sealed, key, cluster),
            Err(IdentityError::Sealed)
        );
    };
    refused(
        &cluster.sealed,
        &ManagerKey::generate().unwrap(),
        cluster.id,
    );
    refused(&cluster.sealed, &key, shoal_protocol::ClusterId(1));
    refused(&[], &key, cluster.id);
    cluster.sealed[30] ^= 1;
    refused(&cluster.sealed, &key, cluster.id);
    assert!(
        !format!("{membership:?} {secrets:?}").contains(&format!("{:?}", key.0)),
        "secrets are not printed"
    );
}

#[test]
fn certificates_have_the_configured_lifetime() {
    let key = NodeKey::generate();
    let settings = ClusterSettings {
        certificate_ns: 3_600_000_000_000,
        ..Default::default()
    };
    let (membership, _) = create_cluster(&key, &settings, NOW).unwrap();
    let expires = WallTime(NOW.0 + 3_600_000_000_000);
    assert_eq!(
        membership.verify(&key.public_key()).unwrap().expires,
        expires
    );
}

#[test]
fn managers_share_the_unlock_key_and_it_survives_a_key_rotation() {
    let key = NodeKey::generate();
    let (open, cluster) = create_cluster(&key, &Default::default(), NOW).unwrap();
    let opened = |cluster: &_, key: &ManagerKey| -> ClusterSecrets {
        let cluster: &shoal_protocol::value::ClusterObject = cluster;
        ClusterSecrets::open(&cluster.sealed, key, cluster.id).unwrap()
    };
    assert_eq!(
        (open.lock, cluster.lock, cluster.wanted_lock()),
        (None, 0, None)
    );
    assert_eq!(
        opened(&cluster, open.manager_key.as_ref().unwrap()).lock(&cluster),
        None
    );

    let settings = ClusterSettings {
        auto_lock: true,
        ..Default::default()
    };
    let (locked, cluster) = create_cluster(&key, &settings, NOW).unwrap();
    let manager_key = locked.manager_key.unwrap();
    let lock = locked.lock.unwrap();
    let mut secrets = opened(&cluster, &manager_key);
    assert_eq!(secrets.lock(&cluster), Some(lock.clone()));
    assert_eq!(lock.number, 1);

    // With another root and another managers' key the unlock key stays. Without the former managers' key it has to be
    // replaced.
    let managers = [(key.node_id(), Some(key.public_key()))].into();
    for (former, number) in [(Some(&manager_key), 1), (None, 2)] {
        let next = rotate_keys(&cluster, former, &managers, NOW).unwrap();
        let next_key = ManagerKey::sealed_to(&key, &next).unwrap().unwrap();
        let next_lock = opened(&next, &next_key).lock(&next).unwrap();
        assert_eq!(
            (next_lock.number, next_lock.key == lock.key),
            (number, number == 1)
        );
    }
    secrets.rotate_unlock_key().unwrap();
    assert!(secrets.lock(&cluster).unwrap().key != lock.key);
    secrets.remove_unlock_key();
    assert_eq!(secrets.lock(&cluster), None);
}

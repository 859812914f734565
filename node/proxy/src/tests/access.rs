//! Private routes and error pages.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::fixture::{Fixture, GET, NO_CONTENT, REFUSING, SHORT, route, table};
use crate::{Access, Limits, Route, Scheme, Table, Users};

const PAGE: &str = "<h1>Back soon</h1>";

fn login(credentials: &str) -> String {
    let encoded = STANDARD.encode(credentials);
    format!("GET / HTTP/1.1\nhost: a.test\nauthorization: Basic {encoded}\n\n")
}

fn users(name: &str, password: &str) -> BTreeMap<u128, Arc<Users>> {
    let hash = bcrypt::hash_with_salt(password, 4, [7; 16]).unwrap();
    let hash = hash.format_for_version(bcrypt::Version::TwoY);
    [(1, Arc::new(Users::new([(name.to_owned(), hash)].into())))].into()
}

/// Returns a table whose route admits ada, and has an error page.
fn private(tasks: &[u128]) -> Table {
    let access = Access {
        networks: None,
        needs_password: true,
        users: Some(1),
    };
    Table {
        users: users("ada", "a:b"),
        error_pages: [(2, PAGE.into())].into(),
        ..table(Route {
            access,
            error_page: Some(2),
            ..route(tasks)
        })
    }
}

fn serve(table: Table) -> Fixture {
    Fixture::with(table, Scheme::Http, Limits::default())
}

#[tokio::test]
async fn the_address_that_counts_is_that_of_the_real_client() {
    let mut table = table(route(&[]));
    table.routes[0].access.networks = Some(vec![([127, 0, 0, 2].into(), 32)]);
    table.trusted_proxies = vec![([127, 0, 0, 9].into(), 32)];
    let fixture = serve(table);

    let from = |client| format!("GET / HTTP/1.1\nhost: a.test\nx-forwarded-for: {client}\n\n");
    for (peer, request, status) in [
        (2, GET.to_owned(), 503),
        (3, GET.to_owned(), 403),
        (3, from("127.0.0.2"), 403),
        (9, from("127.0.0.2"), 503),
        (9, from("127.0.0.2, 127.0.0.3"), 403),
    ] {
        fixture
            .client_from(peer, &request)
            .await
            .expect(status)
            .await;
    }
}

#[tokio::test]
async fn only_the_right_password_reaches_the_task_and_the_task_does_not_get_it() {
    let mut fixture = serve(private(&[1]));
    let head = fixture.client(GET).await.expect(401).await;
    assert!(head.contains("www-authenticate: Basic realm="), "{head}");

    let mut client = fixture.client(&login("ada:a:b")).await;
    let (_, head, mut backend) = fixture.backend().await;
    assert!(!head.contains("authorization"), "{head}");
    backend.send(NO_CONTENT).await;
    client.expect(204).await;

    for wrong in ["ada:a", "ada:", "bob:a:b", "ada"] {
        fixture.client(&login(wrong)).await.expect(401).await;
    }

    fixture.proxy.apply(Table {
        users: users("ada", "new"),
        ..private(&[1])
    });
    client.send(&login("ada:a:b")).await;
    client.expect(401).await;
}

#[tokio::test]
async fn a_password_does_not_replace_an_allowed_address() {
    let mut table = private(&[]);
    table.routes[0].access.networks = Some(vec![([127, 0, 0, 2].into(), 32)]);
    let fixture = serve(table);

    fixture
        .client_from(3, &login("ada:a:b"))
        .await
        .expect(403)
        .await;
    fixture.client_from(2, GET).await.expect(401).await;
    fixture
        .client_from(2, &login("ada:a:b"))
        .await
        .expect(503)
        .await;
}

#[tokio::test]
async fn a_client_that_guesses_is_stopped_and_users_are_not() {
    let fixture = serve(private(&[]));
    fixture.client(&login("ada:a:b")).await.expect(503).await;

    let mut guesses = Vec::new();
    for guess in 0..60 {
        guesses.push(fixture.client(&login(&format!("ada:{guess}"))).await);
    }
    let mut refused = 0;
    for guess in &mut guesses {
        refused += usize::from(guess.head().await.starts_with("HTTP/1.1 429"));
    }

    assert!(refused > 0);
    fixture.client(&login("ada:a:b")).await.expect(503).await;
}

#[tokio::test]
async fn a_route_without_its_users_admits_nobody_but_passes_challenges() {
    let limits = Limits {
        connect_timeout: SHORT,
        ..Limits::default()
    };
    let table = Table {
        users: BTreeMap::new(),
        challenges: [("a.test".to_owned(), "thumb".to_owned())].into(),
        ..private(&[1])
    };
    let fixture = Fixture::with(table, Scheme::Http, limits);

    let head = fixture.client(&login("ada:a:b")).await.expect(503).await;
    assert!(head.contains("text/plain"), "{head}");
    assert!(fixture.accepted.is_empty());

    let challenge = "GET /.well-known/acme-challenge/token HTTP/1.1\nhost: a.test\n\n";
    fixture.client(challenge).await.expect(200).await;
}

#[tokio::test]
async fn the_error_page_replaces_only_the_proxys_own_server_errors() {
    let limits = Limits {
        connect_timeout: 4 * SHORT,
        ..Limits::default()
    };
    for (tasks, status) in [(&[][..], 503), (&[REFUSING], 502)] {
        let fixture = Fixture::with(private(tasks), Scheme::Http, limits);
        let mut client = fixture.client(&login("ada:a:b")).await;
        let head = client.expect(status).await;
        assert!(
            head.contains("text/html") && head.contains("no-store"),
            "{head}"
        );
        assert_eq!(client.until("</h1>").await, PAGE);
    }

    let mut fixture = serve(private(&[1]));
    let mut client = fixture.client(&login("ada:a:b")).await;
    let (_, _, mut backend) = fixture.backend().await;
    backend
        .send("HTTP/1.1 503 Busy\ncontent-length: 3\n\nown")
        .await;
    client.expect(503).await;
    assert_eq!(client.until("own").await, "own");
}

#[tokio::test]
async fn no_spelling_of_a_private_path_reaches_a_public_route() {
    let mut table = private(&[]);
    table.routes[0].path = "/admin".into();
    table.routes.push(route(&[]));
    table.routes.push(Route {
        path: "/admin/public".into(),
        ..route(&[])
    });
    let fixture = serve(table);

    for (paths, status) in [
        ("/admin /admin/users", 401),
        (
            "//admin /%61dmin /Admin/users /a/../admin /./admin /admin;a /admin%2fusers",
            400,
        ),
        ("/ //other /administration /a/admin /admin/public/logo", 503),
    ] {
        for path in paths.split(' ') {
            let request = format!("GET {path} HTTP/1.1\nhost: a.test\n\n");
            fixture.client(&request).await.expect(status).await;
        }
    }
}

//! Connection reuse, timeouts and proxy tunnels, against servers on the loopback interface.

use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use shoal_http::proxy::Proxies;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::registry::testing::{fast_retries, read_request};
use crate::registry::{RegistryError, Repository};

const OK: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}";

/// Starts a server that answers `requests_max` requests on each connection, and closes it at the next one. Returns its
/// address and a counter of the connections that carried a request.
async fn keep_alive_server(requests_max: usize) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = listener.local_addr().unwrap().to_string();
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = connections.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let counter = counter.clone();
            tokio::spawn(async move {
                let mut served = 0;
                while read_request(&mut stream).await.is_some() && served < requests_max {
                    counter.fetch_add(usize::from(served == 0), Ordering::SeqCst);
                    served += 1;
                    stream.write_all(OK).await.unwrap();
                }
            });
        }
    });
    (host, connections)
}

/// Sends one request, without retries.
async fn get(repository: &mut Repository<'_>) -> Result<Bytes, RegistryError> {
    let response = repository
        .fetch("/v2/", "*/*", 0, repository.registries.document)
        .await?;
    Ok(response.read_to_end(2).await.unwrap())
}

#[tokio::test]
async fn connections_are_reused_and_stale_ones_replaced() {
    for (requests_max, want) in [(usize::MAX, 1..=IDLE_CONNECTIONS_MAX), (1, 20..=20)] {
        let (host, connections) = keep_alive_server(requests_max).await;
        let registries = fast_retries();
        let mut repository = registries.open(&host, String::new(), None);
        for _ in 0..20 {
            assert_eq!(get(&mut repository).await.unwrap(), "{}");
        }
        assert!(
            want.contains(&connections.load(Ordering::SeqCst)),
            "{connections:?} is not in {want:?}"
        );
    }
}

#[tokio::test]
async fn the_pool_is_bounded_and_separates_insecure_endpoints() {
    let registries = fast_retries();
    let repository = registries.open("localhost", String::new(), None);
    let endpoint = |port: usize| Endpoint::for_registry(&format!("localhost:{port}"), &[]);
    let pool = Pool::default();
    for port in 0..=ENDPOINTS_MAX {
        pool.put(repository.new_client(&endpoint(port)).await.unwrap());
    }
    assert!(pool.take(&endpoint(0)).is_none());
    assert!(
        pool.take(&Endpoint {
            is_insecure: false,
            ..endpoint(1)
        })
        .is_none()
    );
    assert!(pool.take(&endpoint(1)).is_some());
}

#[tokio::test]
async fn a_response_timeout_closes_the_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut registries = fast_retries();
    registries.document.response_timeout = Duration::from_millis(50);
    let mut repository = registries.open(
        &listener.local_addr().unwrap().to_string(),
        String::new(),
        None,
    );
    let server = async {
        drop(listener.accept().await); // the attempt with TLS
        let (mut stream, _) = listener.accept().await.unwrap();
        while read_request(&mut stream).await.is_some() {}
    };
    let (result, closed) = tokio::join!(
        get(&mut repository),
        timeout(Duration::from_secs(20), server)
    );
    assert!(result.unwrap_err().to_string().ends_with(": timed out"));
    closed.unwrap();
}

/// Sends a request for `a.example` through a proxy that answers with `status`, and then acts as a registry with a
/// certificate for `name`.
async fn get_through_proxy(status: u16, name: &str) -> Result<Bytes, RegistryError> {
    let identity = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    let certificates = tempfile::tempdir().unwrap();
    std::fs::create_dir(certificates.path().join("a.example")).unwrap();
    std::fs::write(
        certificates.path().join("a.example/ca.crt"),
        identity.cert.pem(),
    )
    .unwrap();
    let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let config = ServerConfig::builder_with_provider(shoal_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    let config = config
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key.into())
        .unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = format!("http://u:p@{}", listener.local_addr().unwrap());
    let server = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let want = "CONNECT a.example:443 HTTP/1.1\r\nHost: a.example:443\r\nProxy-Authorization: Basic dTpw\r\n\r\n";
        assert_eq!(read_request(&mut stream).await.unwrap(), want);
        stream
            .write_all(format!("HTTP/1.1 {status} x\r\n\r\n").as_bytes())
            .await
            .unwrap();
        let Ok(mut stream) = TlsAcceptor::from(Arc::new(config)).accept(stream).await else {
            return;
        };
        let request = read_request(&mut stream).await.unwrap();
        assert!(
            request.starts_with("GET /v2/ ") && request.contains("host: a.example\r\n"),
            "{request}"
        );
        stream.write_all(OK).await.unwrap();
        stream.shutdown().await.unwrap();
    };
    let mut registries = fast_retries();
    registries.certificates = certificates.path().to_owned();
    registries.proxies = Proxies::read(|name| (name == "HTTPS_PROXY").then(|| proxy.clone()));
    let mut repository = registries.open("a.example", String::new(), None);
    tokio::join!(get(&mut repository), server).0
}

#[tokio::test]
async fn a_proxy_tunnels_verified_tls_and_errors_name_their_cause() {
    assert_eq!(get_through_proxy(200, "a.example").await.unwrap(), "{}");
    for (status, name, kind, want) in [
        (
            407,
            "a.example",
            io::ErrorKind::Other,
            "proxy authorization required",
        ),
        (403, "a.example", io::ErrorKind::Other, "proxy 127.0.0.1:"),
        (
            200,
            "b.example",
            io::ErrorKind::InvalidData,
            "its certificate is for b.example",
        ),
    ] {
        let result = get_through_proxy(status, name).await;
        let Err(RegistryError::Unreachable { source, .. }) = result else {
            panic!("{result:?}")
        };
        assert!(
            source.kind() == kind && source.to_string().contains(want),
            "{source:?}"
        );
    }
}

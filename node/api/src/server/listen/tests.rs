//! Tests of the sockets and ports, and of which clients are admitted.

use std::assert_matches;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::routing::get;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::tls::may_serve;
use super::*;

/// Upper bound on each wait in these tests.
const WAIT: Duration = Duration::from_secs(20);

type Issuer = CertifiedIssuer<'static, KeyPair>;

fn authority(name: &str) -> Issuer {
    let mut params = CertificateParams::new([]).unwrap();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Issuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Issues a certificate; returns it and its key in PEM.
fn issue(issuer: &Issuer, usage: ExtendedKeyUsagePurpose) -> (String, String) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.extended_key_usages = vec![usage];
    params.not_after = rcgen::date_time_ymd(2099, 12, 31);
    (
        params.signed_by(&key, issuer).unwrap().pem(),
        key.serialize_pem(),
    )
}

/// A TLS port that checks client certificates and answers `/`.
struct MutualTlsServer {
    authority: Issuer,
    address: std::net::SocketAddr,
    _directory: tempfile::TempDir,
}

async fn mutual_tls_server() -> MutualTlsServer {
    let authority = authority("ours");
    let directory = tempfile::tempdir().unwrap();
    let (cert, key) = issue(&authority, ExtendedKeyUsagePurpose::ServerAuth);
    let file = |name: &str, text: &str| {
        let path = directory.path().join(name);
        fs::write(&path, text).unwrap();
        path
    };
    let files = TlsFiles {
        cert: file("cert", &cert),
        key: file("key", &key),
        client_ca: Some(file("ca", &authority.pem())),
    };
    let tls = Tls::read(&files).unwrap();
    let endpoint = TcpEndpoint {
        host: "127.0.0.1".to_owned(),
        port: Some(0),
    };
    let socket = TcpSocket::bind(&endpoint, Some(&tls), false).await.unwrap();
    let address = socket.local_addr().unwrap();
    let router = Router::new().route("/", get(|| async { "well" }));
    tokio::spawn(socket.serve(router, std::future::pending()));
    MutualTlsServer {
        authority,
        address,
        _directory: directory,
    }
}

impl MutualTlsServer {
    /// Sends a request with a certificate of `issuer`, or without one, and returns the response.
    async fn request(&self, issuer: Option<&Issuer>) -> io::Result<String> {
        let provider = shoal_tls::provider();
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(self.authority.pem().as_bytes()).unwrap())
            .unwrap();
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match issuer.map(|issuer| issue(issuer, ExtendedKeyUsagePurpose::ClientAuth)) {
            None => config.with_no_client_auth(),
            Some((cert, key)) => {
                let chain = vec![CertificateDer::from_pem_slice(cert.as_bytes()).unwrap()];
                config
                    .with_client_auth_cert(
                        chain,
                        PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap(),
                    )
                    .unwrap()
            }
        };
        let stream = TcpStream::connect(self.address).await?;
        let name = ServerName::try_from("localhost").unwrap();
        get_root(
            TlsConnector::from(Arc::new(config))
                .connect(name, stream)
                .await?,
        )
        .await
    }
}

async fn get_root(stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<String> {
    get_path("/", stream).await
}

async fn get_path(
    path: &str,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<String> {
    stream
        .write_all(
            format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
                .as_bytes(),
        )
        .await?;
    let mut response = String::new();
    tokio::time::timeout(WAIT, stream.read_to_string(&mut response)).await??;
    Ok(response)
}

#[tokio::test]
async fn clients_need_a_certificate_of_the_right_authority() {
    let server = mutual_tls_server().await;
    let response = server.request(Some(&server.authority)).await.unwrap();
    assert!(
        response.starts_with("HTTP/1.1 200 ") && response.ends_with("well"),
        "{response}"
    );
    let none = server.request(None).await.unwrap_err().to_string();
    assert!(none.contains("CertificateRequired"), "{none}");
    let other = server
        .request(Some(&authority("theirs")))
        .await
        .unwrap_err()
        .to_string();
    assert!(other.contains("UnknownCA"), "{other}");
    let plain = get_root(TcpStream::connect(server.address).await.unwrap())
        .await
        .unwrap();
    assert!(
        plain.starts_with("HTTP/1.0 400 ") && plain.contains("to an HTTPS server"),
        "{plain}"
    );
}

/// Connects from another address than other clients of these tests do.
async fn connect_from_other_address(to: std::net::SocketAddr) -> TcpStream {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 9], 0).into()).unwrap();
    socket.connect(to).await.unwrap()
}

#[tokio::test]
async fn a_client_at_its_connection_limit_does_not_starve_another() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    )
    .unwrap();
    let endpoint = TcpEndpoint {
        host: "127.0.0.1".to_owned(),
        port: Some(0),
    };
    let socket = TcpSocket::bind(&endpoint, None, false).await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(socket.serve(
        Router::new().route("/", get(|| async { "well" })),
        std::future::pending(),
    ));
    let mut held = Vec::new();
    for _ in 0..CONNECTION_LIMITS.total {
        held.push(TcpStream::connect(address).await.unwrap());
        tokio::task::yield_now().await;
    }
    let over_limit = get_root(TcpStream::connect(address).await.unwrap()).await;
    assert_eq!(
        over_limit.unwrap_or_default(),
        "",
        "the client has more than its share"
    );
    assert!(
        get_root(connect_from_other_address(address).await)
            .await
            .unwrap()
            .ends_with("well")
    );
}

#[tokio::test]
async fn a_client_with_many_metrics_requests_does_not_starve_another() {
    let socket = TcpSocket::bind_for_metrics((Ipv4Addr::LOCALHOST, 0).into())
        .await
        .unwrap();
    let address = socket.local_addr().unwrap();
    let (started, mut stalled) = tokio::sync::mpsc::unbounded_channel();
    let metrics = move |uri: axum::http::Uri| async move {
        if uri.query().is_some() {
            started.send(()).unwrap();
            std::future::pending::<()>().await;
        }
        "well"
    };
    tokio::spawn(socket.serve_metrics(
        Router::new().route("/metrics", get(metrics)),
        std::future::pending(),
    ));
    let mut held = Vec::new();
    for _ in 0..20 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream
            .write_all(b"GET /metrics?stall HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .await
            .unwrap();
        held.push(stream);
    }
    stalled.recv().await.unwrap();
    assert!(
        get_path("/metrics", connect_from_other_address(address).await)
            .await
            .unwrap()
            .ends_with("well")
    );
}

#[tokio::test]
async fn stalled_handshakes_release_their_permits_on_disconnect() {
    let server = mutual_tls_server().await;
    let mut silent = Vec::new();
    let deadline = Instant::now() + WAIT;
    // Open connections until one is closed at once: then the limit on handshakes of one client is reached.
    let mut closed = 0;
    while closed == 0 {
        assert!(Instant::now() < deadline, "nobody is turned away");
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let ended = tokio::time::timeout(Duration::from_millis(50), stream.read(&mut [0])).await;
        closed += usize::from(ended.is_ok());
        silent.push(stream);
    }
    assert!(
        silent.len() > 16,
        "{} silent callers are too many already",
        silent.len()
    );
    // The permits are released when these clients disconnect, not only when their handshakes time out.
    let started = Instant::now();
    drop(silent);
    let mut response = server.request(Some(&server.authority)).await;
    while response.is_err() {
        assert!(Instant::now() < deadline, "{response:?}");
        response = server.request(Some(&server.authority)).await;
    }
    assert!(
        started.elapsed() < Duration::from_secs(8),
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test]
async fn an_unauthenticated_port_must_be_on_loopback() {
    let endpoint = |host: &str| TcpEndpoint {
        host: host.to_owned(),
        port: Some(0),
    };
    for host in ["127.0.0.1", "localhost", "127.9.9.9"] {
        TcpSocket::bind(&endpoint(host), None, false).await.unwrap();
    }
    for host in ["0.0.0.0", "192.0.2.1", "::"] {
        let error = TcpSocket::bind(&endpoint(host), None, false)
            .await
            .err()
            .unwrap();
        assert_matches!(
            error,
            ListenError::Unauthenticated { .. },
            "{host}: {error}"
        );
        assert!(
            error
                .to_string()
                .contains("use --tlsverify with --tlscacert, --tlscert and --tlskey"),
            "{error}"
        );
    }
    let authority = authority("ours");
    let directory = tempfile::tempdir().unwrap();
    let (cert, key) = issue(&authority, ExtendedKeyUsagePurpose::ServerAuth);
    let files = ["cert", "key"].map(|name| directory.path().join(name));
    fs::write(&files[0], cert).unwrap();
    fs::write(&files[1], key).unwrap();
    let [cert, key] = files;
    let tls = Tls::read(&TlsFiles {
        cert,
        key,
        client_ca: None,
    })
    .unwrap();
    let error = TcpSocket::bind(&endpoint("0.0.0.0"), Some(&tls), false)
        .await
        .err()
        .unwrap();
    assert!(
        error
            .to_string()
            .contains("does not check client certificates"),
        "{error}"
    );
    assert!(may_serve(Ipv4Addr::LOCALHOST.into(), Some(&tls)));
    assert!(may_serve("::ffff:127.0.0.1".parse().unwrap(), None));
}

#[tokio::test]
async fn a_foreign_host_header_is_rejected() {
    let socket = TcpSocket::bind(
        &TcpEndpoint {
            host: "127.0.0.1".to_owned(),
            port: Some(0),
        },
        None,
        false,
    )
    .await
    .unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(socket.serve(
        Router::new().route("/", get(|| async { "well" })),
        std::future::pending(),
    ));
    assert!(
        get_root(TcpStream::connect(address).await.unwrap())
            .await
            .unwrap()
            .ends_with("well")
    );
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = b"GET / HTTP/1.1\r\nhost: evil.example\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut response = String::new();
    tokio::time::timeout(WAIT, stream.read_to_string(&mut response))
        .await
        .unwrap()
        .unwrap();
    assert!(
        response.starts_with("HTTP/1.1 403 ")
            && response.contains("only localhost or an IP address"),
        "{response}"
    );
}

#[test]
fn errors_name_the_unusable_tls_file() {
    let authority = authority("ours");
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = directory.path().join(name);
        fs::write(&path, text).unwrap();
        path
    };
    let (cert, key) = issue(&authority, ExtendedKeyUsagePurpose::ServerAuth);
    let (_, other_key) = issue(&authority, ExtendedKeyUsagePurpose::ServerAuth);
    let good = TlsFiles {
        cert: file("cert", &cert),
        key: file("key", &key),
        client_ca: Some(file("ca", &authority.pem())),
    };
    assert!(Tls::read(&good).unwrap().expires.is_some());
    let encrypted =
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    for (files, want) in [
        (
            TlsFiles {
                cert: "/nowhere/cert".into(),
                ..good.clone()
            },
            "--tlscert /nowhere/cert",
        ),
        (
            TlsFiles {
                key: file("other", &other_key),
                ..good.clone()
            },
            "is not the key of",
        ),
        (
            TlsFiles {
                key: file("encrypted", encrypted),
                ..good.clone()
            },
            "is encrypted",
        ),
        (
            TlsFiles {
                cert: file("empty", ""),
                ..good.clone()
            },
            "holds no certificate in PEM",
        ),
        (
            TlsFiles {
                client_ca: Some(file("junk", &key)),
                ..good.clone()
            },
            "holds no certificate in PEM",
        ),
    ] {
        let error = Tls::read(&files).err().unwrap().to_string();
        assert!(error.contains(want), "{error}");
    }
}

#[tokio::test]
async fn only_a_stale_socket_file_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("run/shoal.sock");
    let socket = UnixSocket::bind(&path, false).unwrap();
    assert_eq!(
        fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        SOCKET_MODE
    );
    assert_matches!(UnixSocket::bind(&path, false), Err(ListenError::InUse(_)));
    // A daemon that was killed leaves the file behind.
    let UnixSocket { listener, file, .. } = socket;
    std::mem::forget(file);
    drop(listener);
    let socket = UnixSocket::bind(&path, false).unwrap();
    assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    drop(socket);
    assert!(!path.exists());
    fs::write(&path, "").unwrap();
    assert_matches!(
        UnixSocket::bind(&path, false),
        Err(ListenError::NotASocket(_))
    );
    assert!(path.exists());
}

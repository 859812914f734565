use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::WebPkiClientVerifier;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;

/// A certificate as `openssl req -x509` makes it: signed by itself, and marked as an authority.
fn self_signed(
    names: &[&str],
    change: impl FnOnce(&mut CertificateParams),
) -> (CertificateParams, KeyPair) {
    let mut params = CertificateParams::new(
        names
            .iter()
            .map(|name| (*name).to_owned())
            .collect::<Vec<_>>(),
    )
    .unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    (params, KeyPair::generate().unwrap())
}

fn server(
    chain: &rcgen::Certificate,
    key: &KeyPair,
    clients: Option<&CertificateDer<'_>>,
) -> ServerConfig {
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = match clients {
        Some(authority) => {
            let mut roots = RootCertStore::empty();
            roots.add(authority.clone().into_owned()).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider())
                .build()
                .unwrap();
            builder.with_client_cert_verifier(verifier)
        }
        None => builder.with_no_client_auth(),
    };
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    builder
        .with_single_cert(vec![chain.der().clone()], key.into())
        .unwrap()
}

/// Exchanges a byte with a server that is known as `127.0.0.1`.
async fn handshake(server: Option<ServerConfig>, config: Arc<ClientConfig>) -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let stream = TcpStream::connect(listener.local_addr()?).await?;
    let (mut accepted, _) = listener.accept().await?;
    let serve = async {
        match server {
            Some(server) => {
                let mut stream = TlsAcceptor::from(Arc::new(server)).accept(accepted).await?;
                stream.write_all(b"x").await?;
                stream.flush().await
            }
            None => {
                accepted
                    .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                    .await
            }
        }
    };
    let connect = async {
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let mut stream = TlsConnector::from(config).connect(name, stream).await?;
        stream.read_u8().await.map(drop)
    };
    let (_, connected) = tokio::join!(serve, connect);
    connected.map_err(|error| explain(error, "a.example:5000"))
}

#[tokio::test]
async fn only_trusted_and_valid_certificates_are_accepted() {
    const HERE: &[&str] = &["127.0.0.1"];
    let past = |params: &mut CertificateParams| params.not_after = date_time_ymd(2020, 1, 1);
    let future = |params: &mut CertificateParams| params.not_before = date_time_ymd(4000, 1, 1);
    for (name, (params, key), is_trusted, want) in [
        (
            "signed by itself and trusted",
            self_signed(HERE, |_| {}),
            true,
            None,
        ),
        (
            "signed by itself and unknown",
            self_signed(HERE, |_| {}),
            false,
            Some("/etc/docker/certs.d/a.example:5000/ca.crt"),
        ),
        (
            "trusted and expired",
            self_signed(HERE, past),
            true,
            Some("its certificate has expired"),
        ),
        (
            "trusted and of the future",
            self_signed(HERE, future),
            true,
            Some("not valid yet (compare the clocks)"),
        ),
        (
            "trusted for another name",
            self_signed(&["b.example"], |_| {}),
            true,
            Some("is for b.example (issue one"),
        ),
        (
            "trusted for no name",
            self_signed(&[], |_| {}),
            true,
            Some("subjectAltName"),
        ),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let (other, other_key) = self_signed(HERE, |_| {});
        let trusted = if is_trusted {
            certificate.pem()
        } else {
            other.self_signed(&other_key).unwrap().pem()
        };
        fs::write(directory.path().join("ca.crt"), trusted).unwrap();
        let tls_configs = load_configs(directory.path()).unwrap();
        let result = handshake(Some(server(&certificate, &key, None)), tls_configs.registry).await;
        match want {
            None => result.unwrap_or_else(|error| panic!("{name}: {error}")),
            Some(want) => {
                let error = result.unwrap_err().to_string();
                assert!(error.contains(want), "{name}: {error}");
            }
        }
    }
}

#[tokio::test]
async fn only_the_registry_gets_the_client_certificate() {
    let (params, key) = self_signed(&["authority"], |_| {});
    let authority = params.self_signed(&key).unwrap();
    let issuer = Issuer::from_params(&params, &key);
    let leaf = |name: &str| {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        (params.signed_by(&key, &issuer).unwrap(), key)
    };
    let (host, host_key) = leaf("127.0.0.1");
    let (client, client_key) = leaf("client");
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| fs::write(directory.path().join(name), text).unwrap();
    write("ca.crt", authority.pem());
    write("client.cert", client.pem());
    let error = load_configs(directory.path()).unwrap_err().to_string();
    assert!(error.contains("client.key"), "{error}");
    write("client.key", client_key.serialize_pem());
    let tls_configs = load_configs(directory.path()).unwrap();
    let server = || Some(server(&host, &host_key, Some(authority.der())));
    handshake(server(), tls_configs.registry).await.unwrap();
    handshake(server(), tls_configs.others).await.unwrap_err();
}

#[tokio::test]
async fn a_server_without_tls_is_named_as_such() {
    let (params, key) = self_signed(&["authority"], |_| {});
    let directory = tempfile::tempdir().unwrap();
    fs::write(
        directory.path().join("ca.crt"),
        params.self_signed(&key).unwrap().pem(),
    )
    .unwrap();
    let error = handshake(None, load_configs(directory.path()).unwrap().registry)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("--insecure-registry a.example:5000"),
        "{error}"
    );
    fs::write(
        directory.path().join("ca.crt"),
        "-----BEGIN CERTIFICATE-----\n!\n",
    )
    .unwrap();
    let error = load_configs(directory.path()).unwrap_err().to_string();
    assert!(error.contains("ca.crt"), "{error}");
}

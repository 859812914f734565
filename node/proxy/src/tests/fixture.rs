//! A proxy on loopback whose connections to backends end in the test.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::net::TcpSocket;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Backend, Budget, Config, Connector, Endpoint, Limits, Metrics, Proxy, Route, Scheme, Share,
    Stream, Table,
};

pub(super) const GET: &str = "GET / HTTP/1.1\nhost: a.test\n\n";
pub(super) const POST: &str = "POST / HTTP/1.1\nhost: a.test\ncontent-length: 4\n\ndata";
pub(super) const NO_CONTENT: &str = "HTTP/1.1 204 No Content\n\n";

/// A task that refuses connections.
pub(super) const REFUSING: u128 = 100;

/// A task to which connecting never ends.
pub(super) const SILENT: u128 = 101;

/// A timeout that a test waits for.
pub(super) const SHORT: Duration = Duration::from_millis(50);

/// Fails a test that would hang.
pub(super) async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), future)
        .await
        .expect("timed out")
}

/// Returns a route of `a.test` without TLS.
pub(super) fn route(tasks: &[u128]) -> Route {
    let backend = |&task| {
        let endpoint = Endpoint {
            node: task,
            task,
            address: ([192, 0, 2, 1], 80).into(),
        };
        Backend {
            endpoint,
            name: format!("web.{task}"),
            local: false,
            suspect: false,
            rollout: Default::default(),
        }
    };
    let backends = tasks.iter().map(backend).collect();
    Route {
        host: "a.test".into(),
        service: "web".into(),
        backends,
        ..Route::default()
    }
}

pub(super) fn table(route: Route) -> Table {
    Table {
        routes: vec![route],
        ..Table::default()
    }
}

pub(super) struct Fixture {
    pub(super) proxy: Proxy,
    pub(super) listener: AbortOnDropHandle<io::Result<()>>,
    /// The backends' ends of new connections, each with its task.
    pub(super) accepted: mpsc::UnboundedReceiver<(u128, Wire)>,
    pub(super) metrics: Arc<Metrics>,
    /// The tasks that accept no further connections, each with the error for them.
    pub(super) gone: Arc<Mutex<BTreeMap<u128, io::ErrorKind>>>,
    address: SocketAddr,
}

impl Fixture {
    pub(super) fn new(route: Route) -> Self {
        Self::with(table(route), Scheme::Http, Limits::default())
    }

    pub(super) fn with(table: Table, scheme: Scheme, mut limits: Limits) -> Self {
        // Only a test that asks for probes has to answer them.
        if limits.probe_interval == Limits::default().probe_interval {
            limits.probe_interval = limits.idle_timeout;
        }

        let (sender, accepted) = mpsc::unbounded_channel();
        let metrics = Arc::new(Metrics::default());
        let gone = Arc::<Mutex<_>>::default();
        let connector = Arc::new(Pipes(sender, gone.clone()));
        let proxy = Proxy::new(Config {
            runtimes: vec![Handle::current()],
            password_runtime: Handle::current(),
            connector,
            metrics: metrics.clone(),
            buffers: Budget::new(0, 1),
            limits,
        });
        proxy.apply(table);
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let serving = proxy.clone();
        let listener =
            AbortOnDropHandle::new(tokio::spawn(
                async move { serving.serve(socket, scheme).await },
            ));
        Self {
            proxy,
            listener,
            accepted,
            metrics,
            gone,
            address,
        }
    }

    /// Connects and sends `text`.
    pub(super) async fn client(&self, text: &str) -> Wire {
        self.client_from(1, text).await
    }

    /// Connects from `127.0.0.host` and sends `text`.
    pub(super) async fn client_from(&self, host: u8, text: &str) -> Wire {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_nodelay(true).unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        let mut wire = Wire(Box::new(socket.connect(self.address).await.unwrap()));
        wire.send(text).await;
        wire
    }

    /// Waits for a new connection to a backend, and returns its task, the head of its request and itself.
    pub(super) async fn backend(&mut self) -> (u128, String, Wire) {
        let (task, mut wire) = soon(self.accepted.recv()).await.unwrap();
        (task, wire.head().await, wire)
    }

    pub(super) fn metrics_text(&self) -> String {
        let mut registry = Registry::default();
        let collector = crate::MetricsCollector::default();
        collector.replace(self.metrics.snapshot());
        registry.register_collector(Box::new(collector));
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text
    }
}

struct Pipes(
    mpsc::UnboundedSender<(u128, Wire)>,
    Arc<Mutex<BTreeMap<u128, io::ErrorKind>>>,
);

#[async_trait]
impl Connector for Pipes {
    async fn connect(&self, endpoint: Endpoint, _: &Arc<Share>) -> io::Result<Box<dyn Stream>> {
        if let Some(kind) = self.1.lock().get(&endpoint.task) {
            return Err((*kind).into());
        }
        match endpoint.task {
            REFUSING => Err(io::ErrorKind::ConnectionRefused.into()),
            SILENT => std::future::pending().await,
            task => {
                let (near, far) = duplex(64 << 10);
                self.0
                    .send((task, Wire(Box::new(far))))
                    .map_err(|_| io::ErrorKind::ConnectionRefused)?;
                Ok(Box::new(near))
            }
        }
    }
}

/// One end of a connection. In its texts `\n` stands for CRLF.
pub(super) struct Wire(pub(super) Box<dyn Stream>);

impl Wire {
    pub(super) async fn send(&mut self, text: &str) {
        self.0
            .write_all(text.replace('\n', "\r\n").as_bytes())
            .await
            .unwrap();
    }

    /// Reads up to and including `end`.
    pub(super) async fn until(&mut self, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            let byte = soon(self.0.read_u8())
                .await
                .unwrap_or_else(|error| panic!("no {end:?} in {text:?}: {error}"));
            text.extend((byte != b'\r').then_some(char::from(byte)));
        }
        text
    }

    pub(super) async fn head(&mut self) -> String {
        self.until("\n\n").await
    }

    /// Reads the head of a response, and checks its status.
    pub(super) async fn expect(&mut self, status: u16) -> String {
        let head = self.head().await;
        assert_eq!(head[9..12], status.to_string(), "{head}");
        head
    }

    /// Reads until the other end closes or resets the connection.
    pub(super) async fn rest(&mut self) -> String {
        let mut bytes = Vec::new();
        let _ = soon(self.0.read_to_end(&mut bytes)).await;
        String::from_utf8_lossy(&bytes).replace('\r', "")
    }

    /// Begins HTTP/2.
    pub(super) async fn send_preface(&mut self) {
        self.send("PRI * HTTP/2.0\n\nSM\n\n").await;
        self.send_frame(4, 0, 0, &[]).await;
    }

    /// Opens an HTTP/2 stream with `POST http://a.test/` and sends `half` of a body.
    pub(super) async fn open_stream(&mut self, stream: u8) {
        self.send_frame(1, 4, stream, b"\x83\x86\x84\x01\x06a.test")
            .await;
        self.send_frame(0, 0, stream, b"half").await;
    }

    /// Resets an HTTP/2 stream with `NO_ERROR`.
    pub(super) async fn reset_stream(&mut self, stream: u8) {
        self.send_frame(3, 0, stream, &[0; 4]).await;
    }

    async fn send_frame(&mut self, kind: u8, flags: u8, stream: u8, payload: &[u8]) {
        let header = [
            0,
            0,
            payload.len().try_into().unwrap(),
            kind,
            flags,
            0,
            0,
            0,
            stream,
        ];
        self.0
            .write_all(&[&header, payload].concat())
            .await
            .unwrap();
    }
}

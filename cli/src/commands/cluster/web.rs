//! The command `shoal web`: serves the cluster's web page on this machine, and opens it in a browser.
//!
//! Any program on this machine can connect, and any site can make a browser do so. Therefore only the page's own paths
//! are passed on, and only for the host name of this machine.

use std::net::Ipv4Addr;
use std::process::Stdio;

use futures::{TryStreamExt, stream};
use http_body_util::{Either, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue, REFRESH};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::client::Client;
use crate::error::CliError;
use crate::output::print;

/// Maximum number of open connections. Further ones wait until one closes.
const CONNECTIONS_MAX: usize = 64;

/// The program that opens a URL in the user's browser.
const OPENER: &str = if cfg!(target_os = "macos") {
    "open"
} else {
    "xdg-open"
};

/// The time after which a browser asks again for a page that the node has not delivered.
const RETRY_SECONDS: &str = "2";

/// Flags of `web`.
#[derive(Debug, clap::Args)]
pub(crate) struct WebArgs {
    /// Local port to listen on; 0 takes a free port
    #[arg(short, long, default_value_t = 8377)]
    port: u16,
    /// Only print the address
    #[arg(long)]
    no_browser: bool,
}

type Body = Either<Incoming, Full<Bytes>>;

/// Serves the page until the user interrupts the command.
pub(crate) async fn run(client: &Client, args: WebArgs) -> Result<(), CliError> {
    client.get_text("/_ping").await?;
    let failed = |error| {
        CliError::Failed(format!(
            "failed to listen on port {}: {error}; choose another with --port",
            args.port
        ))
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port))
        .await
        .map_err(failed)?;
    let url = format!("http://{}/", listener.local_addr().map_err(failed)?);
    print(&format!(
        "The cluster's page is at {url} until you press Ctrl-C\n"
    ))?;

    if !args.no_browser {
        let mut opener = Command::new(OPENER);
        opener.arg(&url).stdin(Stdio::null()).stdout(Stdio::null());
        if let Err(error) = opener.spawn() {
            eprintln!("failed to run {OPENER}: {error}; open the address in your browser");
        }
    }

    stream::poll_fn(|context| listener.poll_accept(context).map(Some))
        .try_for_each_concurrent(CONNECTIONS_MAX, async |(browser, _)| {
            let service = service_fn(|request| respond(client, request));
            let mut builder = http1::Builder::new();
            // Browsers close their connections in normal operation. The timer ends those that stay idle.
            let _ = builder
                .timer(TokioTimer::new())
                .serve_connection(TokioIo::new(browser), service)
                .await;
            Ok(())
        })
        .await
        .map_err(|error| CliError::Failed(format!("failed to accept a connection: {error}")))
}

async fn respond(client: &Client, request: Request<Incoming>) -> Result<Response<Body>, !> {
    let host = request
        .headers()
        .get(HOST)
        .and_then(|host| host.to_str().ok());
    let path = request.uri().path();
    if request.method() != Method::GET || !is_for_page(host.unwrap_or_default(), path) {
        return Ok(text(
            StatusCode::NOT_FOUND,
            "this address serves only the cluster's page".to_owned(),
        ));
    }

    Ok(match client.get_response(path).await {
        Ok(response) => response.map(Either::Left),
        Err(error) => {
            // A page that was reloaded has no script to try again.
            let mut response = text(StatusCode::BAD_GATEWAY, error.to_string());
            response
                .headers_mut()
                .insert(REFRESH, HeaderValue::from_static(RETRY_SECONDS));
            response
        }
    })
}

fn is_for_page(host: &str, path: &str) -> bool {
    let name = host.split(':').next().unwrap_or_default();
    let is_task_log = path
        .strip_prefix("/shoal/page/log/")
        .is_some_and(|task| task.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    ["127.0.0.1", "localhost"].contains(&name)
        && (["/", "/shoal/page"].contains(&path) || is_task_log)
}

fn text(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(Either::Right(Full::from(text + "\n")));
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, plain);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_page_is_passed_on_and_only_for_this_machine() {
        for (host, path, want) in [
            ("127.0.0.1:8377", "/", true),
            ("localhost:8377", "/shoal/page/log/abc123", true),
            ("localhost:8377", "/swarm", false),
            ("localhost:8377", "/shoal/page/log/../../../swarm", false),
            ("site.test:8377", "/", false),
        ] {
            assert_eq!(is_for_page(host, path), want, "{host}{path}");
        }
    }
}

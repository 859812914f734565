//! Calls a URL that is stored in a secret. Errors never include the URL.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Request, Uri};
use shoal_api::ApiError;
use shoal_control::status::alerts::payload;
use shoal_http::HttpClient;
use shoal_protocol::ClusterId;
use shoal_protocol::value::ClusterObject;
use shoal_protocol::write::WriteError;

use super::command::LoopHandle;
use super::member::Member;

/// Timeout of one call, from the name lookup to the end of the response.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A webhook, or the receiver of heartbeats.
pub(super) struct Endpoint {
    /// Name of the secret.
    pub(super) secret: String,
    url: Result<Uri, String>,
}

/// Sends a test message to the webhook immediately. Fails unless the webhook accepts it.
pub(super) async fn send_test(event_loop: &LoopHandle, hostname: &str) -> Result<(), ApiError> {
    let webhook = event_loop.read_member(|member| Ok(read_webhook(member)));
    let Some((cluster, webhook)) = webhook.await? else {
        return Err(ApiError::invalid(
            "this cluster has no webhook; run 'shoal swarm update --alert-webhook SECRET' to set one",
        ));
    };

    let text = format!("TEST: node {hostname} can send alerts\n(shoal cluster {cluster})");
    webhook.post(&text).await.map_err(|error| {
        let secret = &webhook.secret;
        ApiError::invalid(format!(
            "failed to call the webhook from node {hostname}: {error}; check the URL in secret {secret}"
        ))
    })
}

fn read_webhook(member: &Member) -> Option<(ClusterId, Endpoint)> {
    let cluster = member.control().store().cluster()?;
    let secret = cluster.shown().alert_webhook?;
    Some((cluster.id, Endpoint::read(member, secret)))
}

impl Endpoint {
    pub(super) fn read(member: &Member, secret: String) -> Self {
        let url = member
            .secret_by_name(&secret)
            .map_err(|error| error.to_string())
            .and_then(|content| parse_url(&secret, &content));
        Self { secret, url }
    }

    pub(super) async fn post(&self, text: &str) -> Result<(), String> {
        let url = self.url.clone()?;
        let (content_type, body) = payload::encode(url.path(), text);
        let request = Request::post(url)
            .header(CONTENT_TYPE, content_type)
            .body(body.into());
        call(request).await
    }

    pub(super) async fn get(&self) -> Result<(), String> {
        call(Request::get(self.url.clone()?).body(Bytes::new())).await
    }
}

impl Member {
    /// Rejects settings whose secrets do not hold a URL. The write itself checks that they exist.
    pub(super) fn check_alert_urls(&self, cluster: &ClusterObject) -> Result<(), WriteError> {
        let settings = cluster.shown();
        for secret in settings
            .alert_webhook
            .iter()
            .chain(&settings.alert_heartbeat)
        {
            if let Ok(content) = self.secret_by_name(secret) {
                parse_url(secret, &content).map_err(WriteError::Invalid)?;
            }
        }
        Ok(())
    }
}

fn parse_url(secret: &str, content: &[u8]) -> Result<Uri, String> {
    let url = Uri::try_from(content.trim_ascii())
        .ok()
        .filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    url.ok_or_else(|| {
        format!("secret {secret} must contain one URL that starts with https:// or http://")
    })
}

async fn call(request: hyper::http::Result<Request<Bytes>>) -> Result<(), String> {
    let send = async {
        // The CA certificates are read for each call, so that a new one takes effect without a restart.
        let client = tokio::task::spawn_blocking(|| HttpClient::new(None)).await??;
        anyhow::Ok(client.send(request?, CALL_TIMEOUT).await?.status())
    };

    match send.await {
        Ok(status) if status.is_success() => Ok(()),
        Ok(status) => Err(format!("it responded with status {status}")),
        Err(error) => Err(error.to_string()),
    }
}

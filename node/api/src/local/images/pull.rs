//! `docker pull`: pulls an image and streams the progress. Source: Docker Engine API v1.50, `ImageCreate`.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::response::Response;
use futures::stream::{self, StreamExt};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_containers::driver::DriverError;
use shoal_containers::driver::images::platform_architecture;
use shoal_containers::driver::images::{LayerStage, LayerState, PullState};
use shoal_containers::driver::inventory::Inventory;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::Reference;
use tokio::sync::mpsc;

use super::progress::{error_line, progress_bar, progress_response, short_id};
use crate::events::repository_name;
use crate::local::registry::auth_header;
use crate::{Api, ApiError};

/// Upper bound on lines queued for a slow client. The pull continues in the meantime.
const LINES_MAX: usize = 64;
/// Minimum interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// How long the response waits for its first line, so that a registry error can set the status. Later errors are lines
/// in the body.
const FIRST_LINE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct CreateQuery {
    from_image: String,
    tag: String,
    platform: String,
}

impl CreateQuery {
    /// Returns the requested image. As in Docker's API, `tag` may be a digest. It replaces a tag in the name, but not a
    /// digest.
    fn reference(&self) -> Result<Reference, ApiError> {
        let name = &*self.from_image;
        let tag = &*self.tag;
        let text = if tag.is_empty() || name.contains('@') {
            name.to_owned()
        } else if tag.contains(':') {
            format!("{name}@{tag}")
        } else {
            format!("{}:{tag}", repository_name(name))
        };

        Reference::parse(&text)
            .ok_or_else(|| ApiError::invalid(format!("invalid reference format: '{text}'")))
    }

    /// Rejects foreign platforms, as a node stores images for its own platform only.
    pub(crate) fn check_platform(&self) -> Result<(), ApiError> {
        let native = platform_architecture();
        let platform = self.platform.to_ascii_lowercase();
        let is_native = match platform.split('/').collect::<Vec<_>>()[..] {
            ["" | "linux"] => true,
            [architecture] | ["" | "linux", architecture, ..] => {
                shoal_protocol::image::oci_architecture(architecture) == native
            }
            _ => false,
        };

        if !is_native {
            return Err(ApiError::invalid(format!(
                "platform '{}' does not match this node, which stores images for linux/{native}",
                self.platform
            )));
        }
        Ok(())
    }
}

/// `POST /images/create?fromImage=`. As with Docker, a name without a tag stands for all tags of its repository.
pub(super) async fn pull(
    api: &Api,
    query: &CreateQuery,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let name = query.reference()?;
    let auth = auth_header(headers)?.auth;
    let inventory = api.backend.inventory().await?;
    let is_single_image = name == name.clone().with_default_tag();
    let images = if is_single_image {
        vec![name.clone()]
    } else {
        inventory.tags(&name, auth.as_ref()).await?
    };

    let (sender, mut lines) = mpsc::channel(LINES_MAX);
    let job = PullJob {
        inventory,
        auth,
        lines: sender,
    };
    tokio::spawn(job.pull_all(api.clone(), name, images));

    let first = match tokio::time::timeout(FIRST_LINE_TIMEOUT, lines.recv()).await {
        Ok(Some(Err(error))) => return Err(error.into()),
        Ok(Some(Ok(line))) => Some(line),
        Ok(None) | Err(_) => None,
    };
    let rest = stream::unfold(lines, |mut lines| async move {
        lines.recv().await.map(|line| (line, lines))
    });
    let rest = rest.map(|line| line.unwrap_or_else(|error| error_line(&error)));
    Ok(progress_response(stream::iter(first).chain(rest)))
}

/// The pulls of one request, with the channel for their progress.
struct PullJob {
    inventory: Arc<dyn Inventory>,
    auth: Option<RegistryAuth>,
    lines: mpsc::Sender<Result<Value, DriverError>>,
}

impl PullJob {
    /// Pulls the images in order, until one fails or the client disconnects.
    async fn pull_all(self, api: Api, name: Reference, images: Vec<Reference>) {
        let pull_each = async {
            let mut is_new = false;
            for image in &images {
                is_new |= self.pull_one(image).await?;
            }
            let name = name.to_string();
            let status = if is_new {
                "Downloaded newer image for"
            } else {
                "Image is up to date for"
            };
            api.emit_image_event("pull", &name, repository_name(&name));
            Ok(json!({"status": format!("Status: {status} {name}")}))
        };

        tokio::select! {
            last = pull_each => {
                let _ = self.lines.send(last).await;
            }
            () = self.lines.closed() => tracing::debug!(image = %name, "the client disconnected; abandoning its pull"),
        }
    }

    /// Pulls an image. Returns true if its name is new or now refers to a different image.
    async fn pull_one(&self, reference: &Reference) -> Result<bool, DriverError> {
        let name = reference.to_string();
        let id_before = self.image_id(&name).await;
        let mut reported = PullState::default();
        let mut pull = self.inventory.pull(&name, self.auth.as_ref()).await?;

        loop {
            tokio::select! {
                result = &mut pull.result => break result?,
                Ok(()) = pull.state.changed() => {}
            }
            let state = pull.state.borrow_and_update().clone();
            self.send_lines(progress_lines(reference, &reported, &state))
                .await;
            reported = state;
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }

        let state = pull.state.borrow().clone();
        let mut last = progress_lines(reference, &reported, &state);
        if let Some(digest) = state.digest {
            last.push(json!({"status": format!("Digest: {digest}")}));
        }
        self.send_lines(last).await;

        Ok(self.image_id(&name).await != id_before)
    }

    async fn image_id(&self, name: &str) -> Option<String> {
        let image = self.inventory.image(name).await.ok()?;
        Some(image.info.id)
    }

    async fn send_lines(&self, lines: Vec<Value>) {
        for line in lines {
            // `pull_all` detects a disconnect.
            let _ = self.lines.send(Ok(line)).await;
        }
    }
}

/// Returns the progress lines for the difference between two states.
fn progress_lines(reference: &Reference, before: &PullState, after: &PullState) -> Vec<Value> {
    let mut lines = Vec::new();
    let has_started = after.digest.is_some() && before.digest.is_none();
    if has_started {
        let status = format!("Pulling from {}", reference.repository());
        lines.push(json!({"status": status, "id": reference.version()}));
    }

    for (index, layer) in after.layers.iter().enumerate() {
        if before.layers.get(index) != Some(layer) {
            lines.push(layer_line(layer));
        }
    }
    lines
}

fn layer_line(layer: &LayerState) -> Value {
    let status = match layer.stage {
        LayerStage::Waiting => "Pulling fs layer",
        LayerStage::Receiving(_) => "Downloading",
        LayerStage::Received => "Download complete",
        LayerStage::Present => "Already exists",
        LayerStage::Stored => "Pull complete",
    };

    let id = short_id(&layer.digest);
    match layer.stage {
        LayerStage::Receiving(bytes) => json!({
            "status": status, "id": id, "progress": progress_bar(bytes, layer.bytes),
            "progressDetail": {"current": bytes, "total": layer.bytes},
        }),
        LayerStage::Waiting | LayerStage::Received | LayerStage::Present | LayerStage::Stored => {
            json!({"status": status, "id": id, "progressDetail": {}})
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_image_is_named_as_dockers_clients_name_it() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let read = |from_image: &str, tag: &str| {
            let query = CreateQuery {
                from_image: from_image.to_owned(),
                tag: tag.to_owned(),
                ..CreateQuery::default()
            };
            query
                .reference()
                .map(|reference| reference.to_string())
                .map_err(|error| error.status.as_u16())
        };
        for (image, tag, want) in [
            (
                "docker.io/library/alpine",
                "latest",
                Ok("alpine:latest".to_owned()),
            ),
            ("r:5000/a", "1", Ok("r:5000/a:1".to_owned())),
            ("r:5000/a", &digest, Ok(format!("r:5000/a@{digest}"))),
            ("r:5000/a:1", "", Ok("r:5000/a:1".to_owned())),
            ("r:5000/a", "", Ok("r:5000/a".to_owned())),
            ("A B", "1", Err(400)),
            ("", "", Err(400)),
        ] {
            assert_eq!(read(image, tag), want, "{image} {tag}");
        }
    }

    #[test]
    fn only_images_for_this_machine_are_pulled() {
        let native = platform_architecture();
        for (platform, want) in [
            ("", true),
            ("linux", true),
            (&*format!("linux/{native}"), true),
            (&*format!("linux/{native}/v8"), true),
            (&*format!("Linux/{}", std::env::consts::ARCH), true),
            (native, true),
            ("windows/amd64", false),
            ("linux/s390x", false),
        ] {
            let query = CreateQuery {
                platform: platform.to_owned(),
                ..CreateQuery::default()
            };
            assert_eq!(query.check_platform().is_ok(), want, "{platform}");
        }
    }

    #[test]
    fn pull_progress_has_dockers_format() {
        let reference = Reference::parse("alpine:3").unwrap();
        let layer = |digits: &str, stage| LayerState {
            digest: format!("sha256:{}", digits.repeat(32)),
            bytes: 200,
            stage,
        };
        let state = |first, second| PullState {
            digest: Some("sha256:00".to_owned()),
            layers: vec![layer("aa", first), layer("bb", second)],
        };
        let begin = state(LayerStage::Present, LayerStage::Waiting);
        let statuses = |before: &PullState, after: &PullState| {
            let lines = progress_lines(&reference, before, after);
            let text = |line: &Value| {
                format!(
                    "{}: {}",
                    line["id"].as_str().unwrap(),
                    line["status"].as_str().unwrap()
                )
            };
            lines.iter().map(text).collect::<Vec<_>>()
        };
        let want = [
            "3: Pulling from library/alpine",
            "aaaaaaaaaaaa: Already exists",
            "bbbbbbbbbbbb: Pulling fs layer",
        ];
        assert_eq!(statuses(&PullState::default(), &begin), want);
        assert_eq!(statuses(&begin, &begin), [""; 0]);
        let half = state(LayerStage::Present, LayerStage::Receiving(100));
        let [line] = &progress_lines(&reference, &begin, &half)[..] else {
            panic!("one layer has changed")
        };
        assert_eq!(
            line["progressDetail"],
            json!({"current": 100, "total": 200})
        );
        assert_eq!(
            line["progress"],
            format!("[{}>{}]  100B/200B", "=".repeat(25), " ".repeat(25))
        );
        assert!(progress_bar(7, 0).contains("7B/0B"));
    }
}

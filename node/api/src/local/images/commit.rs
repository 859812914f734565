//! `docker commit` and `docker import`: create an image from a container or a tar archive. Source: Docker Engine API
//! v1.50, `ImageCommit` and `ImageCreate`.

use std::io;

use axum::Json;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Map, Value, json};
use shoal_containers::driver::DriverError;
use shoal_containers::driver::images::NewImage;
use shoal_containers::driver::images::platform_architecture;
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_protocol::WallTime;
use shoal_protocol::image::Reference;

use self::config::ImageConfig;
use super::progress::progress_response;
use crate::server::query::is_true;
use crate::{Api, ApiError, render};

mod config;
mod dockerfile;

/// The query of a request, which has `changes` once for each instruction.
pub(super) struct CommitQuery(pub(crate) Vec<(String, String)>);

impl CommitQuery {
    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, value)| key == name && !value.is_empty())
            .map(|(_, value)| &**value)
    }

    /// Returns an image that adds one history entry to `base`, which is an image configuration or null.
    fn image(
        &self,
        base: &Value,
        mut defaults: ImageConfig,
        comment: &str,
        now: WallTime,
    ) -> Result<NewImage, ApiError> {
        let lines = self
            .0
            .iter()
            .filter(|(key, _)| key == "changes")
            .flat_map(|(_, text)| text.lines());
        defaults.merge(dockerfile::parse(lines, &defaults).map_err(ApiError::invalid)?);
        let name = self.get("repo").map(|repo| {
            self.get("tag")
                .map_or(repo.to_owned(), |tag| format!("{repo}:{tag}"))
        });
        if let Some(name) = name
            .as_ref()
            .filter(|name| Reference::parse(name).is_none() || name.contains('@'))
        {
            return Err(ApiError::invalid(format!(
                "invalid reference format: '{name}' is no NAME[:TAG]"
            )));
        }
        let created = now.to_string();
        let author = self.get("author");
        let step = json!({"created": created, "author": author, "comment": comment});
        // An image has a history entry for each layer, or no history at all.
        let history = base["history"]
            .as_array()
            .cloned()
            .or(base.is_null().then(Vec::new));
        let config = [
            (
                "architecture",
                base.get("architecture")
                    .cloned()
                    .unwrap_or_else(|| platform_architecture().into()),
            ),
            ("variant", base["variant"].clone()),
            ("os", "linux".into()),
            ("created", created.into()),
            ("author", author.into()),
            ("comment", comment.into()),
            ("config", defaults.into()),
            (
                "history",
                history.map(|steps| [steps, vec![step]].concat()).into(),
            ),
        ];
        let config = config.into_iter().filter(|(_, value)| !value.is_null());
        Ok(NewImage {
            name,
            config: config.map(|(key, value)| (key.to_owned(), value)).collect(),
        })
    }
}

/// `POST /commit`.
pub(super) async fn commit(
    State(api): State<Api>,
    Query(query): Query<Vec<(String, String)>>,
    body: String,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let params = CommitQuery(query);
    let inventory = api.backend.inventory().await?;
    let container = api
        .container(params.get("container").unwrap_or_default())
        .await?;
    let base = match inventory.image(&container.image_id).await {
        Ok(image) => serde_json::from_str(&image.config).unwrap_or_default(),
        // The image was force-removed. The container still has its layers.
        Err(DriverError::NoSuchImage { .. }) => json!({}),
        Err(error) => return Err(error.into()),
    };
    let sent: Option<Map<String, Value>> = serde_json::from_str(if body.trim().is_empty() {
        "null"
    } else {
        &body
    })
    .map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))?;
    let mut defaults = ImageConfig::default();
    for settings in [
        base["config"].clone(),
        image_config_of(&container),
        sent.into(),
    ] {
        defaults.merge(ImageConfig::parse(settings).map_err(ApiError::invalid)?);
    }
    let image = params.image(
        &base,
        defaults,
        params.get("comment").unwrap_or_default(),
        api.backend.now(),
    )?;
    let is_running =
        matches!(container.state, ContainerState::Running { .. }) && !container.is_paused;
    let pauses = is_running && params.get("pause").is_none_or(|pause| is_true(Some(pause)));
    // Spawned, so that the container is unpaused even if the client disconnects.
    let commit = tokio::spawn(async move {
        let has_paused = match pauses {
            true => api
                .set_paused(&container, true)
                .await
                .map(|()| true)
                .or_else(ignore_state_conflict)?,
            false => false,
        };
        let id = inventory.commit(container.plan.task, image).await;
        if has_paused {
            api.set_paused(&container, false)
                .await
                .map(|()| true)
                .or_else(ignore_state_conflict)?;
        }
        Ok::<_, ApiError>(id?)
    });
    let id = commit
        .await
        .map_err(|error| ApiError::internal(error.to_string()))??;
    Ok((StatusCode::CREATED, Json(json!({"Id": id}))))
}

/// Ignores the conflict that arises if the container exited, or was paused or unpaused, concurrently.
fn ignore_state_conflict(error: ApiError) -> Result<bool, ApiError> {
    if error.status == StatusCode::CONFLICT {
        Ok(false)
    } else {
        Err(error)
    }
}

/// Returns the settings of a container that an image can have too.
fn image_config_of(container: &ContainerInfo) -> Value {
    let mut settings = render::container(container)["Config"].take();
    let spec = &container.plan.spec;
    if container.standalone.is_none() {
        settings["Env"] = container
            .env
            .iter()
            .filter(|variable| !variable.starts_with("HOSTNAME="))
            .cloned()
            .collect();
    }
    settings["Entrypoint"] = json!(Some(&spec.command).filter(|command| !command.is_empty()));
    settings
}

/// `POST /images/create?fromSrc=-`.
pub(super) async fn import(
    api: &Api,
    params: &CommitQuery,
    body: Body,
) -> Result<Response, ApiError> {
    if params.get("fromSrc") != Some("-") {
        return Err(ApiError::unsupported_with_hint(
            "importing from a URL",
            "send the archive: curl URL | docker import -",
        ));
    }
    let comment = params.get("message").unwrap_or("Imported from -");
    let image = params.image(
        &Value::Null,
        ImageConfig::default(),
        comment,
        api.backend.now(),
    )?;
    let files = body.into_data_stream().map_err(io::Error::other).boxed();
    let id = api.backend.inventory().await?.import(files, image).await?;
    api.emit_image_event("import", &id, &id);
    Ok(progress_response(stream::iter([json!({"status": id})])))
}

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
        let changes = dockerfile::parse(lines, &defaults)
            .map_err(|error| ApiError::invalid(error.to_string()))?;
        defaults.merge(changes);
        let name = self.name()?;

        let created = now.to_string();
        let author = self.get("author");
        let entry = json!({"created": created, "author": author, "comment": comment});
        let architecture = match base.get("architecture") {
            Some(architecture) => architecture.clone(),
            None => platform_architecture().into(),
        };

        let fields = [
            ("architecture", architecture),
            ("variant", base["variant"].clone()),
            ("os", "linux".into()),
            ("created", created.into()),
            ("author", author.into()),
            ("comment", comment.into()),
            ("config", defaults.into()),
            ("history", extended_history(base, entry).into()),
        ];
        let config = fields
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(key, value)| (key.to_owned(), value))
            .collect();
        Ok(NewImage { name, config })
    }

    /// Returns the name for the new image, if the request has one.
    fn name(&self) -> Result<Option<String>, ApiError> {
        let name = match (self.get("repo"), self.get("tag")) {
            (None, _) => return Ok(None),
            (Some(repo), None) => repo.to_owned(),
            (Some(repo), Some(tag)) => format!("{repo}:{tag}"),
        };

        if Reference::parse(&name).is_none() || name.contains('@') {
            return Err(ApiError::invalid(format!(
                "invalid reference format: '{name}' is not of the form NAME[:TAG]"
            )));
        }
        Ok(Some(name))
    }
}

/// Returns the history of `base` with `entry` appended. `None` if `base` is an image without history: an image has an
/// entry for each layer, or no history at all.
fn extended_history(base: &Value, entry: Value) -> Option<Vec<Value>> {
    if base.is_null() {
        return Some(vec![entry]);
    }

    let mut history = base["history"].as_array()?.clone();
    history.push(entry);
    Some(history)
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

    let mut defaults = ImageConfig::default();
    for settings in [
        base["config"].clone(),
        image_config_of(&container),
        parse_body(&body)?,
    ] {
        defaults.merge(ImageConfig::parse(settings).map_err(ApiError::invalid)?);
    }
    let comment = params.get("comment").unwrap_or_default();
    let image = params.image(&base, defaults, comment, api.backend.now())?;

    let is_running =
        matches!(container.state, ContainerState::Running { .. }) && !container.is_paused;
    let should_pause = is_running && params.get("pause").is_none_or(|pause| is_true(Some(pause)));
    // Spawned, so that the container is unpaused even if the client disconnects.
    let commit = tokio::spawn(async move {
        let has_paused = should_pause && try_set_paused(&api, &container, true).await?;
        let id = inventory.commit(container.plan.task, image).await;
        if has_paused {
            try_set_paused(&api, &container, false).await?;
        }
        Ok::<_, ApiError>(id?)
    });

    let id = commit
        .await
        .map_err(|error| ApiError::internal(error.to_string()))??;
    Ok((StatusCode::CREATED, Json(json!({"Id": id}))))
}

/// Parses the settings in the body of a commit request: an object, or null if there are none.
fn parse_body(body: &str) -> Result<Value, ApiError> {
    if body.trim().is_empty() {
        return Ok(Value::Null);
    }

    let settings: Option<Map<String, Value>> = serde_json::from_str(body)
        .map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))?;
    Ok(settings.into())
}

/// Pauses or unpauses a container. Returns false if it exited, or was paused or unpaused, concurrently.
async fn try_set_paused(
    api: &Api,
    container: &ContainerInfo,
    is_paused: bool,
) -> Result<bool, ApiError> {
    match api.set_paused(container, is_paused).await {
        Ok(()) => Ok(true),
        Err(error) if error.status == StatusCode::CONFLICT => Ok(false),
        Err(error) => Err(error),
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

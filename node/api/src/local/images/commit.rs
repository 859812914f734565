//! `docker commit` and `docker import`, where no Docker Engine answers them. Source: Docker Engine API v1.50,
//! `ImageCommit` and `ImageCreate`.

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
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_containers::embedded::platform_architecture;
use shoal_protocol::WallTime;
use shoal_protocol::image::Reference;

use self::config::Defaults;
use super::progress::in_lines;
use crate::server::query::is_on;
use crate::{Api, ApiError, render};

mod config;
mod dockerfile;

/// The query of a request, which has `changes` once for each instruction.
pub(crate) struct Wishes(pub(crate) Vec<(String, String)>);

impl Wishes {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| &**value)
    }

    /// Returns an image with one more step than `base`, which is the configuration of an image or null.
    fn image(&self, base: &Value, mut defaults: Defaults, comment: &str, now: WallTime) -> Result<NewImage, ApiError> {
        let lines = self.0.iter().filter(|(key, _)| key == "changes").flat_map(|(_, text)| text.lines());
        defaults.merge(dockerfile::read(lines, &defaults).map_err(ApiError::invalid)?);
        let name = self.get("repo").map(|repo| self.get("tag").map_or(repo.to_owned(), |tag| format!("{repo}:{tag}")));
        if let Some(name) = name.as_ref().filter(|name| Reference::parse(name).is_none() || name.contains('@')) {
            return Err(ApiError::invalid(format!("invalid reference format: '{name}' is no NAME[:TAG]")));
        }
        let created = now.to_string();
        let author = self.get("author");
        let step = json!({"created": created, "author": author, "comment": comment});
        // An image has a step for each layer, or none at all.
        let history = base["history"].as_array().cloned().or(base.is_null().then(Vec::new));
        let config = [
            ("architecture", base.get("architecture").cloned().unwrap_or_else(|| platform_architecture().into())),
            ("variant", base["variant"].clone()),
            ("os", "linux".into()),
            ("created", created.into()),
            ("author", author.into()),
            ("comment", comment.into()),
            ("config", defaults.into()),
            ("history", history.map(|steps| [steps, vec![step]].concat()).into()),
        ];
        let config = config.into_iter().filter(|(_, value)| !value.is_null());
        Ok(NewImage { name, config: config.map(|(key, value)| (key.to_owned(), value)).collect() })
    }
}

/// `POST /commit`.
pub(crate) async fn commit(
    State(api): State<Api>,
    Query(query): Query<Vec<(String, String)>>,
    body: String,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let wishes = Wishes(query);
    let inventory = api.backend.inventory().await?;
    let container = api.container(wishes.get("container").unwrap_or_default()).await?;
    let base = match inventory.image(&container.image_id).await {
        Ok(image) => serde_json::from_str(&image.config).unwrap_or_default(),
        // A user has removed it by force. The container still has its layers.
        Err(DriverError::NoSuchImage { .. }) => json!({}),
        Err(error) => return Err(error.into()),
    };
    let sent: Option<Map<String, Value>> = serde_json::from_str(if body.trim().is_empty() { "null" } else { &body })
        .map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))?;
    let mut defaults = Defaults::default();
    for settings in [base["config"].clone(), settings_of(&container), sent.into()] {
        defaults.merge(Defaults::read(settings).map_err(ApiError::invalid)?);
    }
    let image = wishes.image(&base, defaults, wishes.get("comment").unwrap_or_default(), api.backend.now())?;
    let runs = matches!(container.state, ContainerState::Running { .. }) && !container.is_paused;
    let pauses = runs && wishes.get("pause").is_none_or(|pause| is_on(Some(pause)));
    // The container goes on afterwards, even if the client does not wait.
    let commit = tokio::spawn(async move {
        let has_paused = match pauses {
            true => api.pause(&container, true).await.map(|()| true).or_else(has_ended_or_is_paused)?,
            false => false,
        };
        let id = inventory.commit(container.plan.task, image).await;
        if has_paused {
            api.pause(&container, false).await.map(|()| true).or_else(has_ended_or_is_paused)?;
        }
        Ok::<_, ApiError>(id?)
    });
    let id = commit.await.map_err(|error| ApiError::internal(error.to_string()))??;
    Ok((StatusCode::CREATED, Json(json!({"Id": id}))))
}

/// Accepts that a container was not in the state that it had a moment before.
fn has_ended_or_is_paused(error: ApiError) -> Result<bool, ApiError> {
    if error.status == StatusCode::CONFLICT { Ok(false) } else { Err(error) }
}

/// Returns the settings of a container that an image can have too.
fn settings_of(container: &ContainerInfo) -> Value {
    let mut settings = render::container(container)["Config"].take();
    let spec = &container.plan.spec;
    if container.standing.is_none() {
        settings["Env"] = container.env.iter().filter(|variable| !variable.starts_with("HOSTNAME=")).cloned().collect();
    }
    settings["Entrypoint"] = json!(Some(&spec.command).filter(|command| !command.is_empty()));
    settings
}

/// `POST /images/create?fromSrc=-`.
pub(crate) async fn import(api: &Api, wishes: &Wishes, body: Body) -> Result<Response, ApiError> {
    if wishes.get("fromSrc") != Some("-") {
        return Err(ApiError::meaningless("importing from a URL", "send the archive: curl URL | docker import -"));
    }
    let comment = wishes.get("message").unwrap_or("Imported from -");
    let image = wishes.image(&Value::Null, Defaults::default(), comment, api.backend.now())?;
    let files = body.into_data_stream().map_err(io::Error::other).boxed();
    let id = api.backend.inventory().await?.import(files, image).await?;
    api.tell_of_image("import", &id, &id);
    Ok(in_lines(stream::iter([json!({"status": id})])))
}

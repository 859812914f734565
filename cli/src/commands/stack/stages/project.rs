//! The first stage: reads a Compose project and the files that it mounts, and builds its images. It changes nothing.

use shoal_compose::Stack;
use shoal_plan::Selection;
use shoal_project::Sources;
use shoal_protocol::docker_api::Service;

use crate::client::Client;
use crate::error::CliError;
use crate::filter::query;

mod build;
mod files;
mod git;
mod name;

pub(crate) use build::{Images, Mode as BuildMode};
pub(crate) use files::FileArgs;
pub(crate) use git::commit;
pub(crate) use name::{ProjectArg, StackArg, of_stack, stack_name};

/// All that a deployment takes from the client's machine. It is read once, however often the deployment is planned.
pub(crate) struct Project {
    /// The stack, with the names of the built images.
    pub(crate) stack: Stack,
    /// The files and directories that its services mount.
    pub(crate) sources: Sources,
    pub(crate) built: build::Built,
}

impl Project {
    /// Builds the images that the `named` services need, or those of all services. Returns the project, and the
    /// images to send.
    pub(crate) async fn build(
        client: &Client,
        mut stack: Stack,
        named: &[String],
        mode: BuildMode,
    ) -> Result<(Self, Images), CliError> {
        let running: Vec<Service> = client
            .get(&format!("/services?{}", query(&[of_stack(&stack.name)])))
            .await?;
        let selection = Selection::new(&stack, named, |name| {
            running.iter().any(|service| service.spec.name == name)
        })?;
        selection.drop_builds_of_others(&mut stack);

        let (built, images) = build::prepare(client, &mut stack, &running, mode).await?;
        let sources = shoal_project::read_sources(&stack);
        Ok((
            Self {
                stack,
                sources,
                built,
            },
            images,
        ))
    }
}

/// Fails if the name of a new stack is more likely meant as a service of the project, as in `docker compose up web`.
pub(crate) async fn refuse_copy(
    client: &Client,
    files: &FileArgs,
    stack: &Stack,
) -> Result<(), CliError> {
    let is_service = stack
        .services
        .iter()
        .any(|service| service.key == stack.name);
    let Some(project) = is_service.then(|| files.project_name()).flatten() else {
        return Ok(());
    };

    let running: Vec<Service> = client.get("/services").await?;
    Ok(shoal_plan::check_stack_name(stack, &project, &running)?)
}

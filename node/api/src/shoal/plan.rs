//! The routes below `/shoal/plan`, which give a client a dry run of a deployment. They change nothing.

use axum::Json;
use axum::extract::State;
use shoal_control::scheduling::forecast::Scene;
use shoal_protocol::docker_api::{NodeChoice, NodeRequest, PlanRequest, PlanReview};
use tokio::sync::Semaphore;

use crate::server::query;
use crate::{Api, ApiError};

/// Upper bound on the size of a request, which contains all changed specs of a stack.
pub(super) const BODY_BYTES_MAX: usize = 32 << 20;

/// Upper bound on the writes or the groups of services in a request.
const ITEMS_MAX: usize = 4096;

/// Limits concurrent dry runs, as each holds copies of the replicated state. Further ones wait.
static DRY_RUNS: Semaphore = Semaphore::const_new(2);

/// `POST /shoal/plan`: checks the writes of a deployment as the real ones would be checked.
pub(super) async fn review(
    State(api): State<Api>,
    body: String,
) -> Result<Json<PlanReview>, ApiError> {
    let request: PlanRequest = query::json_body(&body)?;
    let objects =
        request.new_networks.len() + request.new_secrets.len() + request.new_configs.len();
    check_count(request.writes.len() + objects)?;
    with_scene(&api, move |scene| scene.review(&request)).await
}

/// `POST /shoal/plan/nodes`: asks the scheduler for a node for each group of services.
pub(super) async fn choose_nodes(
    State(api): State<Api>,
    body: String,
) -> Result<Json<Vec<NodeChoice>>, ApiError> {
    let requests: Vec<NodeRequest> = query::json_body(&body)?;
    check_count(requests.len())?;
    with_scene(&api, move |scene| scene.choose_nodes(&requests)).await
}

fn check_count(items: usize) -> Result<(), ApiError> {
    if items <= ITEMS_MAX {
        return Ok(());
    }
    Err(ApiError::invalid(format!(
        "a deployment may change at most {ITEMS_MAX} objects; split the stack"
    )))
}

/// Runs `decide` on a blocking thread, with a copy of this manager's control state.
async fn with_scene<T: Send + 'static>(
    api: &Api,
    decide: impl FnOnce(&Scene) -> T + Send + 'static,
) -> Result<Json<T>, ApiError> {
    api.require_manager().await?;
    let permit = DRY_RUNS.acquire().await;
    let scene = api.backend.scene().await?;

    let dry_run = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        decide(&scene)
    });
    match dry_run.await {
        Ok(response) => Ok(Json(response)),
        Err(error) => Err(ApiError::internal(error.to_string())),
    }
}

//! The routes below `/shoal/plan`, which give a client a dry run of a deployment. They change nothing.

use axum::Json;
use axum::extract::State;
use shoal_control::scheduling::forecast::Scene;
use shoal_protocol::docker_api::{NodeChoice, NodeRequest, PlanRequest, PlanReview, Refusal};
use shoal_protocol::http::{TlsMode, labels};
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

    api.require_manager().await?;
    let refusals = check_stored_users(&api, &request).await;
    let mut review = with_scene(&api, move |scene| scene.review(&request)).await?;
    // A secret that is missing would otherwise be reported twice.
    if review.refusals.is_empty() {
        review.refusals = refusals;
    }
    Ok(review)
}

/// Returns a refusal for each service with a route whose users are in a stored secret that is unusable. The client
/// checks the secrets that it is going to create.
async fn check_stored_users(api: &Api, request: &PlanRequest) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    for spec in request
        .writes
        .iter()
        .filter_map(|write| write.spec.as_ref())
    {
        let mut routes = labels::parse(&spec.labels).unwrap_or_default();
        routes.retain_mut(|route| {
            // A certificate that has expired does not prevent a write that leaves its route as it is.
            route.options.tls = TlsMode::Auto;
            let users = route.options.users.as_ref();
            users.is_some_and(|secret| !request.new_secrets.contains(secret))
        });

        if let Err(error) = api.backend.check_route_secrets(&routes).await {
            refusals.push(Refusal {
                subject: format!("service {}", spec.name),
                message: error.message,
            });
        }
    }
    refusals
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

//! Requests the check path of a backend that has given a visitor or a release a server error, until that path passes.

use std::sync::Arc;

use shoal_balancer::judge::SLOW_RESPONSE;
use tokio::time::{Instant, sleep, timeout};

use crate::balancer::Upstream;
use crate::probe;
use crate::router::ActiveRoute;
use crate::worker::{Shared, Worker};

/// The time between two rechecks, in probe intervals.
const INTERVALS: u32 = 2;

/// Rechecks a backend until it passes or leaves the table. Does nothing if it is already being rechecked.
pub(crate) fn start(worker: &Worker, route: &Arc<ActiveRoute>, backend: &Arc<Upstream>) {
    if !backend.responses.begin_rechecks() {
        return;
    }

    let (shared, route, backend) = (worker.shared.clone(), route.clone(), backend.clone());
    worker.runtime.spawn(async move {
        let rechecks = run(&shared, &route, &backend);
        backend.retired.run_until_cancelled(rechecks).await;
    });
}

async fn run(shared: &Shared, route: &ActiveRoute, backend: &Upstream) {
    loop {
        sleep(INTERVALS * shared.limits.probe_interval).await;

        let visit = timeout(SLOW_RESPONSE, probe::visit(shared, &route.config, backend));
        match visit.await.ok().and_then(Result::ok) {
            Some(..500) => return backend.responses.pass_recheck(),
            status => backend.responses.fail_recheck(status, Instant::now()),
        }
    }
}

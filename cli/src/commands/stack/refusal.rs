//! Remembers that a deployment has failed before it changed anything, as after a failed build or an expired login.
//!
//! In `deploy || rollback`, the rollback would otherwise undo the good deployment before it. The mark is a label of the
//! stack's rollback record, which the next rollback or deployment removes.

use std::time::{Duration, SystemTime};

use serde_json::Value;
use shoal_protocol::WallTime;
use shoal_protocol::docker_api::File;

use super::cluster::Cluster;
use super::rollback_record::{self, REFUSED_LABEL};
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::warn;

/// Time for which a mark counts. A later rollback is no reaction to that failure.
const RECENT: Duration = Duration::from_hours(1);
/// Timeout for setting a mark. The cluster may be what has failed.
const MARK_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns true if the last deployment has failed in that way a short while ago.
pub(super) fn is_recent(cluster: &Cluster, stack: &str) -> bool {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    marked(cluster, stack).is_some_and(|record| {
        let marked = WallTime::parse(&record.updated_at).unwrap_or_default();
        (WallTime(0) + now).since(marked) < RECENT
    })
}

/// Sets the mark, unless the stack has nothing to roll back.
pub(super) async fn mark(client: &Client, stack: &str) {
    let marking = async {
        let cluster = Cluster::read_own_configs(client, stack)
            .await
            .unwrap_or_default();
        let Some(mut record) = rollback_record::stored(&cluster, stack).pop().cloned() else {
            return Ok(());
        };
        record
            .spec
            .labels
            .insert(REFUSED_LABEL.to_owned(), "true".to_owned());
        update(client, &record).await
    };

    if !matches!(
        tokio::time::timeout(MARK_TIMEOUT, marking).await,
        Ok(Ok(()))
    ) {
        warn(&["Nothing was changed, so 'shoal stack rollback' would undo the deployment before this one".to_owned()]);
    }
}

/// Removes the mark if it is set.
pub(super) async fn clear(client: &Client, cluster: &Cluster, stack: &str) -> Result<(), CliError> {
    let Some(mut record) = marked(cluster, stack).cloned() else {
        return Ok(());
    };
    record.spec.labels.remove(REFUSED_LABEL);
    update(client, &record).await
}

fn marked<'a>(cluster: &'a Cluster, stack: &str) -> Option<&'a File> {
    let record = rollback_record::stored(cluster, stack).pop();
    record.filter(|record| record.spec.labels.contains_key(REFUSED_LABEL))
}

async fn update(client: &Client, record: &File) -> Result<(), CliError> {
    let path = format!(
        "/configs/{}/update?version={}",
        escape(&record.id),
        record.version.index
    );
    client.post::<_, Value>(&path, &record.spec).await.map(drop)
}

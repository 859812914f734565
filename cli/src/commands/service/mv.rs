//! The command `shoal service move`.

use serde_json::json;
use shoal_protocol::docker_api::{Node, Service};
use shoal_protocol::spec::node_loss::NODE;

use super::update::{UpdateRequest, send};
use super::{WaitArgs, volume};
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::print;
use crate::progress::{self, Intent};
use crate::short_names::{self, Access};

/// Flags of `service move`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "The volumes of the tasks move first, as with 'shoal volume move'. If the target node already \
                       has volumes of these names, the tasks use those. So a service can return to data that it had \
                       to leave behind."
)]
pub(crate) struct MoveArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Do not move volumes: start with those on the target node, or with new ones
    #[arg(long)]
    leave_data: bool,
    /// Service name or ID
    service: String,
    /// Name or ID of the target node
    node: String,
}

/// Moves the tasks of a service to a node, with their volumes.
pub(crate) async fn run(client: &Client, args: MoveArgs) -> Result<(), CliError> {
    let node: Node = client
        .get(&format!("/nodes/{}", escape(&args.node)))
        .await?;
    let (name, service) = short_names::service(client, &args.service, Access::Change).await?;

    let path = format!("/shoal/services/{}/move", escape(&service.id));
    let body = json!({"To": node.id, "LeaveData": args.leave_data});
    let has_moved_volumes = volume::follow(client, &path, &body, args.wait.quiet).await?;
    if has_moved_volumes {
        print(&format!("{name}\n"))?;
        if args.wait.detach {
            return Ok(());
        }
        let intent = Intent::of_volume_change(&service);
        return progress::wait(client, &service.id, &name, intent, args.wait.quiet).await;
    }

    // There were no volumes to move, so a forced update moves the tasks to the target node.
    let mut spec = service.spec.clone();
    spec.labels.insert(NODE.to_owned(), node.id);
    spec.task_template.force_update = spec.task_template.force_update.wrapping_add(1);
    let request = UpdateRequest {
        service: Service { spec, ..service },
        intent: Intent::Update,
        auth: None,
        unpinned: None,
        resolves: false,
    };
    send(client, request, &name, args.wait).await
}

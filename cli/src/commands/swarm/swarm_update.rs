//! `shoal swarm update`, and the settings that it shares with `init`.

use shoal_protocol::docker_api::Swarm;
use shoal_protocol::spec::cluster::{ClusterSpec, Dispatcher};
use shoal_protocol::spec::node_loss::{RESCHEDULE, WAIT};
use shoal_protocol::text::units::Nanos;

use super::unlock_key;
use crate::client::Client;
use crate::error::CliError;
use crate::flags::optional::set;
use crate::output::print;

/// Settings of a cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct SettingsArgs {
    /// Validity period for node certificates (ns|us|ms|s|m|h) (default 2160h0m0s)
    #[arg(long, value_name = "DURATION")]
    cert_expiry: Option<Nanos>,
    /// Dispatcher heartbeat period (ns|us|ms|s|m|h): a silent node fails after three of them; 0s goes back to the
    /// default (default 5s, and less on a steady LAN)
    #[arg(long, value_name = "DURATION")]
    dispatcher_heartbeat: Option<Nanos>,
    /// Action for a stateful task on a node that fails, unless its service sets one: wait until the node returns or is
    /// removed, or reschedule it without its data after 30s (default wait; reschedule in clusters from before 0.3)
    #[arg(long, value_parser = [WAIT, RESCHEDULE], value_name = "POLICY")]
    on_node_loss: Option<String>,
    /// Let nodes that have lost the quorum run the replicas of lost nodes, and start their own after a boot
    /// (default true; false in clusters from before 0.4)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new())]
    provisional_tasks: Option<bool>,
    /// Task history retention limit, 0 to 20 (default 5)
    #[arg(long, value_name = "NUMBER")]
    task_history_limit: Option<i64>,
}

impl SettingsArgs {
    /// Copies the given settings into a spec.
    pub(crate) fn apply(&self, spec: &mut ClusterSpec) {
        let cert_expiry = self.cert_expiry.map(|expiry| expiry.0);
        let dispatcher = self
            .dispatcher_heartbeat
            .map(|period| Dispatcher::choose(period.0));

        set(&mut spec.ca_config.node_cert_expiry, cert_expiry);
        set(&mut spec.dispatcher, dispatcher);
        set(&mut spec.on_node_loss, self.on_node_loss.clone());
        spec.provisional_tasks = self.provisional_tasks;
        let limit = &mut spec.orchestration.task_history_retention_limit;
        *limit = self.task_history_limit.or(*limit);
    }
}

/// Flags of `update`.
#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true)]
pub(crate) struct UpdateArgs {
    /// How long a problem must last, or be resolved, before it is reported (ns|us|ms|s|m|h) (default 1m)
    #[arg(long, value_name = "DURATION")]
    alert_delay: Option<Nanos>,
    /// Secret with a URL that is requested every minute while there is no problem ("" for none)
    #[arg(long, value_name = "SECRET")]
    alert_heartbeat: Option<String>,
    /// Secret with the URL of a webhook (ntfy, Slack, Discord) that is notified of problems ("" for none)
    #[arg(long, value_name = "SECRET")]
    alert_webhook: Option<String>,
    /// Change manager autolocking setting (true|false)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new())]
    autolock: Option<bool>,
    #[command(flatten)]
    settings: SettingsArgs,
}

/// Changes settings of the cluster.
pub(crate) async fn run(client: &Client, args: UpdateArgs) -> Result<(), CliError> {
    let mut swarm: Swarm = client.get("/swarm").await?;
    args.settings.apply(&mut swarm.spec);

    // The API treats 0 as "unchanged". A delay of 0 is sent as 1 ns, which it rejects, naming the valid range.
    swarm.spec.alert_delay = args.alert_delay.map_or(0, |delay| delay.0.max(1));
    swarm.spec.alert_heartbeat = args.alert_heartbeat;
    swarm.spec.alert_webhook = args.alert_webhook;

    let lock = &mut swarm.spec.encryption_config.auto_lock_managers;
    let was_locked = *lock == Some(true);
    *lock = args.autolock.or(*lock);

    client.update_swarm(&swarm, "").await?;
    print("Swarm updated.\n")?;
    if args.autolock == Some(true) && !was_locked {
        unlock_key::print_key(client).await?;
    }
    Ok(())
}

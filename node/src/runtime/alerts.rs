//! Sends alerts and heartbeats, by the rules in [`shoal_control::status::alerts`].
//!
//! This runs in its own task, so a webhook that hangs delays only the next alerts. The holder of the catalog lease
//! sends them. Without a quorum there is no holder, so the first of the remaining voters reports only the lost quorum.

use std::sync::Arc;
use std::time::Duration;

use shoal_api::SwarmBackend;
use shoal_control::membership::view::Health;
use shoal_control::status::alerts::{self, Alerter, DELAY_DEFAULT, LocalProblems, Message};
use shoal_protocol::ClusterId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::value::Alerts;
use shoal_protocol::write::Write;

use super::alert_endpoint::Endpoint;
use super::backend::NodeBackend;
use super::clock;
use super::command::LoopHandle;
use super::member::Member;

mod problems;

/// The part of the cluster's state that one round of alerting needs.
struct Round {
    cluster: ClusterId,
    webhook: Option<Endpoint>,
    heartbeat: Option<Endpoint>,
    delay: Duration,
    stored: Alerts,
    is_holder: bool,
    /// `None` while there is a quorum; otherwise whether this node is the one to report its loss.
    reports_lost_quorum: Option<bool>,
}

/// The state of the holder of the catalog lease.
#[derive(Default)]
struct Holder {
    alerter: Alerter,
    local: LocalProblems,
    /// The alerts that were sent but are not yet stored in the catalog.
    unsaved: Option<Alerts>,
}

/// The alert about a lost quorum, which cannot be stored.
#[derive(Default)]
struct QuorumAlert {
    alerter: Alerter,
    alerts: Alerts,
}

/// Spawns the task that sends alerts whenever this node is responsible for them.
pub(super) fn spawn(event_loop: LoopHandle, backend: Arc<NodeBackend>) {
    tokio::spawn(async move {
        let mut holder = Holder::default();
        let mut quorum = QuorumAlert::default();
        loop {
            let round = event_loop
                .read_member(|member| Ok(Round::read(member)))
                .await
                .ok()
                .flatten();

            match &round {
                Some(round) if round.is_holder => holder.run(round, &event_loop, &backend).await,
                // Another holder may send alerts meanwhile, which would make these timers and unsaved alerts stale.
                Some(_) | None => holder = Holder::default(),
            }
            match &round {
                Some(round) if round.webhook.is_some() => quorum.run(round, &backend).await,
                Some(_) | None => quorum = QuorumAlert::default(),
            }

            let delay = round.map_or(DELAY_DEFAULT, |round| round.delay);
            tokio::time::sleep(alerts::interval(delay)).await;
        }
    });
}

impl Round {
    /// Returns `None` on a worker.
    fn read(member: &Member) -> Option<Self> {
        let control = member.control();
        if control.role() != Role::Manager {
            return None;
        }

        let cluster = control.store().cluster()?;
        let settings = cluster.shown();
        let now = clock::now().time;
        let mut voters = control.leases().voters().members.iter().copied();
        let first_alive = voters.find(|voter| control.nodes().health(*voter) == Health::Alive);
        // One report is enough. A manager that sees no live voter cannot leave it to another node.
        let is_first = first_alive.is_none_or(|first| first == control.me());

        Some(Self {
            cluster: cluster.id,
            webhook: settings
                .alert_webhook
                .map(|secret| Endpoint::read(member, secret)),
            heartbeat: settings
                .alert_heartbeat
                .map(|secret| Endpoint::read(member, secret)),
            delay: if settings.alert_delay == 0 {
                DELAY_DEFAULT
            } else {
                Duration::from_nanos(settings.alert_delay)
            },
            stored: control.store().alerts().cloned().unwrap_or_default(),
            is_holder: control.writable_epoch(LeaseId::CATALOG, now).is_some(),
            reports_lost_quorum: (!control.has_quorum(now)).then_some(is_first),
        })
    }

    /// Returns false if another holder has stored alerts since this round began, which can happen while a call hangs.
    async fn is_current(&self, event_loop: &LoopHandle) -> bool {
        let stored = event_loop
            .read_control(|control, _| control?.store().alerts().cloned())
            .await;
        stored.is_ok_and(|stored| stored.unwrap_or_default() == self.stored)
    }

    /// Sends a message. Without a webhook it counts as delivered, since its alerts still have to stop the heartbeat.
    async fn deliver(&self, message: Message, alerter: &mut Alerter, alerts: &mut Alerts) {
        let result = match &self.webhook {
            Some(webhook) => {
                let text = format!("{}(shoal cluster {})", message.text, self.cluster);
                webhook.post(&text).await
            }
            None => Ok(()),
        };

        match &result {
            Ok(()) => tracing::info!(text = message.text.trim_end(), "alerts changed"),
            Err(error) => tracing::warn!(%error, "failed to call the webhook; retrying"),
        }
        alerter.handle_delivery(message, result, alerts, clock::now().time);
    }
}

impl Holder {
    async fn run(&mut self, round: &Round, event_loop: &LoopHandle, backend: &NodeBackend) {
        // Unsaved alerts have already been sent. Starting from the stored ones would send them again.
        let mut alerts = self.unsaved.take().unwrap_or_else(|| round.stored.clone());
        let webhook = round.webhook.as_ref().map(|webhook| webhook.secret.clone());
        let is_enabled = round.webhook.is_some() || round.heartbeat.is_some();
        if alerts.webhook != webhook || !is_enabled {
            // A new webhook has not received any alerts yet.
            alerts = Alerts {
                webhook,
                ..Alerts::default()
            };
            *self = Self::default();
        }

        if is_enabled
            && let Some(problems) =
                problems::of_cluster(event_loop, backend, &mut self.local, &alerts).await
        {
            let due = self
                .alerter
                .observe(problems, &mut alerts, round.delay, clock::now().time);
            if let Some(message) = due.message {
                round.deliver(message, &mut self.alerter, &mut alerts).await;
            }
            match &round.heartbeat {
                Some(heartbeat) if due.heartbeat => {
                    alerts.heartbeat_error = heartbeat.get().await.err()
                }
                Some(_) => {}
                None => alerts.heartbeat_error = None,
            }
        }

        // Alerts are stored only after they were sent: if this node dies in between, one is repeated instead of lost.
        if alerts == round.stored || !round.is_current(event_loop).await {
            return;
        }
        let write = Write::RecordAlerts {
            alerts: alerts.clone(),
        };
        if let Err(error) = backend.write(write).await {
            tracing::warn!(%error, "failed to store which alerts were sent; retrying");
            self.unsaved = Some(alerts);
        }
    }
}

impl QuorumAlert {
    async fn run(&mut self, round: &Round, backend: &NodeBackend) {
        // The node that reported the loss also reports the recovery, even if an earlier voter has returned meanwhile.
        let is_lost = round
            .reports_lost_quorum
            .is_some_and(|is_first| is_first || !self.alerts.firing.is_empty());
        let problems = if is_lost {
            problems::of_quorum(backend).await
        } else {
            Vec::new()
        };

        let due = self
            .alerter
            .observe(problems, &mut self.alerts, round.delay, clock::now().time);
        if let Some(message) = due.message {
            round
                .deliver(message, &mut self.alerter, &mut self.alerts)
                .await;
        }
    }
}

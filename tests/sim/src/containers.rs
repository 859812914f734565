//! The simulated driver: answers a node's calls, and ends containers by themselves.

use std::time::Duration;

use rand::RngExt;
use shoal_control::core::Event;
use shoal_control::task::{DriverCall, DriverReport};
use shoal_protocol::TaskId;

use super::{HostEvent, Sim};

/// Upper bound on the time that a container takes to end after its stop signal.
const STOP_MAX_MS: u64 = 1_500;

impl Sim {
    /// Kills the container of a task.
    pub fn kill_container(&mut self, index: usize, task: TaskId) {
        let number = self.hosts[index].number(task);
        self.queue(
            Duration::ZERO,
            index,
            HostEvent::ContainerExit {
                task,
                number,
                code: 137,
            },
        );
    }

    /// Ends a container, and tells the daemon, unless it has ended before.
    pub(super) fn exit_container(&mut self, index: usize, task: TaskId, number: usize, code: i32) {
        if self.hosts[index].end(task, number, code) {
            let report = DriverReport::Exited {
                code,
                error: String::new(),
            };
            self.send_event(index, Event::Driver { task, report });
        }
    }

    fn may_start(&self, index: usize, task: TaskId) -> bool {
        let plan = self.hosts[index].plans().find(|plan| plan.task == task);
        plan.is_none_or(|plan| self.holds_leases(index, plan))
    }

    pub(super) fn drive(&mut self, index: usize, task: TaskId, call: DriverCall) {
        let life = self.hosts[index].life;
        if let Some(backlog) = self.disks.backlog(index) {
            return backlog.calls.push((life, task, call));
        }

        let starts = matches!(call, DriverCall::Start(_)) && self.may_start(index, task);
        let stops = matches!(call, DriverCall::Stop { .. });
        let mut reports = match &call {
            DriverCall::Check { plan, .. } | DriverCall::Prepare(plan)
                if self.missing_images.contains(&*plan.spec.image) =>
            {
                let error = format!("No such image: {}", plan.spec.image);
                vec![(Duration::from_millis(20), DriverReport::Rejected { error })]
            }
            DriverCall::Prepare(plan) if !self.admit_to_volumes(index, plan) => {
                vec![(
                    Duration::from_millis(20),
                    DriverReport::RetryLater {
                        reason: "no data".to_owned(),
                    },
                )]
            }
            DriverCall::Start(_) if !starts => {
                let error = "no lease".to_owned();
                vec![(Duration::from_millis(20), DriverReport::Rejected { error })]
            }
            _ => self.hosts[index].drive(task, call, &mut self.random),
        };
        if starts {
            self.check_start(index, task);
            if let Some((after, code)) = self.hosts[index].planned_exit(task, &mut self.random) {
                let number = self.hosts[index].number(task);
                self.queue(
                    after,
                    index,
                    HostEvent::ContainerExit { task, number, code },
                );
            }
        }
        let number = self.hosts[index].number(task);
        if stops {
            let grace = Duration::from_millis(self.random.random_range(0..STOP_MAX_MS));
            self.queue(
                grace,
                index,
                HostEvent::ContainerExit {
                    task,
                    number,
                    code: 143,
                },
            );
            reports.iter_mut().for_each(|(after, _)| *after += grace);
        }
        for (after, report) in reports {
            let event = Box::new(Event::Driver { task, report });
            self.queue(after, index, HostEvent::Event { life, event });
        }
    }
}

//! Reads which volumes and copies are on the node's disk, and assembles the node's reports.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use shoal_containers::driver::sent_files;
use shoal_containers::driver::volumes::VolumeInfo;
use shoal_control::storage::volumes::plan::{Inventory, Plan, Step};
use shoal_control::task::lifecycle::ellipsize;
use shoal_protocol::NodeId;
use shoal_protocol::spec::image_volumes::keeper;
use shoal_protocol::spec::mount::COPY_SUFFIX;
use shoal_protocol::volume::{
    ERROR_BYTES_MAX, REPORTS_MAX, STANDBY_VOLUMES_MAX, StandbyCopy, VolumeCheck, VolumeChecks,
    VolumeReport, VolumeReports,
};

use super::{Findings, Standby, journal, promotion};
use crate::error::VolumeError;
use crate::marker::{self, original_of};
use crate::{blocking, contents, space};

/// Maximum length of a reason in a [`VolumeCheck`], in bytes.
const REASON_BYTES_MAX: usize = 240;

/// The parts of a node's status that are about the contents of its volumes and standby copies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reported {
    pub reports: VolumeReports,
    pub checks: VolumeChecks,
    /// See [`shoal_protocol::value::NodeStatus::oversized_copies`].
    pub oversized: BTreeSet<String>,
    /// See [`shoal_protocol::value::NodeStatus::nonempty_image_volumes`].
    pub nonempty_image_volumes: BTreeSet<String>,
    /// See [`shoal_protocol::value::NodeStatus::unwritten_volumes`].
    pub unwritten_volumes: BTreeSet<String>,
}

impl Standby {
    /// Lists the complete copies on this node, each under the name by which it is mounted.
    pub async fn copies(&self, sizes: bool) -> Result<Vec<(VolumeInfo, StandbyCopy)>, VolumeError> {
        let volumes = self.moves.volumes.volumes(false).await?;
        let reader = self.reader();
        blocking(move || {
            let copies = volumes
                .into_iter()
                .filter_map(|volume| reader.describe_copy(volume, sizes));
            Ok(copies.collect())
        })
        .await
    }

    /// Completes any interrupted commits and promotions, and then returns what is on the disk.
    pub(super) async fn inventory(&self) -> Result<Inventory, VolumeError> {
        let _markers = self.markers.lock().await;
        // A move may start or end during the listing, so check for hidden volumes both before and after.
        let mut hidden = self.moves.hidden();
        let volumes = self.moves.volumes.volumes(false).await?;
        let reader = self.reader();
        let mut inventory = blocking(move || Ok(reader.read_all(&volumes))).await?;

        hidden.extend(self.moves.hidden());
        inventory.volumes.retain(|name, _| !hidden.contains(name));

        let caught_up = &mut self.findings.lock().caught_up;
        caught_up.retain(|name, _| inventory.copies.contains_key(name));
        inventory.caught_up.clone_from(caught_up);
        Ok(inventory)
    }

    fn reader(&self) -> Reader {
        Reader {
            me: self.moves.me,
            plan: self.moves.plan(),
            held_by_reader: self.findings.lock().held_by_reader.clone(),
        }
    }
}

struct Reader {
    me: NodeId,
    plan: Option<Arc<Plan>>,
    held_by_reader: BTreeSet<String>,
}

/// The directories of a volume and of the copy with the same name.
#[derive(Default)]
struct Directories<'a> {
    volume: Option<&'a Path>,
    copy: Option<&'a Path>,
}

impl Reader {
    /// Reads the state of each volume and copy. One that is unreadable does not block the others.
    fn read_all(&self, all: &[VolumeInfo]) -> Inventory {
        let mut by_name: BTreeMap<&str, Directories<'_>> = BTreeMap::new();
        for volume in all {
            if let Some(original) = original_of(volume) {
                by_name.entry(original).or_default().copy = Some(&volume.path);
            } else if volume.settings.options.is_empty() {
                by_name.entry(&volume.name).or_default().volume = Some(&volume.path);
            }
        }

        let mut copies = by_name.values().filter_map(|directories| directories.copy);
        let committed = copies
            .clone()
            .filter_map(|data| Some(marker::read(data).ok()?.copy?.cycle))
            .collect();
        let mut inventory = Inventory {
            needs_room: copies.any(space::is_short),
            ..Inventory::default()
        };

        for (name, directories) in by_name {
            if let Err(error) = self.read(name, &directories, &committed, &mut inventory) {
                let reason = format!(
                    "failed to read the state of volume {name}: {error}; check the node's disk"
                );
                inventory.unreadable.insert(name.to_owned(), reason);
            }
        }
        inventory
    }

    fn read(
        &self,
        name: &str,
        directories: &Directories<'_>,
        committed: &BTreeSet<u64>,
        inventory: &mut Inventory,
    ) -> io::Result<()> {
        if let Some(copy) = directories.copy {
            journal::recover(copy, committed)?;
        }
        if let Some(volume) = directories.volume {
            if keeper(name).is_some() && contents::has_files(volume) {
                inventory.nonempty_image_volumes.insert(name.to_owned());
            }
            promotion::complete(volume, directories.copy)?;
            if self.is_sent(name) && sent_files::is_unwritten(volume) {
                inventory.unwritten_volumes.insert(name.to_owned());
            }
            inventory
                .volumes
                .insert(name.to_owned(), marker::read(volume)?.identity);
        }

        let Some(data) = directories.copy else {
            return Ok(());
        };

        let copy = self.usable_copy(name, data)?;
        inventory.copies.insert(name.to_owned(), copy);
        if copy.is_some()
            && let Some(damage) = journal::damage(data)?
        {
            inventory.damaged.insert(name.to_owned(), damage);
        }
        if marker::read(data)?
            .keeper
            .is_some_and(|keeper| keeper != self.me)
        {
            inventory.inherited.insert(name.to_owned());
        }
        Ok(())
    }

    /// Returns true if another node could make a volume again from the secrets of its services.
    fn is_sent(&self, name: &str) -> bool {
        self.plan
            .as_ref()
            .is_some_and(|plan| plan.sent.contains(name))
    }

    /// Returns a volume under the name by which it is mounted, with its copy; `None` unless it holds a complete copy.
    fn describe_copy(
        &self,
        mut volume: VolumeInfo,
        sizes: bool,
    ) -> Option<(VolumeInfo, StandbyCopy)> {
        let original = original_of(&volume)?;
        let copy = self.usable_copy(original, &volume.path).ok()??;

        volume.name = format!("{original}{COPY_SUFFIX}");
        if sizes {
            volume = volume.clone().measured().unwrap_or(volume);
        }
        Some((volume, copy))
    }

    /// Returns a copy with the time of the last cycle that was applied, or that is only waiting for a reader.
    fn usable_copy(&self, name: &str, data: &Path) -> io::Result<Option<StandbyCopy>> {
        let marker = marker::read(data)?;
        let (Some(copy), Some(taken)) = (marker.copy, marker.applied) else {
            return Ok(marker.copy);
        };
        if journal::is_applied(data)? || self.held_by_reader.contains(name) {
            return Ok(Some(copy));
        }
        Ok(Some(StandbyCopy { taken, ..copy }))
    }
}

impl Findings {
    /// Restores what a previous daemon reported. It applies until this daemon has checked for itself.
    pub(super) fn restore(&mut self, checks: &VolumeChecks) {
        for (name, check) in checks {
            if let Some(fence) = check.fence {
                self.fences.insert(name.clone(), fence);
            }
            if !check.obstacle.is_empty() {
                self.obstacles.insert(name.clone(), check.obstacle.clone());
            }
        }
    }

    /// Forgets the results of steps that are no longer due, and returns the node's reports.
    pub(super) fn report(
        &mut self,
        last: &Reported,
        inventory: &Inventory,
        steps: &[Step],
        is_watched: impl Fn(&str) -> bool,
    ) -> Reported {
        self.errors
            .retain(|name, _| steps.iter().any(|step| step.volumes().contains(&name)));
        self.recalls
            .retain(|name, recall| steps.contains(&Step::AnswerRecall(name.clone(), recall.at)));
        self.held_by_reader
            .retain(|name| inventory.copies.contains_key(name));
        self.oversized
            .retain(|name, shortage| is_watched(name) && shortage.lasts());

        // If there are more than fit into a status, keep those that the managers may already rely on.
        let mut reports = Vec::from_iter(self.volume_reports(&last.reports, inventory));
        reports.sort_by_key(|(name, _)| (!is_watched(name), !last.reports.contains_key(name)));
        reports.truncate(REPORTS_MAX);

        let checks = reports
            .iter()
            .map(|(name, _)| (name.clone(), self.check(name, inventory)))
            .filter(|(_, check)| *check != VolumeCheck::default())
            .collect();
        Reported {
            nonempty_image_volumes: inventory.nonempty_image_volumes.clone(),
            unwritten_volumes: inventory.unwritten_volumes.clone(),
            checks,
            reports: reports.into_iter().collect(),
            oversized: self
                .oversized
                .keys()
                .take(STANDBY_VOLUMES_MAX)
                .cloned()
                .collect(),
        }
    }

    fn volume_reports(&self, last: &VolumeReports, inventory: &Inventory) -> VolumeReports {
        let mut reports = VolumeReports::new();
        for (name, identity) in &inventory.volumes {
            reports.entry(name.clone()).or_default().identity = *identity;
        }
        for (name, copy) in &inventory.copies {
            reports.entry(name.clone()).or_default().copy = *copy;
        }
        for (name, error) in &self.errors {
            reports.entry(name.clone()).or_default().error = error.clone();
        }
        reports.retain(|_, report| *report != VolumeReport::default());

        // The managers would consider a volume lost if it were no longer reported.
        for (name, reason) in &inventory.unreadable {
            let mut report = last.get(name).cloned().unwrap_or_default();
            report.error = ellipsize(reason, ERROR_BYTES_MAX);
            reports.insert(name.clone(), report);
        }
        reports
    }

    fn check(&self, name: &str, inventory: &Inventory) -> VolumeCheck {
        VolumeCheck {
            fence: self.fences.get(name).copied(),
            damage: short_reason(&inventory.damaged, name),
            obstacle: short_reason(&self.obstacles, name),
            is_inherited: inventory.inherited.contains(name),
            recall: self.recalls.get(name).copied(),
        }
    }
}

/// Returns the reason for a volume, shortened to fit into a [`VolumeCheck`]; empty if there is none.
fn short_reason(reasons: &BTreeMap<String, String>, name: &str) -> String {
    let reason = reasons.get(name).map_or("", String::as_str);
    ellipsize(reason, REASON_BYTES_MAX)
}

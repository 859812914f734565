//! A release that an earlier version has stored is continued. The files are never regenerated, only joined by newer ones.

use shoal_protocol::stack::{Entry, Part, Snapshot, StackRecord, StoredStack};

use super::*;

/// A deployment of level 9 with an inherited service, a handover and a failed bystander, halfway through its steps.
const LEVEL_9: &str = include_str!("level_9.json");

/// Fails unless `written` has all that was `stored`. It may have further fields.
#[track_caller]
fn assert_keeps(stored: &Value, written: &Value) {
    match (stored, written) {
        (Value::Object(stored), Value::Object(written)) => {
            for (name, value) in stored {
                assert_keeps(
                    value,
                    written
                        .get(name)
                        .unwrap_or_else(|| panic!("{name} is lost")),
                );
            }
        }
        (Value::Array(stored), Value::Array(written)) if stored.len() == written.len() => {
            stored
                .iter()
                .zip(written)
                .for_each(|(stored, written)| assert_keeps(stored, written));
        }
        _ => assert_eq!(stored, written),
    }
}

#[test]
fn a_stored_release_is_read_whole() {
    let file: Value = serde_json::from_str(LEVEL_9).unwrap();
    let parts = [
        (Part::Plan, "plan"),
        (Part::Rollback, "rollback"),
        (Part::Revision(1), "revision"),
    ];
    let stack = StoredStack {
        record: StackRecord {
            history: vec![Entry::default()],
            snapshot: Snapshot {
                report: file["report"].to_string(),
                checkpoint: file["checkpoint"].to_string(),
                elapsed_ms: 0,
            },
            ..StackRecord::default()
        },
        parts: parts
            .map(|(part, name)| (part, part::encode(&file[name])))
            .into(),
    };

    let (plan, release) = Release::read(&stack, Time(0)).unwrap();
    let state = StackState::of(&stack).unwrap();
    let written = json!({
        "plan": plan,
        "report": release.report(),
        "checkpoint": release.rollout().checkpoint(),
        "rollback": state.rollback,
        "revision": state.revisions[&1],
    });
    assert_keeps(&file, &written);
}

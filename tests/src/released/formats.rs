//! The messages and records of this version as bytes: each kind, with each variant of every type in it, at least once.

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_protocol::credentials::tls::TlsRecord;
use shoal_protocol::network::address::{Demand, Shares};
use shoal_protocol::object::Object;
use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::peer::lineage::Lineage;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::record::{SlotName, Stamp};
use shoal_protocol::stack::{Part, StackRecord};
use shoal_protocol::value::{
    Claim, ClusterObject, NodeObject, NodeStatus, Progress, RequestLog, SCHEMA, ServiceObject,
    Slot, TaskReport, TemplateRef, Value,
};
use shoal_protocol::{Key, Kind, NodeId, ObjectId, Record, ServiceId, TaskId, codec};

use super::sample::samples;

/// Returns a line for each message and record: its kind and its frame in hexadecimal digits. Records have their hash
/// before the frame.
pub fn all() -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for message in samples(|message: &PeerMessage| codec::encode(message).is_ok()) {
        lines.push(format!("message {}", hex::encode(codec::encode(&message)?)));
    }
    let node = NodeId(1);
    let service = ServiceId(2);
    let object = ObjectId(3);
    record(
        &mut lines,
        |_| Key::Cluster,
        |value: ClusterObject| Value::Cluster(value),
    )?;
    record(
        &mut lines,
        |_| Key::Voters,
        |value: VoterSet| Value::Voters(value),
    )?;
    record(
        &mut lines,
        |claim: &Claim| Key::Claim(claim.lease),
        |value: Claim| Value::Claim(value),
    )?;
    record(
        &mut lines,
        |_| Key::Node(node),
        |value: NodeObject| Value::Node(value),
    )?;
    record(
        &mut lines,
        |_| Key::Service(service),
        |value: ServiceObject| Value::Service(value),
    )?;
    record(
        &mut lines,
        |_| Key::Progress(service),
        |value: Progress| Value::Progress(value),
    )?;
    record(
        &mut lines,
        |_| Key::Slot(service, SlotName::Replica(7)),
        |value: Slot| Value::Slot(value),
    )?;
    record(
        &mut lines,
        |_| Key::NodeStatus(node),
        |value: NodeStatus| Value::NodeStatus(value),
    )?;
    record(
        &mut lines,
        |_| Key::TaskStatus(node, TaskId(4)),
        |value: TaskReport| Value::TaskReport(value),
    )?;
    record(
        &mut lines,
        |_| Key::Object(Kind::Secret, object),
        |value: Object| Value::Object(value),
    )?;
    record(
        &mut lines,
        |_| Key::Requests(node),
        |value: RequestLog| Value::Requests(value),
    )?;
    record(
        &mut lines,
        |_| Key::Lineage,
        |value: Lineage| Value::Lineage(value),
    )?;
    record(
        &mut lines,
        |_| Key::Shares(object),
        |value: Shares| Value::Shares(value),
    )?;
    record(
        &mut lines,
        |_| Key::Demand(node),
        |value: Demand| Value::Demand(value),
    )?;
    record(&mut lines, |_| Key::volume("db"), Value::Volume)?;
    record(&mut lines, |_| Key::LEVEL, Value::Level)?;
    record(&mut lines, |_| Key::ALERTS, Value::Alerts)?;
    record(
        &mut lines,
        |stack: &StackRecord| Key::stack(&stack.name),
        Value::Stack,
    )?;
    record(
        &mut lines,
        |_| Key::stack_part("shop", Part::Plan),
        Value::StackPart,
    )?;
    record(&mut lines, TlsRecord::key, Value::Tls)?;
    record(&mut lines, |_| Key::provisional(node), Value::Provisional)?;
    let template = |json: &String| Key::template(service, TemplateRef::hash_of(json));
    record(&mut lines, template, |value: String| Value::Template(value))?;
    Ok(lines)
}

/// Adds lines for the records of one kind.
fn record<T: Serialize + DeserializeOwned + Clone>(
    lines: &mut Vec<String>,
    key: impl Fn(&T) -> Key,
    value: impl Fn(T) -> Value,
) -> Result<()> {
    let found = samples(|body: &T| value(body.clone()).check(&key(body)).is_ok());
    ensure!(
        !found.is_empty(),
        "no sample of {} is valid",
        std::any::type_name::<T>()
    );
    for body in found {
        let key = key(&body);
        let stamp = Stamp {
            lineage: 5,
            epoch: 300,
            seq: 6,
        };
        let record = Record {
            key,
            stamp,
            author: NodeId(8),
            schema: SCHEMA,
            body: Some(value(body).encode()?),
        };
        lines.push(format!(
            "record {:032x} {}",
            record.hash(),
            hex::encode(codec::encode(&record)?)
        ));
    }
    Ok(())
}

/// Checks that this version reads a line of [`all`] and writes it again. A record may have gained fields that are zero.
pub fn check(line: &str) -> Result<()> {
    let (kind, rest) = line.split_once(' ').context("line has no frame")?;
    if kind == "message" {
        let frame = hex::decode(rest)?;
        let message: PeerMessage = codec::decode(&frame)?;
        ensure!(
            codec::encode(&message)? == frame,
            "{message:?} is encoded in another way"
        );
        return Ok(());
    }
    let (hash, rest) = rest.split_once(' ').context("record has no frame")?;
    let frame = hex::decode(rest)?;
    let record: Record = codec::decode(&frame)?;
    ensure!(
        format!("{:032x}", record.hash()) == hash,
        "{record:?} has another hash"
    );
    let value = Value::from_record(&record)?.context("record has no value")?;
    let body = value.encode()?;
    let added = body.strip_prefix(record.body.as_deref().unwrap_or_default());
    ensure!(
        added.is_some_and(|added| added.iter().all(|byte| *byte == 0)),
        "{value:?} is encoded in another way"
    );
    ensure!(
        codec::encode(&record)? == frame,
        "{record:?} is encoded in another way"
    );
    Ok(())
}

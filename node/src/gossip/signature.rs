//! Signs a node's report, so that the nodes that forward it cannot alter it: `PUBLIC_KEY SIGNATURE REPORT`.

use libp2p::identity::ed25519::PublicKey;
use shoal_identity::NodeKey;
use shoal_protocol::NodeId;

pub(super) fn sign(key: &NodeKey, incarnation: u64, report: &str) -> String {
    let signature = key
        .libp2p()
        .sign(&message(incarnation, report))
        .expect("Ed25519 signs any message");
    format!(
        "{} {} {report}",
        hex::encode(key.public_key()),
        hex::encode(signature)
    )
}

/// Returns the report in a signed text, if this incarnation of the node has signed it.
pub(super) fn verify(node: NodeId, incarnation: u64, signed: &str) -> Option<&str> {
    let mut parts = signed.splitn(3, ' ');
    let key: [u8; 32] = hex::decode(parts.next()?).ok()?.try_into().ok()?;
    let signature = hex::decode(parts.next()?).ok()?;
    let report = parts.next()?;
    if NodeId::from_public_key(&key) != node {
        return None;
    }

    let key = PublicKey::try_from_bytes(&key).ok()?;
    let is_valid = key.verify(&message(incarnation, report), &signature);
    is_valid.then_some(report)
}

/// Returns the bytes to sign. The prefix separates these signatures from all others by the same key.
fn message(incarnation: u64, report: &str) -> Vec<u8> {
    format!("shoal link report {incarnation} {report}").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_itself_can_write_its_report() {
        let key = NodeKey::generate();
        let signed = sign(&key, 2, "my links");
        assert_eq!(verify(key.node_id(), 2, &signed), Some("my links"));
        for (name, text) in [
            ("changed", signed.replace("my", "no")),
            ("of an earlier start", sign(&key, 1, "my links")),
            ("of another node", sign(&NodeKey::generate(), 2, "my links")),
            ("malformed", "00 00 x".to_owned()),
        ] {
            assert_eq!(verify(key.node_id(), 2, &text), None, "{name}");
        }
    }
}

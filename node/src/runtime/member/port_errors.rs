//! The ports that this node failed to open, as its status reports them.

use std::collections::BTreeMap;

use shoal_protocol::spec::{PublishedPort, Transport};

/// Upper bound on port errors in the node's status. The log has all of them.
const PORT_ERRORS_MAX: usize = 64;

/// Converts port errors for the node's status, which has port numbers only. Errors of UDP and SCTP ports name the
/// protocol.
pub(super) fn by_number(errors: &BTreeMap<PublishedPort, String>) -> BTreeMap<u16, String> {
    let mut numbers: BTreeMap<u16, String> = BTreeMap::new();
    for (port, error) in errors.iter().take(PORT_ERRORS_MAX) {
        let text = match port.transport {
            Transport::Tcp => error.clone(),
            Transport::Udp | Transport::Sctp => format!("{error} ({})", port.transport.name()),
        };

        let all = numbers.entry(port.number).or_default();
        if !all.is_empty() {
            all.push_str(", ");
        }
        all.push_str(&text);
    }
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_of_one_port_number_share_a_message() {
        let errors = [
            (PublishedPort::tcp(80), "taken"),
            (PublishedPort::tcp(53), "taken"),
            (PublishedPort::udp(53), "taken"),
            (PublishedPort::udp(67), "denied"),
        ];
        let got = by_number(&errors.map(|(port, error)| (port, error.to_owned())).into());
        let want = [
            (53, "taken, taken (udp)"),
            (67, "denied (udp)"),
            (80, "taken"),
        ];
        assert_eq!(
            got,
            want.map(|(port, error)| (port, error.to_owned())).into()
        );
    }
}

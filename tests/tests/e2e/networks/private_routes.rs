//! The daemon itself refuses a public port to the target of a private route, so Docker's clients cannot open one.

use anyhow::{Result, ensure};
use serde_json::json;
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab};

use crate::{WAIT, check, formed};

#[test]
#[ignore = "needs root"]
fn a_public_port_to_a_private_route_is_refused() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, publish(&cluster))
}

fn publish(lab: &Lab) -> Result<()> {
    let spec = json!({
        "Name": "admin",
        "Labels": {"shoal.http.80": "admin.test", "shoal.http.80.tls": "off", "shoal.http.80.allow": "10.0.0.0/8"},
        "TaskTemplate": {"ContainerSpec": {"Image": IMAGE}},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8039}]},
    });

    let socket = lab.node(1).socket();
    let reply = http::unix(&socket, "POST", "/services/create", &spec.to_string(), WAIT)?;
    let text = String::from_utf8_lossy(&reply.body);
    ensure!(
        reply.status == 400 && text.contains("route admin.test is private"),
        "{text}"
    );
    Ok(())
}

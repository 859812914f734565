//! Keeps containers of tasks from reaching each other on the engine's own bridge, which all of them share whatever
//! networks they are in.
//!
//! It uses the kernel's bridge port isolation. Traffic to and from the machine still passes, so published ports and
//! egress work. Standalone containers are not isolated, so they and tasks reach each other as usual.

use std::fs::File;
use std::io;

use futures::TryStreamExt;
use rtnetlink::LinkBridgePort;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};

use shoal_network::kernel::{name_of_link, namespace_id};
use shoal_network::overlay::bridge;

/// Isolates a container's ports on bridges, except on those of the cluster's networks. `container` is its network
/// namespace.
pub(super) async fn isolate(container: &File) -> io::Result<()> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    let connection = tokio::spawn(connection);
    let isolated = async {
        let links: Vec<LinkMessage> = handle
            .link()
            .get()
            .execute()
            .try_collect()
            .await
            .map_err(io::Error::other)?;
        // Comes after the list, as the kernel gives namespaces their numbers when it lists interfaces that lead there.
        let Some(namespace) = namespace_id(&handle, container).await? else {
            return Ok(());
        };
        let is_foreign = |index: u32| {
            let name = links
                .iter()
                .find(|link| link.header.index == index)
                .and_then(name_of_link);
            name.is_some_and(|name| !name.starts_with(bridge::NAME_PREFIX))
        };
        for link in links.iter().filter(|link| {
            link.attributes
                .contains(&LinkAttribute::LinkNetNsId(namespace))
        }) {
            let is_on_bridge = link
                .attributes
                .iter()
                .any(|attribute| matches!(attribute, LinkAttribute::Controller(index) if is_foreign(*index)));
            if is_on_bridge {
                let port = LinkBridgePort::new(link.header.index)
                    .isolated(true)
                    .build();
                handle
                    .link()
                    .set_port(port)
                    .execute()
                    .await
                    .map_err(io::Error::other)?;
            }
        }
        Ok(())
    };
    let result = isolated.await;
    connection.abort();
    result
}

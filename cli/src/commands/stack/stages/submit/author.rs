//! Finds out who runs a command.

use crate::client::Client;

/// Returns who runs this command, beginning with the name of the ssh key if the daemon knows one.
pub(super) async fn author(client: &Client) -> String {
    let session: serde_json::Value = client.get("/shoal/session").await.unwrap_or_default();
    match session["Name"].as_str() {
        Some("") | None => local_user(),
        Some(key) => format!("{key} ({})", local_user()),
    }
}

/// Returns who runs this command, as reported by the client. In a CI pipeline, that is the person who started it.
fn local_user() -> String {
    let user = ["GITHUB_ACTOR", "GITLAB_USER_LOGIN", "SUDO_USER", "USER"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok().filter(|user| !user.is_empty()))
        .unwrap_or_else(|| format!("uid {}", rustix::process::getuid().as_raw()));
    format!(
        "{user} on {}",
        rustix::system::uname().nodename().to_string_lossy()
    )
}

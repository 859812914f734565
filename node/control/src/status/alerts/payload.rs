//! Encodes the body of a webhook request. The URL's path selects the format, so compatible servers work too.

use serde_json::json;

/// Returns the content type and the body that carry `text` to a URL with this path.
pub fn encode(path: &str, text: &str) -> (&'static str, String) {
    const JSON: &str = "application/json";
    let segments: Vec<&str> = path
        .split('/')
        .filter(|segment| !segment.is_empty())
        .collect();

    // A task's error is part of the text, so nothing in it may count as a mention.
    match segments[..] {
        // Slack's incoming webhooks, and those of Mattermost.
        ["services" | "hooks", _, ..] | [_, .., "slack"] => {
            let escaped = text
                .replace('&', "&amp;")
                .replace('<', "&lt;")
                .replace('>', "&gt;");
            // Mattermost treats a plain `@channel` as a mention; a zero-width space prevents that.
            let escaped = escaped.replace('@', "@\u{200b}");
            (JSON, json!({"text": escaped}).to_string())
        }
        // Discord's "Execute Webhook", with or without the API's version.
        ["api", .., "webhooks", _, _] => (
            JSON,
            json!({"content": text, "allowed_mentions": {"parse": []}}).to_string(),
        ),
        // ntfy publishes the body of a request to a topic.
        _ => ("text/plain; charset=utf-8", text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_follows_from_the_path() {
        let slack = r#"{"text":"a &lt;b&gt;"}"#;
        let discord = r#"{"allowed_mentions":{"parse":[]},"content":"a <b>"}"#;
        for (path, want) in [
            ("/services/T1/B2/token", slack),
            ("/hooks/token", slack),
            ("/api/webhooks/1/token/slack", slack),
            ("/api/webhooks/1/token", discord),
            ("/api/v10/webhooks/1/token", discord),
            ("/topic", "a <b>"),
            ("/services", "a <b>"),
        ] {
            assert_eq!(encode(path, "a <b>").1, want, "{path}");
        }
        assert!(!encode("/hooks/token", "@channel").1.contains("@channel"));
    }
}

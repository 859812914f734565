//! Checks the manual's command lines and Compose files, without a cluster.

use std::collections::BTreeMap;
use std::io::ErrorKind as IoErrorKind;

use clap::Parser;
use clap::error::{ContextKind, ErrorKind};
use shoal_compose::Request;

use crate::Cli;

/// Returns true for the errors that are expected if prose mentions a command without spelling it out.
fn is_abbreviation(error: &clap::Error) -> bool {
    match error.kind() {
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelp
        | ErrorKind::DisplayVersion
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => true,
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            is_placeholder(error, ContextKind::InvalidValue)
        }
        ErrorKind::InvalidSubcommand => is_placeholder(error, ContextKind::InvalidSubcommand),
        _ => false,
    }
}

/// Reports whether the word that clap rejected is a placeholder, such as `NAME` or `…`.
fn is_placeholder(error: &clap::Error, kind: ContextKind) -> bool {
    error.get(kind).is_some_and(|value| {
        let text = value.to_string();
        text.is_empty() || text.contains(char::is_uppercase) || text.contains('…')
    })
}

#[test]
fn every_command_line_of_the_manual_is_accepted() {
    let invocations = shoal_manual::invocations("shoal");
    let mut refused = Vec::new();
    for invocation in &invocations {
        if let Err(error) = Cli::try_parse_from(&invocation.words)
            && !(invocation.is_mention && is_abbreviation(&error))
        {
            refused.push(format!(
                "{}: {}\n{error}",
                invocation.page,
                invocation.words.join(" ")
            ));
        }
    }

    println!("{} command lines", invocations.len());
    assert!(invocations.len() > 300, "the manual was not read");
    assert!(refused.is_empty(), "{}", refused.join("\n"));
}

/// Returns a whole Compose file for a block; `None` if the block is for another program.
fn compose_file(block: &str) -> Option<String> {
    if block.starts_with("deploy:") {
        let keys: Vec<_> = block.lines().map(|line| format!("    {line}\n")).collect();
        return Some(format!("services:\n  web:\n{}", keys.concat()));
    }
    block.contains("services:\n").then(|| block.to_owned())
}

#[test]
fn every_compose_file_of_the_manual_is_read_without_a_warning() {
    let variables = [
        ("SITE", "example.com"),
        ("API_KEY", "key"),
        ("STACK", "shop"),
    ];
    let environment =
        BTreeMap::from(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let mut count = 0;
    for page in shoal_manual::pages() {
        let blocks = page.blocks.iter().filter(|block| block.language == "yaml");
        for text in blocks.filter_map(|block| compose_file(&block.text)) {
            // An excerpt adds to a service that has an image.
            let is_excerpt = !text.contains("image:") && !text.contains("build:");
            let files = ["base.yml".to_owned(), "compose.yml".to_owned()];
            let request = Request {
                files: if is_excerpt { &files } else { &files[1..] },
                env_files: &[],
                profiles: &[],
                name: Some("shop"),
                project_directory: None,
                working_directory: "/shop",
                environment: &environment,
                interpolates: true,
                read_file: &|path| match path {
                    "/shop/base.yml" => Ok("services: {web: {image: myapp}}".into()),
                    "/shop/compose.yml" => Ok(text.clone().into()),
                    "/shop/.env" => Err(IoErrorKind::NotFound.into()),
                    "/shop/team.htpasswd" => Ok(format!("ada:$2y$05${}", "a".repeat(53)).into()),
                    _ => Ok("a secret".into()),
                },
            };

            match shoal_compose::stack(&request) {
                Ok((_, warnings)) => assert!(warnings.is_empty(), "{}: {warnings:?}", page.path),
                Err(error) => panic!("{}: {error}\n{text}", page.path),
            }
            count += 1;
        }
    }

    assert!(count >= 9, "only {count} files were found");
}

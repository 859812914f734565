//! The flags `--http`, `--http-add` and `--http-rm`, which edit the labels of routes.

use std::collections::BTreeMap;
use std::str::FromStr;

use shoal_protocol::http::labels::{self, PREFIX, RouteError};
use shoal_protocol::http::{RouteOptions, TlsMode};

use crate::error::CliError;

/// A route as a flag has it: `NAME[/PATH]:PORT[,OPTION=VALUE]...`.
#[derive(Debug, Clone)]
pub(crate) struct HttpFlag {
    name: String,
    port: u16,
    options: Vec<(String, String)>,
}

impl FromStr for HttpFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let route = parts
            .next()
            .filter(|route| !route.contains("://"))
            .and_then(|route| route.rsplit_once(':'));
        let (name, port) =
            route.ok_or("expected one name and the container's port, such as example.com:3000")?;
        let option = |part: &str| {
            let (option, value) = part.split_once('=').unwrap_or((part, ""));
            RouteOptions::default()
                .set(option, value)
                .map(|()| (option.to_owned(), value.to_owned()))
                .map_err(|error| error.to_string())
        };
        let options = parts.map(option).collect::<Result<_, _>>()?;
        Ok(Self {
            name: route_name(name).map_err(|error| error.to_string())?,
            port: labels::parse_port(port).map_err(|error| error.to_string())?,
            options,
        })
    }
}

/// Parses `NAME[/PATH]` into its normal form.
pub(crate) fn route_name(text: &str) -> Result<String, RouteError> {
    labels::parse_name(text).map(|(host, path)| host + &path)
}

/// Removes routes, then adds others. One that exists moves to its new port, which takes over the former port's options
/// unless it has routes already. A port without routes loses its options.
pub(crate) fn change(
    all: &mut BTreeMap<String, String>,
    gone: &[String],
    new: &[HttpFlag],
) -> Result<(), CliError> {
    if gone.is_empty() && new.is_empty() {
        return Ok(());
    }
    let mut routes = Vec::new();
    let mut options: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    for (label, value) in all.extract_if(.., |label, _| label.starts_with(PREFIX)) {
        let suffix = &label[PREFIX.len()..];
        if let Some((port, option)) = suffix.split_once('.') {
            options
                .entry(port.to_owned())
                .or_default()
                .insert(option.to_owned(), value);
        } else {
            let names = value
                .split(',')
                .map(|name| route_name(name).unwrap_or_else(|_| name.to_owned()));
            routes.extend(names.map(|name| (name, suffix.to_owned())));
        }
    }
    if let Some(name) = gone
        .iter()
        .find(|gone| routes.iter().all(|(name, _)| name != *gone))
    {
        return Err(CliError::Failed(format!(
            "the service has no route {name}; see 'shoal route ls'"
        )));
    }
    routes.retain(|(name, _)| !gone.contains(name));
    let mut given = BTreeMap::new();
    for flag in new {
        let port = flag.port.to_string();
        let is_new_port = routes.iter().all(|(_, used)| *used != port);
        let former = routes.extract_if(.., |(name, _)| *name == flag.name).next();
        let inherited = former
            .filter(|_| is_new_port)
            .and_then(|(_, port)| options.get(&port).cloned());
        let of_port = options
            .entry(port.clone())
            .or_insert(inherited.unwrap_or_default());
        let tls_before = tls_of(of_port);
        of_port.extend(flag.options.clone());
        let unnamed = routes
            .iter()
            .find(|(name, used)| *used == port && new.iter().all(|flag| flag.name != *name));
        if let Some((name, _)) = unnamed.filter(|_| tls_of(of_port) != tls_before) {
            return Err(CliError::Failed(format!(
                "that would change tls for {name} too, which has the same port; to change all its names, use \
                 --label-add {PREFIX}{port}.tls=VALUE"
            )));
        }
        for (option, value) in &flag.options {
            if given
                .insert((flag.port, option), value)
                .is_some_and(|other| other != value)
            {
                return Err(CliError::Misused(format!(
                    "all routes to port {port} share {option}; give it one value"
                )));
            }
        }
        routes.push((flag.name.clone(), port));
    }
    for (name, port) in routes {
        let of_port = options.remove(&port).unwrap_or_default();
        all.extend(
            of_port
                .into_iter()
                .map(|(option, value)| (format!("{PREFIX}{port}.{option}"), value)),
        );
        all.entry(format!("{PREFIX}{port}"))
            .and_modify(|names| names.extend([",", &name]))
            .or_insert(name);
    }
    Ok(())
}

fn tls_of(options: &BTreeMap<String, String>) -> TlsMode {
    options
        .get("tls")
        .and_then(|tls| tls.parse().ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_name_does_not_change_the_tls_of_others() {
        let mut all = BTreeMap::from([(format!("{PREFIX}80"), "a.test".to_owned())]);
        let error = change(&mut all, &[], &["b.test:80,tls=off".parse().unwrap()]).unwrap_err();
        assert!(
            error
                .to_string()
                .contains("would change tls for a.test too"),
            "{error}"
        );
    }

    #[test]
    fn flags_edit_the_labels_of_routes() {
        let mut all = BTreeMap::new();
        for (gone, new, expected) in [
            (
                "",
                "A.lan:80,tls=secret:lan b.lan/api/:80",
                "80=a.lan,b.lan/api 80.tls=secret:lan",
            ),
            ("a.lan", "", "80=b.lan/api 80.tls=secret:lan"),
            (
                "",
                "b.lan/api:81,protocol=h2c",
                "81=b.lan/api 81.protocol=h2c 81.tls=secret:lan",
            ),
            (
                "b.lan/api",
                "c.lan:81",
                "81=c.lan 81.protocol=h2c 81.tls=secret:lan",
            ),
            ("c.lan", "", ""),
        ] {
            let gone: Vec<String> = gone.split_whitespace().map(str::to_owned).collect();
            let new: Vec<HttpFlag> = new
                .split_whitespace()
                .map(|flag| flag.parse().unwrap())
                .collect();
            change(&mut all, &gone, &new).unwrap();
            let shown: Vec<String> = all
                .iter()
                .map(|(label, value)| format!("{label}={value}"))
                .collect();
            assert_eq!(shown.join(" ").replace(PREFIX, ""), expected);
        }
        assert!(change(&mut all, &["a.lan".to_owned()], &[]).is_err());
        assert!(
            change(
                &mut all,
                &[],
                &["a:80,tls=off", "b:80,tls=auto"].map(|flag| flag.parse().unwrap())
            )
            .is_err()
        );
    }
}

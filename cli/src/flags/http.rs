//! The flags `--http`, `--http-add` and `--http-rm`, which edit the labels of routes.

use std::collections::BTreeMap;
use std::str::FromStr;

use shoal_protocol::http::labels::{self, PREFIX, RouteError};
use shoal_protocol::http::{RouteOptions, TlsMode};

use crate::error::CliError;

/// A route in the notation of the flags: `NAME[/PATH]:PORT[,OPTION=VALUE]...`.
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

        let options = parts.map(parse_option).collect::<Result<_, _>>()?;
        Ok(Self {
            name: route_name(name).map_err(|error| error.to_string())?,
            port: labels::parse_port(port).map_err(|error| error.to_string())?,
            options,
        })
    }
}

/// Parses and validates `OPTION=VALUE`.
fn parse_option(text: &str) -> Result<(String, String), String> {
    let (option, value) = text.split_once('=').unwrap_or((text, ""));
    RouteOptions::default()
        .set(option, value)
        .map_err(|error| error.to_string())?;
    Ok((option.to_owned(), value.to_owned()))
}

/// Parses `NAME[/PATH]` into its normal form.
pub(crate) fn route_name(text: &str) -> Result<String, RouteError> {
    labels::parse_name(text).map(|(host, path)| host + &path)
}

/// Removes routes, then adds others. An existing route moves to its new port, which inherits the options of the old
/// port unless it already has routes. A port without routes loses its options.
pub(crate) fn change(
    labels: &mut BTreeMap<String, String>,
    remove: &[String],
    add: &[HttpFlag],
) -> Result<(), CliError> {
    if remove.is_empty() && add.is_empty() {
        return Ok(());
    }

    let mut table = RouteTable::take_from(labels);
    table.remove(remove)?;
    table.add(add)?;
    table.write_to(labels);
    Ok(())
}

/// The routes of a service while they are being edited.
#[derive(Default)]
struct RouteTable {
    /// The name and the port of each route.
    routes: Vec<(String, String)>,
    /// The options of each port.
    options: BTreeMap<String, BTreeMap<String, String>>,
}

impl RouteTable {
    /// Removes the labels of routes from `labels` and parses them.
    fn take_from(labels: &mut BTreeMap<String, String>) -> Self {
        let mut table = Self::default();
        for (label, value) in labels.extract_if(.., |label, _| label.starts_with(PREFIX)) {
            let suffix = &label[PREFIX.len()..];
            if let Some((port, option)) = suffix.split_once('.') {
                let options = table.options.entry(port.to_owned()).or_default();
                options.insert(option.to_owned(), value);
            } else {
                for name in value.split(',') {
                    let name = route_name(name).unwrap_or_else(|_| name.to_owned());
                    table.routes.push((name, suffix.to_owned()));
                }
            }
        }
        table
    }

    fn remove(&mut self, names: &[String]) -> Result<(), CliError> {
        for name in names {
            if self.routes.iter().all(|(existing, _)| existing != name) {
                return Err(CliError::Failed(format!(
                    "the service has no route {name}; see 'shoal route ls'"
                )));
            }
        }

        self.routes.retain(|(name, _)| !names.contains(name));
        Ok(())
    }

    fn add(&mut self, flags: &[HttpFlag]) -> Result<(), CliError> {
        let mut given = BTreeMap::new();
        for flag in flags {
            let port = flag.port.to_string();
            let is_new_port = self.routes.iter().all(|(_, used)| *used != port);
            let previous = self
                .routes
                .extract_if(.., |(name, _)| *name == flag.name)
                .next();
            let former_options = previous
                .and_then(|(_, old_port)| self.options.get(&old_port).cloned())
                .unwrap_or_default();
            let inherited = is_new_port.then(|| former_options.clone());

            let options = self
                .options
                .entry(port.clone())
                .or_insert(inherited.unwrap_or_default());
            let tls_before = tls_of(options);
            options.extend(flag.options.clone());
            let options_after = options.clone();
            if tls_of(&options_after) != tls_before
                && let Some(name) = self.other_route(&port, flags)
            {
                return Err(CliError::Failed(format!(
                    "that would change tls for {name} too, which has the same port; to change it for all routes to \
                     that port, use --label-add {PREFIX}{port}.tls=VALUE"
                )));
            }

            let is_lost = |option: &&str| {
                former_options.contains_key(*option) && !options_after.contains_key(*option)
            };
            if let Some(option) = labels::ACCESS_OPTIONS.into_iter().find(is_lost) {
                return Err(CliError::Failed(format!(
                    "that would open {}, as port {port} lacks the option {option}; add the option, or remove the \
                     route first",
                    flag.name
                )));
            }

            for (option, value) in &flag.options {
                let earlier = given.insert((flag.port, option), value);
                if earlier.is_some_and(|earlier| earlier != value) {
                    return Err(CliError::Misused(format!(
                        "all routes to port {port} share {option}; give it one value"
                    )));
                }
            }

            self.routes.push((flag.name.clone(), port));
        }
        Ok(())
    }

    /// Returns the name of a route to `port` that none of `flags` mentions.
    fn other_route(&self, port: &str, flags: &[HttpFlag]) -> Option<&str> {
        self.routes
            .iter()
            .find(|(name, used)| used == port && flags.iter().all(|flag| flag.name != *name))
            .map(|(name, _)| name.as_str())
    }

    /// Adds the labels for all routes, and for the options of their ports.
    fn write_to(mut self, labels: &mut BTreeMap<String, String>) {
        for (name, port) in self.routes {
            for (option, value) in self.options.remove(&port).unwrap_or_default() {
                labels.insert(format!("{PREFIX}{port}.{option}"), value);
            }
            labels
                .entry(format!("{PREFIX}{port}"))
                .and_modify(|names| names.extend([",", &name]))
                .or_insert(name);
        }
    }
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
    fn a_private_name_is_not_moved_to_an_open_port() {
        let mut all = BTreeMap::new();
        let flags = ["a.test:80,users=team", "b.test:81"].map(|flag| flag.parse().unwrap());
        change(&mut all, &[], &flags).unwrap();

        let error = change(&mut all, &[], &["a.test:81".parse().unwrap()]).unwrap_err();
        assert!(error.to_string().contains("would open a.test"), "{error}");
    }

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

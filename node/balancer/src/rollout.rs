//! The part that a backend of an HTTP route plays while its service is updated.

/// What the proxy has to know of a backend during an update. The default is that of a service without one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rollout {
    /// Backends with the same number run the same version.
    pub version: usize,
    pub role: Role,
    pub scrutiny: Scrutiny,
}

/// The requests that a backend gets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// Its share of all requests.
    #[default]
    Serving,
    /// Those that its successor fails.
    Reserve,
    /// None from visitors, as it has not responded well.
    Held,
}

/// How a proxy judges a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Scrutiny {
    /// Not at all. Such backends are what the others are compared with.
    #[default]
    None,
    /// By its responses to visitors.
    Watched,
    /// By those, and by requests of the proxy's own.
    Probed,
}

//! Verifies the passwords of visitors to private routes.
//!
//! bcrypt is slow on purpose, so anyone could keep a node busy with wrong passwords. Hashes are therefore verified on
//! one thread, which rests between them, and lists of users take turns on it. A password that was right once is
//! recognized without that thread, so a flood delays only the first request of a user.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep};

use crate::quota::RateLimiter;

/// The thread rests this many times as long as it has worked, so it uses at most a quarter of a CPU.
const REST_FACTOR: u32 = 3;

/// Passwords that are verified per second for one client, after a burst of four times as many. Further ones get 429.
const ATTEMPTS_PER_SECOND: u32 = 3;

/// The users of a private route.
pub struct Users {
    by_name: BTreeMap<String, User>,
    /// Held by the one request of these users that may wait for the thread.
    pub(crate) turn: Arc<tokio::sync::Mutex<()>>,
}

struct User {
    hash: String,
    /// The [`User::fingerprint`] of the password that last matched `hash`.
    accepted: Mutex<Option<[u8; 32]>>,
}

/// A name and a password, as a client has sent them.
pub(crate) struct Credentials {
    name: String,
    password: Vec<u8>,
}

/// The thread on which passwords are verified.
pub(crate) struct Verifier {
    runtime: Handle,
    /// Held during a verification and the rest after it.
    busy: Arc<tokio::sync::Mutex<()>>,
    pub(crate) attempts: RateLimiter,
}

impl Users {
    /// Takes the bcrypt hash of each user's password.
    pub fn new(hashes: BTreeMap<String, String>) -> Self {
        let mut by_name = BTreeMap::new();
        for (name, hash) in hashes {
            let accepted = Mutex::default();
            by_name.insert(name, User { hash, accepted });
        }

        Self {
            by_name,
            turn: Arc::default(),
        }
    }

    /// Returns true if these credentials have been verified before.
    pub(crate) fn recognizes(&self, credentials: &Credentials) -> bool {
        let Some(user) = self.by_name.get(&credentials.name) else {
            return false;
        };
        let fingerprint = user.fingerprint(&credentials.password);
        *user.accepted.lock() == Some(fingerprint)
    }

    /// Blocks for as long as bcrypt takes.
    fn verify(&self, credentials: &Credentials) -> bool {
        let user = self.by_name.get(&credentials.name);
        // An unknown name takes as long as a known one, so that the delay does not tell which names exist.
        let Some(compared) = user.or(self.by_name.values().next()) else {
            return false;
        };
        let is_match = bcrypt::verify(&credentials.password, &compared.hash).unwrap_or(false);

        match user {
            Some(user) if is_match => {
                *user.accepted.lock() = Some(user.fingerprint(&credentials.password));
                true
            }
            Some(_) | None => false,
        }
    }
}

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Users").finish_non_exhaustive()
    }
}

impl User {
    /// Returns a fast digest of a password. Clients do not know its salt, so comparing it need not take constant time.
    fn fingerprint(&self, password: &[u8]) -> [u8; 32] {
        let salted = Sha256::new_with_prefix(&self.hash);
        salted.chain_update(password).finalize().into()
    }
}

impl Credentials {
    /// Parses the value of `Authorization`; `None` for any scheme but `Basic`.
    pub(crate) fn parse(header: &HeaderValue) -> Option<Self> {
        let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }

        let decoded = STANDARD.decode(encoded.trim()).ok()?;
        let colon = decoded.iter().position(|byte| *byte == b':')?;
        Some(Self {
            name: String::from_utf8_lossy(&decoded[..colon]).into_owned(),
            password: decoded[colon + 1..].to_vec(),
        })
    }
}

impl Verifier {
    pub(crate) fn new(runtime: Handle, now: Instant) -> Self {
        Self {
            runtime,
            busy: Arc::default(),
            attempts: RateLimiter::new(ATTEMPTS_PER_SECOND, now),
        }
    }

    /// Verifies credentials after those of other lists that are waiting. The work is spawned with the `turn`, so that a
    /// client which disconnects skips neither the queue nor the rest.
    pub(crate) fn start(
        &self,
        users: Arc<Users>,
        credentials: Credentials,
        turn: OwnedMutexGuard<()>,
    ) -> oneshot::Receiver<bool> {
        let (sender, verdict) = oneshot::channel();
        let busy = self.busy.clone();
        self.runtime.spawn(async move {
            let _busy = busy.lock().await;
            let started = Instant::now();
            let _ = sender.send(users.verify(&credentials));
            drop(turn);
            sleep(started.elapsed() * REST_FACTOR).await;
        });
        verdict
    }
}

//! Performs single ACME operations with instant-acme. Retries and delays are left to [`shoal_control::network::http::acme`].

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use hyper::{Request, StatusCode};
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error,
    ExternalAccountKey, Identifier, NewAccount, NewOrder, OrderStatus, Problem, RevocationReason,
    RevocationRequest,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use shoal_control::network::http::acme::{Call, Failure, Operation, Reply};
use shoal_control::status::findings::one_line;
use shoal_http::HttpClient;
use shoal_identity::Purpose;
use shoal_protocol::WallTime;
use shoal_protocol::credentials::tls::{self, Order, Registration};
use shoal_protocol::http::{AcmeSettings, LETS_ENCRYPT};
use shoal_protocol::object::Sealed;
use zeroize::Zeroizing;

use super::bundle::Bundle;
use super::keyring::Keyring;
use super::self_check;

mod transport;

use transport::{LastResponse, Transport};

/// Upper bound on the length of a URL from the CA that is stored.
const URL_BYTES_MAX: usize = 2048;
/// Namespace of ACME problem types. Source: RFC 8555, 6.7.
const PROBLEM_PREFIX: &str = "urn:ietf:params:acme:error:";

/// A client for the cluster's CA.
pub struct AcmeClient {
    /// False if the operator forbids this daemon to contact the default directory.
    allows_lets_encrypt: bool,
    /// The cached HTTP client, and the settings that it was built for.
    transport: Option<(AcmeSettings, Transport)>,
}

/// The secrets that a call may need.
pub struct Credentials {
    pub keyring: Keyring,
    /// The content of the secret for external account binding; `None` if there is no such secret.
    pub eab_key: Option<Zeroizing<Vec<u8>>>,
}

/// One call in progress.
struct Exchange<'a> {
    call: &'a Call,
    credentials: &'a Credentials,
    transport: &'a Transport,
}

impl AcmeClient {
    pub fn new(allows_lets_encrypt: bool) -> Self {
        Self {
            allows_lets_encrypt,
            transport: None,
        }
    }

    /// Performs a call. `now` is used as the CA's time if its response has no date.
    pub async fn call(
        &mut self,
        call: &Call,
        credentials: &Credentials,
        now: WallTime,
    ) -> Result<Reply, Failure> {
        let transport = self
            .transport(call)
            .await
            .map_err(|error| failure(error, LastResponse::default()))?;

        let exchange = Exchange {
            call,
            credentials,
            transport: &transport,
        };
        let reply = exchange.perform(now).await;

        let last = transport.take_last();
        reply.map_err(|error| failure(error, last))
    }

    async fn transport(&mut self, call: &Call) -> Result<Transport, Error> {
        let directory = call.settings.directory();
        if directory == LETS_ENCRYPT && !self.allows_lets_encrypt {
            return Err(other("shoald runs with --lets-encrypt=false"));
        }
        // The library panics on a malformed URL.
        directory.parse::<hyper::Uri>()?;

        // `ReadClock` also reloads the system's root certificates, as the operator may have added one.
        if let Some((settings, transport)) = &self.transport
            && *settings == call.settings
            && call.operation != Operation::ReadClock
        {
            return Ok(transport.clone());
        }

        let root = call.settings.root.clone();
        let client = tokio::task::spawn_blocking(move || HttpClient::new(Some(&root)))
            .await
            .map_err(other)?;
        let transport = Transport::new(client.map_err(other)?);
        self.transport = Some((call.settings.clone(), transport.clone()));
        Ok(transport)
    }
}

impl Exchange<'_> {
    async fn perform(&self, now: WallTime) -> Result<Reply, Error> {
        match &self.call.operation {
            Operation::ReadClock => self.read_clock(now).await,
            Operation::Register => self.register().await,
            Operation::UpdateContact => self.update_contact().await,
            Operation::SelfCheck => self.self_check().await,
            Operation::NewOrder(replaced) => self.new_order(replaced.as_deref()).await,
            Operation::Poll(order) => self.poll(order).await,
            Operation::Validate(order) => self.validate(order).await,
            Operation::Finalize(order) => self.finalize(order).await,
            Operation::RenewalInfo(chain) => self.renewal_info(chain).await,
            Operation::Revoke(chain) => self.revoke(chain).await,
        }
    }

    async fn read_clock(&self, now: WallTime) -> Result<Reply, Error> {
        let url = self.call.settings.directory();
        let request = Request::get(url).body(Bytes::new())?;
        let mut response = self.transport.send(request).await?;
        let body = response.body.into_bytes().await.map_err(Error::Other)?;

        let directory: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let nonce_url = directory["newNonce"].as_str();
        if nonce_url.is_none_or(|url| url.parse::<hyper::Uri>().is_err()) {
            return Err(other(format!(
                "{url} responded with {} and no ACME directory",
                response.parts.status
            )));
        }

        Ok(Reply::Clock(self.transport.take_last().date.unwrap_or(now)))
    }

    async fn register(&self) -> Result<Reply, Error> {
        let settings = &self.call.settings;
        let binding = if settings.eab_id.is_empty() {
            None
        } else {
            Some(self.external_account()?)
        };
        let contact = self.contact();
        let contact = contact.as_deref();
        let request = NewAccount {
            contact: contact.as_slice(),
            terms_of_service_agreed: true,
            only_return_existing: false,
        };

        let builder = Account::builder_with_http(Box::new(self.transport.clone()));
        let (account, credentials) = builder
            .create(&request, settings.directory().to_owned(), binding.as_ref())
            .await?;

        let key = credentials.private_key().secret_pkcs8_der();
        Ok(Reply::Registered(Registration {
            url: stored_url(account.id())?,
            key: self.seal_key(key)?,
            thumbprint: account.key_thumbprint().to_owned(),
            email: settings.email.clone(),
            eab_id: settings.eab_id.clone(),
        }))
    }

    fn external_account(&self) -> Result<ExternalAccountKey, Error> {
        let AcmeSettings {
            eab_id, eab_secret, ..
        } = &self.call.settings;
        let Some(key) = self.decode_eab_key() else {
            let detail = format!("secret {eab_secret} has no key in base64url");
            return Err(refusal("externalAccountRequired", detail));
        };
        Ok(ExternalAccountKey::new(eab_id.clone(), &key))
    }

    fn decode_eab_key(&self) -> Option<Zeroizing<Vec<u8>>> {
        let secret = self.credentials.eab_key.as_ref()?;
        let text = str::from_utf8(secret).ok()?.trim().trim_end_matches('=');
        URL_SAFE_NO_PAD.decode(text).ok().map(Zeroizing::new)
    }

    async fn update_contact(&self) -> Result<Reply, Error> {
        let account = self.account().await?;
        account
            .update_contacts(self.contact().as_deref().as_slice())
            .await?;

        Ok(Reply::Registered(Registration {
            email: self.call.settings.email.clone(),
            ..self.registration()?.clone()
        }))
    }

    async fn self_check(&self) -> Result<Reply, Error> {
        if self.call.uses_dns {
            return Ok(Reply::Checked(Ok(())));
        }

        let thumbprint = &self.registration()?.thumbprint;
        let outcome = self_check::run(&self.call.host, thumbprint).await;
        Ok(Reply::Checked(outcome))
    }

    async fn new_order(&self, replaced: Option<&str>) -> Result<Reply, Error> {
        let key = Zeroizing::new(KeyPair::generate().map_err(other)?.serialize_pem());
        let key = self.seal_key(key.as_bytes())?;

        let account = self.account().await?;
        let names = [Identifier::Dns(self.call.host.clone())];
        let mut request = NewOrder::new(&names);
        if let Some(replaced) = replaced.and_then(|chain| identifier(chain).ok()) {
            request = request.replaces(replaced);
        }

        let order = match account.new_order(&request).await {
            Err(error) if replaced.is_some() && refuses_replacement(&error) => {
                tracing::debug!(
                    host = self.call.host,
                    %error,
                    "retrying the order without naming the certificate that it replaces"
                );
                account.new_order(&NewOrder::new(&names)).await?
            }
            order => order?,
        };

        Ok(Reply::Ordered(Order {
            url: stored_url(order.url())?,
            key,
            is_counted: false,
        }))
    }

    async fn poll(&self, stored: &Order) -> Result<Reply, Error> {
        let mut order = self.order(stored).await?;
        let processing = Reply::Processing(self.retry_after());
        let is_invalid = match order.state().status {
            OrderStatus::Ready => return Ok(Reply::Ready),
            OrderStatus::Processing => return Ok(processing),
            OrderStatus::Valid => {
                let chain = order.certificate().await?.unwrap_or_default();
                return self.accept(&chain, stored);
            }
            OrderStatus::Pending => false,
            OrderStatus::Invalid => true,
        };

        // Only the challenge shows why an order failed, or whether validation of a pending order has started.
        let order_error = order.state().error.clone();
        let mut authorizations = order.authorizations();
        let mut authorization = authorizations.next().await.ok_or("authorization")??;
        let challenge = authorization
            .challenges
            .iter()
            .find(|challenge| challenge.r#type == self.challenge_type());

        if is_invalid {
            let challenge_error = challenge.and_then(|challenge| challenge.error.clone());
            return Err(invalid_order(challenge_error.or(order_error)));
        }

        let is_started =
            challenge.is_some_and(|challenge| challenge.status != ChallengeStatus::Pending);
        if is_started || authorization.status != AuthorizationStatus::Pending {
            return Ok(processing);
        }

        match authorization.challenge(ChallengeType::Dns01) {
            Some(challenge) if self.call.uses_dns => Ok(Reply::NeedsRecord(
                challenge.key_authorization().dns_value(),
            )),
            Some(_) | None => Ok(Reply::Pending),
        }
    }

    fn challenge_type(&self) -> ChallengeType {
        if self.call.uses_dns {
            ChallengeType::Dns01
        } else {
            ChallengeType::Http01
        }
    }

    /// Validates a chain from the CA, so that an unusable one does not replace a working certificate.
    fn accept(&self, chain: &str, order: &Order) -> Result<Reply, Error> {
        let key = self.private_key(order)?;
        let certificate = Bundle::from_parts(chain, &key).and_then(|bundle| {
            bundle.check_name(&self.call.host)?;
            bundle.seal(self.call.record, &self.credentials.keyring)
        });
        certificate
            .map(Reply::Issued)
            .map_err(|error| refusal("invalid", format!("its chain is unusable: {error}")))
    }

    async fn validate(&self, stored: &Order) -> Result<Reply, Error> {
        let mut order = self.order(stored).await?;
        let mut authorizations = order.authorizations();
        let mut authorization = authorizations.next().await.ok_or("authorization")??;

        let name = if self.call.uses_dns {
            "DNS-01"
        } else {
            "HTTP-01"
        };
        let mut challenge = authorization
            .challenge(self.challenge_type())
            .ok_or_else(|| {
                refusal(
                    "rejectedIdentifier",
                    format!("it offers no {name} challenge"),
                )
            })?;
        challenge.set_ready().await?;
        Ok(Reply::Processing(self.retry_after()))
    }

    async fn finalize(&self, stored: &Order) -> Result<Reply, Error> {
        let key = KeyPair::from_pem(&String::from_utf8_lossy(&self.private_key(stored)?))
            .map_err(other)?;
        let mut params = CertificateParams::new([self.call.host.clone()]).map_err(other)?;
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&key).map_err(other)?;

        let mut order = self.order(stored).await?;
        order.finalize_csr(request.der()).await?;
        Ok(Reply::Processing(self.retry_after()))
    }

    async fn renewal_info(&self, chain: &str) -> Result<Reply, Error> {
        let account = self.account().await?;
        let (info, _) = account.renewal_info(&identifier(chain)?).await?;
        if let Some(url) = info.explanation_url.as_deref().map(one_line) {
            tracing::warn!(
                host = self.call.host,
                url,
                "the CA has published an explanation for its renewal window"
            );
        }

        let window = [info.suggested_window.start, info.suggested_window.end];
        let [start, end] =
            window.map(|time| WallTime(time.unix_timestamp_nanos().try_into().unwrap_or(0)));
        Ok(Reply::RenewalWindow {
            start,
            end,
            retry_after: self.retry_after(),
        })
    }

    async fn revoke(&self, chain: &str) -> Result<Reply, Error> {
        let account = self.account().await?;
        let certificate = leaf(chain)?;
        let request = RevocationRequest {
            certificate: &certificate,
            reason: Some(RevocationReason::KeyCompromise),
        };
        account.revoke(&request).await?;
        Ok(Reply::Revoked)
    }

    async fn order(&self, stored: &Order) -> Result<instant_acme::Order, Error> {
        self.account().await?.order(stored.url.clone()).await
    }

    async fn account(&self) -> Result<Account, Error> {
        let Registration { url, key, .. } = self.registration()?;
        let directory = self.call.settings.directory();
        let key = self
            .credentials
            .keyring
            .open(Purpose::Tls(tls::Account::key_of(directory)), key)
            .map_err(other)?;

        let builder = Account::builder_with_http(Box::new(self.transport.clone()));
        builder
            .from_parts(url.clone(), key.as_slice().into(), directory.to_owned())
            .await
    }

    fn registration(&self) -> Result<&Registration, Error> {
        self.call.registration.as_ref().ok_or(Error::Str("account"))
    }

    fn seal_key(&self, key: &[u8]) -> Result<Sealed, Error> {
        self.credentials
            .keyring
            .seal(Purpose::Tls(self.call.record), key)
            .map_err(other)
    }

    fn private_key(&self, order: &Order) -> Result<Zeroizing<Vec<u8>>, Error> {
        self.credentials
            .keyring
            .open(Purpose::Tls(self.call.record), &order.key)
            .map_err(other)
    }

    fn contact(&self) -> Option<String> {
        let email = &self.call.settings.email;
        (!email.is_empty()).then(|| format!("mailto:{email}"))
    }

    fn retry_after(&self) -> Option<Duration> {
        self.transport.take_last().retry_after
    }
}

/// Returns true if an order may succeed without `replaces` (RFC 9773, 5): the CA does not support ARI, an order whose
/// URL was lost already names that certificate, or another account ordered it.
fn refuses_replacement(error: &Error) -> bool {
    match error {
        Error::Unsupported(_) => true,
        Error::Api(Problem {
            r#type: Some(problem),
            ..
        }) => matches!(
            problem.trim_start_matches(PROBLEM_PREFIX),
            "alreadyReplaced" | "conflict" | "malformed" | "unauthorized"
        ),
        _ => false,
    }
}

/// Returns the CA's reason for an invalid order, or a general one if it gave none.
fn invalid_order(problem: Option<Problem>) -> Error {
    match problem {
        Some(Problem {
            r#type: Some(kind),
            detail: Some(detail),
            ..
        }) => refusal(&kind, detail),
        Some(_) | None => refusal("invalid", "the order has expired or failed"),
    }
}

/// Classifies an error as a verdict of the CA, or as a transient failure after which the same request may succeed.
fn failure(error: Error, last: LastResponse) -> Failure {
    let LastResponse {
        status,
        retry_after,
        ..
    } = last;

    let (problem, detail) = match (error, status) {
        (Error::Api(Problem { r#type, detail, .. }), _) => {
            let problem = r#type
                .unwrap_or_default()
                .trim_start_matches(PROBLEM_PREFIX)
                .to_owned();
            let detail = detail.unwrap_or_else(|| problem.clone());

            let is_transient =
                problem == "badNonce" || status.is_some_and(|status| status.is_server_error());
            if is_transient {
                (None, detail)
            } else {
                (Some(problem), detail)
            }
        }
        (error @ Error::Unsupported(_), _) => (Some("unsupported".to_owned()), error.to_string()),
        (_, Some(status @ StatusCode::TOO_MANY_REQUESTS)) => {
            (Some("rateLimited".to_owned()), status.to_string())
        }
        (_, Some(status @ StatusCode::NOT_FOUND)) => {
            (Some("invalid".to_owned()), status.to_string())
        }
        (_, Some(status)) if !status.is_success() => (None, status.to_string()),
        (error, _) => (None, error.to_string()),
    };

    Failure {
        problem,
        detail,
        retry_after,
    }
}

fn leaf(chain: &str) -> Result<CertificateDer<'static>, Error> {
    CertificateDer::from_pem_slice(chain.as_bytes()).map_err(other)
}

fn identifier(chain: &str) -> Result<CertificateIdentifier<'static>, Error> {
    CertificateIdentifier::try_from(&leaf(chain)?).map_err(other)
}

fn stored_url(url: &str) -> Result<String, Error> {
    if url.len() <= URL_BYTES_MAX {
        Ok(url.to_owned())
    } else {
        Err(other("the CA returned a URL that is too long"))
    }
}

fn refusal(problem: &str, detail: impl Into<String>) -> Error {
    let detail = Some(detail.into());
    Error::Api(Problem {
        r#type: Some(problem.to_owned()),
        detail,
        status: None,
        subproblems: Vec::new(),
    })
}

fn other(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Other(error.into())
}

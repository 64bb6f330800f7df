//! Authenticates HTTP requests.
//!
//! Invariants:
//! - each request is authenticated by its own credentials, because a proxy shares connections
//!   between users;
//! - a connection counts against the quota of the user of its last request, and that of a trusted
//!   proxy only during the request;
//! - no web page is served, with or without access control: browsers add passwords and certificates
//!   by themselves.

use crate::problem::{HttpProblem, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::header::{AUTHORIZATION, HOST, HeaderValue, ORIGIN};
use hyper::{HeaderMap, StatusCode};
use ring::digest::{Digest, SHA256, digest};
use ringmq_gateway_base::login::UserLogin;
use ringmq_gateway_base::socket::PeerIdentity;
use ringmq_gateway_base::users::{AuthenticatedClient, UserClient};
use ringmq_gateway_base::{Config, GatewayBase};
use ringmq_service::exposure::is_allowed_host_header;
use std::sync::Arc;

/// The authenticated sender of a request.
pub(crate) struct HttpCaller {
    pub(crate) user_client: Arc<UserClient>,
    /// `None` without access control.
    login: Option<Box<UserLogin>>,
    /// A hash, so that the time of a comparison says nothing about the password.
    credentials_hash: Option<Digest>,
}

impl HttpCaller {
    /// Authenticates a request. `previous_caller`: the caller of the connection's previous request.
    pub(crate) async fn authenticate(
        base: &GatewayBase,
        peer: &PeerIdentity,
        headers: &HeaderMap,
        previous_caller: Option<HttpCaller>,
    ) -> Result<HttpCaller> {
        let header =
            headers.get(AUTHORIZATION).filter(|_| base.config.access).map(HeaderValue::as_bytes);
        let credentials = header.map(|header| digest(&SHA256, header));
        if let Some(previous_caller) = previous_caller
            .filter(|previous_caller| previous_caller.is_valid_for(credentials.as_ref()))
        {
            return Ok(previous_caller);
        }
        let (name, password) = header.map(parse_basic_auth).transpose()?.unzip();
        let password = password.as_deref().map(str::as_bytes);
        let (user, login) =
            Box::pin(base.passwords.authenticate(base, peer, name.as_deref(), password)).await?;
        let user_client =
            Box::pin(AuthenticatedClient::for_user(base, &user, peer.address)).await?.user_client;
        Ok(HttpCaller { user_client, login, credentials_hash: credentials })
    }

    fn is_valid_for(&self, credentials: Option<&Digest>) -> bool {
        self.credentials_hash.as_ref().map(Digest::as_ref) == credentials.map(Digest::as_ref)
            && self.check_not_revoked().is_ok()
    }

    /// Fails if the user was deleted, or has another password.
    pub(crate) fn check_not_revoked(&self) -> Result<()> {
        let Some(login) = &self.login else { return Ok(()) };
        login.user().map(drop).map_err(|reason| HttpProblem::new(StatusCode::UNAUTHORIZED, reason))
    }

    /// Waits until [`HttpCaller::check_not_revoked`] fails.
    pub(crate) async fn wait_until_revoked(&mut self) -> HttpProblem {
        loop {
            match (self.check_not_revoked(), &mut self.login) {
                (Err(problem), _) => return problem,
                (Ok(()), Some(login)) => login.changed().await,
                (Ok(()), None) => std::future::pending().await,
            }
        }
    }
}

/// Reads name and password from an `Authorization` header.
pub(crate) fn parse_basic_auth(header: &[u8]) -> Result<(String, String)> {
    let read = || {
        let (_, encoded) = header
            .split_at_checked(6)
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"Basic "))?;
        let text = String::from_utf8(BASE64_STANDARD.decode(encoded.trim_ascii()).ok()?).ok()?;
        text.split_once(':').map(|(name, password)| (name.to_owned(), password.to_owned()))
    };
    read().ok_or_else(|| {
        HttpProblem::new(
            StatusCode::UNAUTHORIZED,
            "send the name and password of a user with Basic authentication",
        )
    })
}

/// Rejects the requests of web pages. They have `Origin` even after DNS rebinding; `Host` is a
/// second guard where only loopback protects the cluster.
pub(crate) fn reject_browser_requests(config: &Config, headers: &HeaderMap) -> Result<()> {
    let is_foreign =
        |host: &HeaderValue| !host.to_str().is_ok_and(|host| is_allowed_host_header(host, &[]));
    let detail = if headers.contains_key(ORIGIN) {
        "the request has an Origin header, and web pages may not use this API: call it from a server"
    } else if !config.access && !config.insecure && headers.get(HOST).is_some_and(is_foreign) {
        "the Host header must be localhost or an IP address; other names need access control or --insecure"
    } else {
        return Ok(());
    };
    Err(HttpProblem::new(StatusCode::FORBIDDEN, detail))
}

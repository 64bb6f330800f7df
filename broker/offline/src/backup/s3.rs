//! A prefix of an S3 bucket: the settings of its client, and whole listings.
//!
//! Invariants:
//! - without keys no client is built, unless `--instance-credentials` allows it: the library would
//!   query the host's metadata service;
//! - a listing has all our objects, or fails. The library alone would take a page without a
//!   continuation token for the last one, and any XML for an empty page.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{ClientConfigKey, ClientOptions, RetryConfig};

use super::retry::{StoreRetries, store_error};
use super::url::{StoreAccess, is_valid_name};
use crate::error::{OfflineError, OfflineErrorKind};
use crate::report::Reporter;

/// Timeout of one request, unless `AWS_TIMEOUT` is set.
const REQUEST_TIMEOUT: &str = "120s";
/// S3's longest page.
const PAGE_KEYS_MAX: usize = 1000;
/// The characters of our objects' names, in order.
const NAME_CHARACTERS: &str = "-0123456789abcdef";

pub(super) struct S3Prefix {
    pub(super) bucket: AmazonS3,
    pub(super) prefix: Path,
    /// S3 Express rejects `start-after`.
    has_start_after: bool,
}

impl S3Prefix {
    pub(super) fn open(
        url: &str,
        bucket: &str,
        prefix: Path,
        access: StoreAccess,
        reporter: Reporter,
    ) -> Result<S3Prefix, OfflineError> {
        let builder = s3_settings(bucket, access, reporter)?;
        let has_start_after = !is_enabled(&builder, Key::S3Express);
        // An error means that a crypto provider is already installed.
        let _ = Arc::unwrap_or_clone(ringmq_tls::crypto_provider()).install_default();
        let bucket = builder.build().map_err(|error| OfflineError {
            kind: OfflineErrorKind::Usage,
            ..store_error(url, &error)
        })?;
        Ok(S3Prefix { bucket, prefix, has_start_after })
    }

    /// Lists the names and sizes in a directory. It may leave out those up to `after`.
    ///
    /// A store without ListObjectsV2 cannot continue a listing, so the rest of it is listed by
    /// longer prefixes.
    pub(super) async fn list(
        &self,
        url: &str,
        retries: &StoreRetries,
        directory: &str,
        after: Option<&str>,
    ) -> Result<BTreeMap<String, u64>, OfflineError> {
        let root: String = self.prefix.parts().map(|part| format!("{}/", part.as_ref())).collect();
        let offset = after.filter(|_| self.has_start_after).map(|name| format!("{root}{name}"));
        let mut listed_until = format!("{root}{}", after.unwrap_or_default());
        let mut sizes = BTreeMap::new();
        let mut prefixes = vec![format!("{root}{directory}/")];
        while let Some(prefix) = prefixes.pop() {
            if prefix < listed_until && !listed_until.starts_with(&prefix) {
                continue;
            }
            let (keys, is_whole) = self.list_pages(url, retries, &prefix, offset.clone()).await?;
            if !is_whole {
                let last = keys.keys().next_back().filter(|last| **last > prefix);
                listed_until = listed_until.max(last.ok_or_else(|| listing_error(url))?.clone());
                prefixes.extend(NAME_CHARACTERS.chars().rev().map(|it| format!("{prefix}{it}")));
            }
            sizes.extend(keys.into_iter().map(|(key, size)| (key[root.len()..].to_owned(), size)));
        }
        Ok(sizes)
    }

    /// Follows the continuation tokens. Returns the keys, and whether they are all with the prefix.
    async fn list_pages(
        &self,
        url: &str,
        retries: &StoreRetries,
        prefix: &str,
        offset: Option<String>,
    ) -> Result<(BTreeMap<String, u64>, bool), OfflineError> {
        let mut keys = BTreeMap::new();
        let mut options = PaginatedListOptions { offset, ..Default::default() };
        loop {
            let request = || self.bucket.list_paginated(Some(prefix), options.clone());
            let page = retries.run(request).await?;
            let flags = page.result.extensions.get::<ListingFlags>();
            let is_truncated = flags.ok_or_else(|| listing_error(url))?.is_truncated;
            let is_truncated = is_truncated.unwrap_or(page.result.objects.len() >= PAGE_KEYS_MAX);
            let (known, is_empty) = (keys.len(), page.result.objects.is_empty());
            for object in page.result.objects {
                let key = object.location.to_string();
                // The library strips the slash from the marker of a directory.
                if key.starts_with(prefix) {
                    keys.insert(key, object.size);
                } else if key != prefix.trim_end_matches('/') {
                    return Err(listing_error(url));
                }
            }
            let token = page.page_token.filter(|token| !token.is_empty());
            let repeats = options.page_token.is_some()
                && (token == options.page_token || !is_empty && keys.len() == known);
            if token.is_none() || repeats {
                return Ok((keys, token.is_none() && !is_truncated));
            }
            options.page_token = token;
        }
    }
}

fn listing_error(url: &str) -> OfflineError {
    OfflineError::new(
        format!("{url}: the store's response is no listing of the prefix, or cannot be continued"),
        "check AWS_ENDPOINT_URL, and that the store supports ListObjectsV2",
    )
}

/// What the library ignores in a page of a listing. A response without it is no listing.
#[derive(Debug, Clone, Copy)]
struct ListingFlags {
    is_truncated: Option<bool>,
}

/// Adds [`ListingFlags`] to the responses of the connector or client inside it.
#[derive(Debug)]
struct WithListingFlags<T>(T);

impl HttpConnector for WithListingFlags<ReqwestConnector> {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(WithListingFlags(self.0.connect(options)?)))
    }
}

impl HttpService for WithListingFlags<HttpClient> {
    fn call<'a, 'f>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'f, Result<HttpResponse, HttpError>>
    where
        'a: 'f,
    {
        Box::pin(async move {
            let is_listing = request.uri().query().is_some_and(|it| it.contains("list-type="));
            let response = self.0.execute(request).await?;
            if !is_listing {
                return Ok(response);
            }
            let (mut head, body) = response.into_parts();
            let body = body.bytes().await?;
            let text = String::from_utf8_lossy(&body);
            if text.contains("ListBucket") {
                let flag = text.split_once("IsTruncated>").map(|(_, rest)| rest.trim_start());
                let is_truncated = flag.map(|flag| !flag.starts_with(['f', 'F', '0']));
                head.extensions.insert(ListingFlags { is_truncated });
            }
            Ok(HttpResponse::from_parts(head, body.into()))
        })
    }
}

fn is_enabled(builder: &AmazonS3Builder, key: Key) -> bool {
    let value = builder.get_config_value(&key).unwrap_or_default().to_ascii_lowercase();
    ["1", "true", "on", "yes", "y"].contains(&value.as_str())
}

/// Reads the variables `AWS_*`. The library panics on values that are invalid in a URL or header.
fn s3_settings(
    bucket: &str,
    access: StoreAccess,
    reporter: Reporter,
) -> Result<AmazonS3Builder, OfflineError> {
    let builder = AmazonS3Builder::from_env();
    let value = |key: Key| builder.get_config_value(&key);
    let is_set = |key: Key| value(key).is_some_and(|text| !text.is_empty());
    let has_keys = is_set(Key::AccessKeyId) && is_set(Key::SecretAccessKey);
    if !has_keys && !access.instance_credentials {
        return Err(OfflineError::usage(
            "there are no keys for the object store",
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use the role of this host or pod \
             with --instance-credentials",
        ));
    }
    let check =
        |key: Key, variable: &str, is_valid: fn(&str) -> bool, advice: &str| match value(key)
            .is_none_or(|text| is_valid(&text))
        {
            true => Ok(()),
            false => Err(OfflineError::usage(format!("{variable} is invalid"), advice)),
        };
    let trim = "remove spaces and line breaks";
    check(Key::AccessKeyId, "AWS_ACCESS_KEY_ID", is_visible_ascii, trim)?;
    check(Key::Token, "AWS_SESSION_TOKEN", is_visible_ascii, trim)?;
    check(Key::Region, "AWS_REGION", is_valid_name, "write it like eu-west-1")?;
    check(Key::Endpoint, "AWS_ENDPOINT_URL", is_endpoint, "write https://HOST:PORT")?;
    check(Key::S3Endpoint, "AWS_ENDPOINT_URL_S3", is_endpoint, "write https://HOST:PORT")?;
    let endpoint = value(Key::S3Endpoint).or_else(|| value(Key::Endpoint)).unwrap_or_default();
    if is_enabled(&builder, Key::VirtualHostedStyleRequest)
        && !endpoint.is_empty()
        && !endpoint.contains(bucket)
    {
        reporter.warn(&format!(
            "with AWS_VIRTUAL_HOSTED_STYLE_REQUEST, requests do not name the bucket \
             {bucket} unless the endpoint does: set AWS_ENDPOINT_URL=https://{bucket}.HOST"
        ));
    }
    let timeout = std::env::var("AWS_TIMEOUT").unwrap_or_else(|_| REQUEST_TIMEOUT.to_owned());
    Ok(builder
        .with_bucket_name(bucket)
        .with_http_connector(WithListingFlags(ReqwestConnector::default()))
        .with_allow_http(endpoint.starts_with("http://"))
        .with_config(Key::Client(ClientConfigKey::Timeout), timeout)
        // Some stores do not support bulk deletion.
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() }))
}

fn is_visible_ascii(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_endpoint(text: &str) -> bool {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    rest.is_some_and(|rest| is_valid_name(&rest.replace([':', '/', '[', ']'], "")))
        && reqwest::Url::parse(text).is_ok()
}

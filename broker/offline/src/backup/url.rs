//! Where a backup is, and how its store is reached. No other file looks into a URL.

use std::fs;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use object_store::path::Path as ObjectPath;

use crate::error::OfflineError;

const URL_FORMS: &str = "write s3://BUCKET/PREFIX or file:///DIRECTORY";

/// The URL of a backup, as the user wrote it. It is checked when its store is opened.
#[derive(Debug, Clone)]
pub struct StoreUrl(String);

/// How an object store is reached.
#[derive(Debug, Clone, Copy)]
pub struct StoreAccess {
    /// Without keys, S3 may be reached with the role of this host or pod.
    pub instance_credentials: bool,
    /// For how long a request may fail without progress, instead of the default.
    pub retry_for: Option<Duration>,
}

/// What a URL names.
pub(super) enum StoreLocation<'a> {
    Directory { directory: PathBuf, prefix: ObjectPath },
    S3 { bucket: &'a str, prefix: ObjectPath },
}

impl StoreUrl {
    /// An argument that must be a URL.
    pub fn new(text: &str) -> StoreUrl {
        StoreUrl(text.to_owned())
    }

    /// The argument, if it is a URL and not a directory.
    pub fn from_argument(argument: &Path) -> Option<StoreUrl> {
        let url = StoreUrl::new(argument.to_str()?);
        let (scheme, rest) = url.scheme_and_rest()?;
        // With one slash, it is a mistyped URL.
        let is_url = ["s3", "file"].contains(&scheme) || rest.is_some() && !scheme.contains('/');
        is_url.then_some(url)
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// The rest is `None` if only one slash follows the scheme.
    fn scheme_and_rest(&self) -> Option<(&str, Option<&str>)> {
        self.0.split_once(":/").map(|(scheme, rest)| (scheme, rest.strip_prefix('/')))
    }

    pub(super) fn location(&self) -> Result<StoreLocation<'_>, OfflineError> {
        let url = self.as_str();
        let invalid = || OfflineError::usage(format!("{url} names no object store"), URL_FORMS);
        let unusable = |error: object_store::path::Error| {
            OfflineError::usage(format!("{url} has an unusable path: {error}"), URL_FORMS)
        };
        match self.scheme_and_rest() {
            Some(("file", Some(directory)))
                if ["/", "./", "../"].iter().any(|start| directory.starts_with(start)) =>
            {
                let directory = std::path::absolute(directory).map_err(|_| invalid())?;
                let directory = resolve_parent_components(&directory);
                let prefix = ObjectPath::from_absolute_path(&directory).map_err(unusable)?;
                Ok(StoreLocation::Directory { directory, prefix })
            }
            Some(("s3", Some(rest))) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                if !is_valid_name(bucket) {
                    return Err(invalid());
                }
                Ok(StoreLocation::S3 {
                    bucket,
                    prefix: ObjectPath::parse(prefix).map_err(unusable)?,
                })
            }
            _ => Err(invalid()),
        }
    }
}

pub(super) fn is_valid_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it))
}

/// Resolves `..` as the kernel does. The library rejects it.
fn resolve_parent_components(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved = fs::canonicalize(&resolved).unwrap_or(resolved);
            resolved.pop();
        } else {
            resolved.push(component);
        }
    }
    resolved
}

//! A prefix of an object store, with blocking calls.
//!
//! Invariants:
//! - without keys no client is built, unless `--instance-credentials` allows it: the library would
//!   query the host's metadata service;
//! - the directory of a `file://` URL is never created. While its file system is unmounted, a backup
//!   would fill the disk below the mount point, and look healthy.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, Error, ObjectStore, ObjectStoreExt as _, RetryConfig};
use ringmq_args::ObjectStoreAuthArgs;
use ringmq_terminal::failure::{CommandError, CommandExit};
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// Maximum number of requests in flight.
pub(super) const REQUESTS_MAX: usize = 4;
/// No chunk is longer, even with the longest write unit at its end.
const OBJECT_BYTES_MAX: u64 = 128 << 20;
/// Timeout of one request, unless `AWS_TIMEOUT` is set.
const REQUEST_TIMEOUT: &str = "120s";
/// Few retries per request, because a failed round is repeated anyway.
const RETRIES_MAX: usize = 3;
const RETRY_TIME_MAX: Duration = Duration::from_secs(10);
const URL_FORMS: &str = "write s3://BUCKET/PREFIX or file:///DIRECTORY";

/// A request in flight.
pub(super) type StoreRequest<T> = JoinHandle<Result<T, Error>>;

pub(super) struct BackupStore {
    pub(super) url: String,
    /// The directory of a `file://` URL.
    pub(super) directory: Option<PathBuf>,
    pub(super) runtime: Runtime,
    objects: Arc<dyn ObjectStore>,
}

impl BackupStore {
    pub(super) fn open(
        url: &str,
        access: &ObjectStoreAuthArgs,
    ) -> Result<BackupStore, CommandError> {
        // Like a data directory, a `file://` backup and a restore must be inaccessible to the
        // host's other users.
        umask(umask(Mode::RWXO) | Mode::RWXO);
        let invalid = || CommandError::usage(format!("{url} names no object store"), URL_FORMS);
        let (objects, directory): (Arc<dyn ObjectStore>, _) = match url.split_once("://") {
            Some(("file", directory))
                if directory.starts_with('/') || directory.starts_with("./") =>
            {
                let directory = std::path::absolute(directory).map_err(|_| invalid())?;
                let prefix = Path::from_absolute_path(&directory).map_err(|_| invalid())?;
                let files = LocalFileSystem::new().with_fsync(true);
                (Arc::new(PrefixStore::new(files, prefix)), Some(directory))
            }
            Some(("s3", rest)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let prefix = Path::parse(prefix).ok().filter(|_| is_valid_name(bucket));
                let prefix = prefix.ok_or_else(invalid)?;
                let builder = s3_settings(access)?.with_bucket_name(bucket);
                // An error means that a crypto provider is already installed.
                let _ = Arc::unwrap_or_clone(ringmq_tls::crypto_provider()).install_default();
                let bucket = builder.build().map_err(|error| CommandError {
                    exit: CommandExit::Usage,
                    ..store_error(url, &error)
                })?;
                (Arc::new(PrefixStore::new(bucket, prefix)), None)
            }
            _ => return Err(invalid()),
        };
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(BackupStore { url: url.trim_end_matches('/').to_owned(), directory, runtime, objects })
    }

    /// The library lists a missing directory as empty, and creates it with the first object.
    fn check_directory_exists(&self) -> Result<(), CommandError> {
        let Some(directory) = &self.directory else { return Ok(()) };
        match directory.try_exists() {
            Ok(false) => Err(CommandError::not_found(
                format!("{} does not exist", directory.display()),
                "mount its file system; for a new backup, create the directory first",
            )),
            // The request reports any other error.
            Ok(true) | Err(_) => Ok(()),
        }
    }

    pub(super) fn put(
        &self,
        name: &str,
        content: Vec<u8>,
    ) -> Result<StoreRequest<()>, CommandError> {
        self.check_directory_exists()?;
        let objects = Arc::clone(&self.objects);
        let path = Path::from(name);
        Ok(self.runtime.spawn(async move { objects.put(&path, content.into()).await.map(drop) }))
    }

    /// The result is `None` for a missing object, and empty for one that is too long to be ours.
    pub(super) fn get(&self, name: &str) -> StoreRequest<Option<Vec<u8>>> {
        let objects = Arc::clone(&self.objects);
        let path = Path::from(name);
        self.runtime.spawn(async move {
            match objects.get(&path).await {
                Ok(found) if found.meta.size > OBJECT_BYTES_MAX => Ok(Some(Vec::new())),
                Ok(found) => Ok(Some(found.bytes().await?.into())),
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        })
    }

    pub(super) fn wait<T>(&self, request: StoreRequest<T>) -> Result<T, CommandError> {
        let result = self.runtime.block_on(request).map_err(std::io::Error::other)?;
        result.map_err(|error| store_error(&self.url, &error))
    }

    /// Lists the names and sizes of the objects in a directory: all, or those after the name
    /// `after`.
    pub(super) fn list_object_sizes(
        &self,
        directory: &str,
        after: Option<&str>,
    ) -> Result<BTreeMap<String, u64>, CommandError> {
        self.check_directory_exists()?;
        let directory = Path::from(directory);
        let listed = self.runtime.block_on(async {
            let objects = match after {
                Some(name) => self.objects.list_with_offset(Some(&directory), &Path::from(name)),
                None => self.objects.list(Some(&directory)),
            };
            objects.map_ok(|object| (object.location.to_string(), object.size)).try_collect().await
        });
        listed.map_err(|error| store_error(&self.url, &error))
    }

    pub(super) fn delete(&self, names: Vec<String>) -> Result<(), CommandError> {
        let delete = |name: String| async move {
            match self.objects.delete(&Path::from(name)).await {
                Err(Error::NotFound { .. }) => Ok(()),
                deleted => deleted,
            }
        };
        let deleted = stream::iter(names).map(delete).buffered(REQUESTS_MAX).try_collect::<()>();
        self.runtime.block_on(deleted).map_err(|error| store_error(&self.url, &error))
    }

    /// Removes the files `NAME#1` that a killed backup has left below `prefix`, if `is_ours` accepts
    /// the name. Listings hide them, and S3 has none.
    pub(super) fn remove_partial_uploads(&self, prefix: &str, is_ours: fn(&str) -> bool) {
        let Some(directory) = &self.directory else { return };
        for entry in fs::read_dir(directory.join(prefix)).into_iter().flatten().flatten() {
            let name = format!("{prefix}/{}", entry.file_name().to_string_lossy());
            if name.split_once('#').is_some_and(|(object, _)| is_ours(object)) {
                // The next audit tries again.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// Reads the variables `AWS_*`. The library panics on values that are invalid in a URL or header.
fn s3_settings(access: &ObjectStoreAuthArgs) -> Result<AmazonS3Builder, CommandError> {
    let builder = AmazonS3Builder::from_env();
    let value = |key: Key| builder.get_config_value(&key);
    let is_set = |key: Key| value(key).is_some_and(|text| !text.is_empty());
    let has_keys = is_set(Key::AccessKeyId) && is_set(Key::SecretAccessKey);
    if !has_keys && !access.instance_credentials {
        return Err(CommandError::usage(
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
            false => Err(CommandError::usage(format!("{variable} is invalid"), advice)),
        };
    let trim = "remove spaces and line breaks";
    check(Key::AccessKeyId, "AWS_ACCESS_KEY_ID", is_visible_ascii, trim)?;
    check(Key::Token, "AWS_SESSION_TOKEN", is_visible_ascii, trim)?;
    check(Key::Region, "AWS_REGION", is_valid_name, "write it like eu-west-1")?;
    check(Key::Endpoint, "AWS_ENDPOINT_URL", is_endpoint, "write https://HOST:PORT")?;
    check(Key::S3Endpoint, "AWS_ENDPOINT_URL_S3", is_endpoint, "write https://HOST:PORT")?;
    let endpoint = value(Key::S3Endpoint).or_else(|| value(Key::Endpoint)).unwrap_or_default();
    let timeout = std::env::var("AWS_TIMEOUT").unwrap_or_else(|_| REQUEST_TIMEOUT.to_owned());
    Ok(builder
        .with_allow_http(endpoint.starts_with("http://"))
        .with_config(Key::Client(ClientConfigKey::Timeout), timeout)
        // Some stores do not support bulk deletion.
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIME_MAX,
            ..RetryConfig::default()
        }))
}

fn is_visible_ascii(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_valid_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it))
}

fn is_endpoint(text: &str) -> bool {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    rest.is_some_and(|rest| is_valid_name(&rest.replace([':', '/', '[', ']'], "")))
        && reqwest::Url::parse(text).is_ok()
}

fn store_error(url: &str, error: &Error) -> CommandError {
    let mut message = format!("{url}: {error}");
    // Only the innermost error tells a refused connection from a bad certificate.
    let cause = anyhow::Chain::new(error).next_back().map(ToString::to_string);
    if let Some(cause) = cause.filter(|cause| !message.contains(cause)) {
        message = format!("{message}: {cause}");
    }
    let is_unreachable = anyhow::Chain::new(error).any(|cause| cause.is::<reqwest::Error>());
    // The error of a listing has its status only in the text.
    let (exit, advice) = if message.contains("403 Forbidden") {
        (CommandExit::Denied, "check the keys, and that they may list, get, put and delete objects")
    } else if is_unreachable {
        (CommandExit::Unreachable, "check AWS_ENDPOINT_URL; SSL_CERT_FILE names a private CA")
    } else {
        (
            CommandExit::Failed,
            "check that the bucket or directory exists and has space, and AWS_REGION",
        )
    };
    CommandError { exit, message, advice: advice.to_owned() }
}

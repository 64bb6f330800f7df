//! A prefix of an object store, with blocking calls.
//!
//! Invariant: the directory of a `file://` URL is never created. While its file system is unmounted,
//! a backup would fill the disk below the mount point, and look healthy.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    Error, GetOptions, GetResultPayload, ObjectStore, ObjectStoreExt as _, PutPayload,
};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::retry::{RequestBackoff, RetryLimits, StoreRetries, is_transient, store_error};
use super::s3::S3Prefix;
use super::url::{StoreAccess, StoreLocation, StoreUrl};
use crate::error::OfflineError;
use crate::report::Reporter;

/// Maximum number of requests in flight.
pub(super) const REQUESTS_MAX: usize = 4;
/// No chunk is longer, even with the longest write unit at its end.
pub(super) const OBJECT_BYTES_MAX: u64 = 128 << 20;

/// A request in flight, with its retries.
pub(super) type StoreRequest<T> = JoinHandle<Result<T, OfflineError>>;

pub(super) struct BackupStore {
    pub(super) url: String,
    /// The directory of a `file://` URL.
    pub(super) directory: Option<PathBuf>,
    pub(super) runtime: Runtime,
    pub(super) reporter: Reporter,
    objects: Arc<dyn ObjectStore>,
    s3: Option<S3Prefix>,
    retries: Arc<StoreRetries>,
}

impl BackupStore {
    pub(super) fn open(
        url: &StoreUrl,
        access: StoreAccess,
        limits: RetryLimits,
        reporter: Reporter,
    ) -> Result<BackupStore, OfflineError> {
        let (objects, directory, s3): (Arc<dyn ObjectStore>, _, _) = match url.location()? {
            StoreLocation::Directory { directory, prefix } => {
                let files = LocalFileSystem::new().with_fsync(true);
                (Arc::new(PrefixStore::new(files, prefix)), Some(directory), None)
            }
            StoreLocation::S3 { bucket, prefix } => {
                let s3 = S3Prefix::open(url.as_str(), bucket, prefix, access, reporter)?;
                (Arc::new(PrefixStore::new(s3.bucket.clone(), s3.prefix.clone())), None, Some(s3))
            }
        };
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let url = url.as_str().trim_end_matches('/').to_owned();
        let retries = Arc::new(StoreRetries::new(&url, limits, reporter));
        Ok(BackupStore { url, directory, runtime, reporter, objects, s3, retries })
    }

    /// The library lists a missing directory as empty, and creates it with the first object.
    fn check_directory_exists(&self) -> Result<(), OfflineError> {
        let Some(directory) = &self.directory else { return Ok(()) };
        match directory.try_exists() {
            Ok(false) => Err(OfflineError::not_found(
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
    ) -> Result<StoreRequest<()>, OfflineError> {
        self.check_directory_exists()?;
        let (objects, retries) = (Arc::clone(&self.objects), Arc::clone(&self.retries));
        let (path, content) = (Path::from(name), PutPayload::from(content));
        Ok(self.runtime.spawn(async move {
            retries.run(|| objects.put(&path, content.clone())).await.map(drop)
        }))
    }

    /// The result is `None` for a missing object, and empty for one that is too long to be ours.
    pub(super) fn get(&self, name: &str) -> StoreRequest<Option<Vec<u8>>> {
        let (objects, retries) = (Arc::clone(&self.objects), Arc::clone(&self.retries));
        let path = Path::from(name);
        self.runtime.spawn(async move {
            let mut backoff = retries.backoff();
            let mut download =
                ObjectDownload { content: Vec::new(), longest_bytes: 0, has_ranges: true };
            loop {
                let is_range = download.has_ranges && !download.content.is_empty();
                match download.receive_rest(&*objects, &path, &mut backoff).await {
                    Ok(()) => return Ok(Some(download.content)),
                    Err(Error::NotFound { .. }) => return Ok(None),
                    Err(error) if is_range && !is_transient(&error) => download.has_ranges = false,
                    Err(error) => backoff.wait_or_give_up(error).await?,
                }
            }
        })
    }

    pub(super) fn wait<T>(&self, request: StoreRequest<T>) -> Result<T, OfflineError> {
        self.runtime.block_on(request).map_err(std::io::Error::other)?
    }

    /// Lists the names and sizes of the objects in a directory: all, or those after the name
    /// `after`.
    pub(super) fn list_object_sizes(
        &self,
        directory: &str,
        after: Option<&str>,
    ) -> Result<BTreeMap<String, u64>, OfflineError> {
        self.check_directory_exists()?;
        let mut sizes = self.runtime.block_on(async {
            if let Some(s3) = &self.s3 {
                return s3.list(&self.url, &self.retries, directory, after).await;
            }
            let offset = Path::from(after.unwrap_or_default());
            let objects = self.objects.list_with_offset(Some(&Path::from(directory)), &offset);
            let sizes = objects.map_ok(|object| (object.location.to_string(), object.size));
            sizes.try_collect().await.map_err(|error| store_error(&self.url, &error))
        })?;
        sizes.retain(|name, _| Some(name.as_str()) > after);
        Ok(sizes)
    }

    pub(super) fn delete(&self, names: Vec<String>) -> Result<(), OfflineError> {
        let delete = |name: String| async move {
            let path = Path::from(name);
            let request = || async {
                match self.objects.delete(&path).await {
                    Err(Error::NotFound { .. }) => Ok(()),
                    deleted => deleted,
                }
            };
            self.retries.run(request).await
        };
        self.runtime.block_on(stream::iter(names).map(delete).buffered(REQUESTS_MAX).try_collect())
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

/// An object that is being downloaded, over as many requests as it takes.
struct ObjectDownload {
    content: Vec<u8>,
    /// The most that `content` has had. Only more is progress.
    longest_bytes: usize,
    has_ranges: bool,
}

impl ObjectDownload {
    /// Requests what `content` lacks.
    async fn receive_rest(
        &mut self,
        objects: &dyn ObjectStore,
        path: &Path,
        backoff: &mut RequestBackoff<'_>,
    ) -> Result<(), Error> {
        if !self.has_ranges {
            self.content.clear();
        }
        let range = Some(self.content.len() as u64..).filter(|range| range.start > 0);
        let found = objects.get_opts(path, GetOptions::new().with_range(range)).await?;
        if found.meta.size > OBJECT_BYTES_MAX {
            self.content.clear();
            return Ok(());
        }
        self.content.reserve((found.meta.size as usize).saturating_sub(self.content.len()));
        let GetResultPayload::Stream(mut body) = found.payload else {
            self.content = found.bytes().await?.into();
            return Ok(());
        };
        while self.content.len() as u64 <= OBJECT_BYTES_MAX
            && let Some(bytes) = body.try_next().await?
        {
            self.content.extend_from_slice(&bytes);
            if self.content.len() > self.longest_bytes {
                self.longest_bytes = self.content.len();
                backoff.record_progress();
            }
        }
        Ok(())
    }
}

//! The cluster key: a secret by which the servers of a cluster authenticate each other.
//!
//! Invariant: a UTF-8 byte order mark is a part of the key. Without it, a server could not decrypt
//! the access keys that were stored with this key.

use ringmq_text::{BOM, secret};
use std::fs::OpenOptions;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

/// Shortest key. `ringmq generate cluster-key` makes one of 64 characters.
const BYTES_MIN: usize = 32;
/// Longest key.
const BYTES_MAX: usize = 1024;

/// Reads the key in a file. The error never shows the key.
pub fn read(path: &Path) -> Result<String, String> {
    let shown = path.display();
    let read = || {
        let mut bytes = Vec::new();
        let file = std::fs::File::open(path)?;
        #[cfg(unix)]
        {
            use std::os::unix::fs::MetadataExt as _;
            let metadata = file.metadata()?;
            // A file that root owns may be group-readable: only so can root share it with a server,
            // as Kubernetes does with `fsGroup`.
            let forbidden = if metadata.uid() == 0 && metadata.gid() != 0 { 0o037 } else { 0o077 };
            if metadata.mode() & forbidden != 0 {
                let reason = format!("others may read it: `chmod 600 {shown}`");
                return Err(io::Error::other(reason));
            }
        }
        // Enough for the longest key with a line ending, in UTF-16 with a byte order mark.
        file.take(2 * (BYTES_MAX as u64 + 3)).read_to_end(&mut bytes)?;
        Ok(secret::decode_exact(&bytes)?.trim().to_owned())
    };
    let key = read().map_err(|error: io::Error| format!("cannot use {shown}: {error}"))?;
    if !(BYTES_MIN..=BYTES_MAX).contains(&key.len()) {
        return Err(format!(
            "{shown} has {} characters, a key has {BYTES_MIN} to {BYTES_MAX}: `ringmq generate \
             cluster-key FILE` creates one",
            key.len()
        ));
    }
    if key.starts_with(BOM) {
        tracing::warn!(
            "{shown} begins with a byte order mark, which is a part of the cluster key: a server \
             whose copy has none is refused. Give every server an exact copy of the same file"
        );
    }
    Ok(key)
}

/// Writes a key into a new file that only its owner may read.
pub fn write(path: &Path, key: &str) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    {
        use std::os::unix::fs::OpenOptionsExt as _;
        options.mode(0o600);
    }
    let mut file = options.open(path)?;
    writeln!(file, "{key}")?;
    file.sync_all()
}

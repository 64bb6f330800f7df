//! The cluster key: a secret by which the servers of a cluster know each other.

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
        let mut key = String::new();
        let file = std::fs::File::open(path)?;
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt as _;
            let mode = file.metadata()?.permissions().mode();
            if mode & 0o077 != 0 {
                let why = format!("others may read it: `chmod 600 {shown}`");
                return Err(io::Error::other(why));
            }
        }
        file.take(BYTES_MAX as u64 + 2).read_to_string(&mut key)?;
        Ok(key.trim().to_owned())
    };
    let key = read().map_err(|error: io::Error| format!("cannot use {shown}: {error}"))?;
    if !(BYTES_MIN..=BYTES_MAX).contains(&key.len()) {
        return Err(format!(
            "{shown} has {} characters, a key has {BYTES_MIN} to {BYTES_MAX}: `ringmq generate \
             cluster-key FILE` creates one",
            key.len()
        ));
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

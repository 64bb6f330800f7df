//! Keeps the host's other users out of the files that hold messages or keys.

/// Denies other users all access to the files and directories that this process creates from now
/// on. With the usual umask, they get the modes 0640 and 0750.
///
/// A umask also covers the files that libraries create, and cannot be forgotten at a new call site.
pub fn keep_new_files_private() {
    #[cfg(unix)]
    {
        use rustix::fs::Mode;
        use rustix::process::umask;
        umask(umask(Mode::RWXO) | Mode::RWXO);
    }
}

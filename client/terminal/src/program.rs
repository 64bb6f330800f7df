//! How to call this program, so that the commands that it prints can be pasted.

use std::path::{Path, PathBuf};

const NAME: &str = "ringmq";

/// The command that runs this program from any directory: its name if the shell finds it by name,
/// otherwise its path.
pub fn absolute_command() -> String {
    exe_path_unless_on_path().map_or_else(|| NAME.to_owned(), |path| shell_quote(&path))
}

/// The command that runs this program from the current directory.
pub fn relative_command() -> String {
    let Some(path) = exe_path_unless_on_path() else { return NAME.to_owned() };
    let directory = std::env::current_dir().ok();
    match directory.and_then(|directory| path.strip_prefix(directory).ok()) {
        Some(relative) => shell_quote(&Path::new(".").join(relative)),
        None => shell_quote(&path),
    }
}

/// The program's path, unless the shell finds this file by name.
fn exe_path_unless_on_path() -> Option<PathBuf> {
    let this = std::env::current_exe().ok()?;
    let directories = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&directories).map(|directory| directory.join(NAME));
    let first = found.into_iter().find(|path| path.is_file());
    let is_this = |path: PathBuf| path.canonicalize().ok() == this.canonicalize().ok();
    (!first.is_some_and(is_this)).then_some(this)
}

/// Quotes a path for a shell, if it needs quotes.
fn shell_quote(path: &Path) -> String {
    let text = path.to_string_lossy();
    shlex::try_quote(&text).expect("a path has no NUL").into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_quoted_as_one_shell_word() {
        assert_eq!(shell_quote(Path::new("/opt/ringmq-0.1/ringmq")), "/opt/ringmq-0.1/ringmq");
        assert_eq!(shell_quote(Path::new("/my disk/it's/ringmq")), "\"/my disk/it's/ringmq\"");
    }
}

//! Finds the code of a function, and turns it into a WebAssembly module.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use ringmq_args::FunctionCodeAndInputArgs;
use ringmq_terminal::failure::CommandError;

const WASM_TARGET: &str = "wasm32-unknown-unknown";
/// Limit for a module's file. Even as text, the largest module that a broker accepts is far
/// smaller.
const FILE_BYTES_MAX: u64 = 32 << 20;

/// The given path, or else the directory with the function's name, which may be the current one.
pub(super) fn locate_source(source: &FunctionCodeAndInputArgs) -> Result<PathBuf, CommandError> {
    let name = &source.name;
    let is_here = || std::env::current_dir().is_ok_and(|here| here.ends_with(name));
    match &source.path {
        Some(path) => Ok(path.clone()),
        None if Path::new(name).is_dir() => Ok(name.into()),
        None if is_here() => Ok(".".into()),
        None => Err(CommandError::not_found(
            format!("there is no directory {name} here"),
            format!(
                "`ringmq function new {name}` creates it; or add the path of a directory or file"
            ),
        )),
    }
}

/// Reads a module, after building it if the path is a directory.
pub(super) fn load_module(path: &Path) -> Result<Vec<u8>, CommandError> {
    let file = if path.is_dir() { build(path)? } else { path.to_owned() };
    let unreadable = |reason: String| {
        CommandError::new(
            format!("cannot read {}: {reason}", file.display()),
            "name a .wasm or .wat file, or a directory from `ringmq function new`",
        )
    };
    let mut bytes = Vec::new();
    let read = File::open(&file).and_then(|it| it.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    if read.map_err(|error| unreadable(error.to_string()))? as u64 == FILE_BYTES_MAX {
        return Err(unreadable("it has 32 MiB or more".to_owned()));
    }
    if bytes.starts_with(b"\0asm") {
        return Ok(bytes);
    }
    let text = ringmq_text::decode_strict(&bytes)
        .map_err(|error| unreadable(format!("it is not a binary module, and {error}")))?;
    wat::Parser::new()
        .parse_str(Some(&file), text)
        .map_err(|error| unreadable(format!("{:.500}", error.to_string())))
}

/// Builds the function in a directory, and returns the path of its module.
fn build(directory: &Path) -> Result<PathBuf, CommandError> {
    let has = |file: &str| directory.join(file).exists();
    if has("Cargo.toml") {
        return build_crate(directory);
    }
    if has("package.json") {
        let advice = "fix the errors above; the build needs Node.js and npm";
        if !has("node_modules/.bin") {
            run_tool(
                directory,
                &["npm", "install", "--no-audit", "--no-fund"],
                io::stderr(),
                advice,
            )?;
        }
        run_tool(directory, &["npm", "run", "--silent", "build"], io::stderr(), advice)?;
    } else if has("Makefile") {
        let advice = "fix the errors above; the build needs make, clang and lld";
        run_tool(directory, &["make", "--silent"], io::stderr(), advice)?;
    } else {
        let text = format!("{} has no Cargo.toml, package.json or Makefile", directory.display());
        return Err(CommandError::usage(
            text,
            "build the module yourself, and name its .wasm file",
        ));
    }
    Ok(directory.join("function.wasm"))
}

fn build_crate(directory: &Path) -> Result<PathBuf, CommandError> {
    let advice = format!("install Rust, and run `rustup target add {WASM_TARGET}`");
    let libdir_query = ["rustc", "--print", "target-libdir", "--target", WASM_TARGET];
    if !Path::new(run_tool(directory, &libdir_query, Stdio::piped(), &advice)?.trim()).exists() {
        let text = format!("Rust's target {WASM_TARGET} is not installed");
        return Err(CommandError::new(text, format!("run `rustup target add {WASM_TARGET}`")));
    }
    // The user's configuration may put the output anywhere, so cargo says where it is.
    let format = "--message-format=json-render-diagnostics";
    let command = ["cargo", "build", "--quiet", "--release", "--target", WASM_TARGET, format];
    let messages = run_tool(directory, &command, Stdio::piped(), "fix the errors above")?;
    let module = messages.lines().rev().find_map(|line| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        let mut files = message["filenames"].as_array()?.iter().filter_map(|file| file.as_str());
        files.find(|file| file.ends_with(".wasm")).map(PathBuf::from)
    });
    module.ok_or_else(|| {
        CommandError::new(
            "the build made no .wasm file",
            "set crate-type = [\"cdylib\"] under [lib]",
        )
    })
}

/// Runs a command, and returns its output if that is piped.
fn run_tool(
    directory: &Path,
    argv: &[&str],
    stdout: impl Into<Stdio>,
    advice: &str,
) -> Result<String, CommandError> {
    let mut command = Command::new(argv[0]);
    command.args(&argv[1..]).current_dir(directory).stdout(stdout).stderr(Stdio::inherit());
    match command.output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into()),
        Ok(_) => {
            Err(CommandError::new(format!("{} failed in {}", argv[0], directory.display()), advice))
        }
        Err(error) => Err(CommandError::new(format!("cannot run {}: {error}", argv[0]), advice)),
    }
}

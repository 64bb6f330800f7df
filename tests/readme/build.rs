//! Takes the first Rust example of the manual and of the client's documentation as they are printed there, so that a
//! test can run them. Only the address of the name server is replaced: the test has one of its own.

use std::path::Path;

/// What the examples connect to.
const ADDRESS: &str = "\"127.0.0.1:9876\"";
const REPLACEMENT: &str = "std::env::args().nth(1).expect(\"the name server's address\")";

fn main() {
    let out = std::env::var_os("OUT_DIR").expect("cargo sets it");
    for (source, prefix, name) in [
        ("../../docs/start/first-program.md", "", "readme.rs"),
        ("../../client/src/lib.rs", "//!", "crate.rs"),
    ] {
        println!("cargo::rerun-if-changed={source}");
        let code = match std::fs::read_to_string(source) {
            Ok(text) => to_run(&first_example(&text, prefix)),
            // `cargo package` builds this package alone.
            Err(_) => "fn main() {}".to_owned(),
        };
        std::fs::write(Path::new(&out).join(name), code).expect("cargo made the folder");
    }
}

fn to_run(example: &str) -> String {
    assert!(example.contains(ADDRESS), "it does not connect to {ADDRESS}:\n{example}");
    example.replace(ADDRESS, REPLACEMENT)
}

/// The first block of Rust; lines that rustdoc hides count.
fn first_example(text: &str, prefix: &str) -> String {
    let lines = text.lines().filter_map(|line| line.strip_prefix(prefix));
    let lines =
        lines.map(|line| if prefix.is_empty() { line } else { line.trim_start_matches(' ') });
    let code = lines.skip_while(|line| !line.starts_with("```rust")).skip(1);
    let code = code.take_while(|line| !line.starts_with("```"));
    code.map(|line| format!("{}\n", line.strip_prefix("# ").unwrap_or(line))).collect()
}

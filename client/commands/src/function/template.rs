//! `function new`. A template has all its glue code, so it depends on no package of RingMQ.

use std::path::Path;
use std::{fs, io};

use ringmq_args::{Global, Language};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::{self, Form};

macro_rules! asset {
    ($path:literal) => {
        include_str!(concat!("../../assets/functions/", $path))
    };
}

type Files = &'static [(&'static str, &'static str)];

const SHARED: Files = &[
    ("samples.jsonl", asset!("samples.jsonl")),
    (".gitignore", "/function.wasm\n/node_modules\n/target\n"),
];
// cargo does not package a folder that has a Cargo.toml, so that asset has another name.
const RUST: Files = &[
    ("src/lib.rs", asset!("rust/lib.rs")),
    ("src/ringmq.rs", asset!("rust/ringmq.rs")),
    ("src/json.rs", asset!("rust/json.rs")),
    ("Cargo.toml", asset!("rust/manifest.toml")),
    (".cargo/config.toml", asset!("rust/config.toml")),
];
const C: Files = &[
    ("function.c", asset!("c/function.c")),
    ("ringmq.c", asset!("c/ringmq.c")),
    ("ringmq.h", asset!("c/ringmq.h")),
    ("Makefile", asset!("c/Makefile")),
];
const ASSEMBLYSCRIPT: Files = &[
    ("function.ts", asset!("assemblyscript/function.ts")),
    ("ringmq.ts", asset!("assemblyscript/ringmq.ts")),
    ("exports.ts", asset!("assemblyscript/exports.ts")),
    ("package.json", asset!("assemblyscript/package.json")),
];

pub(super) fn create(name: &str, language: Language, global: &Global) -> Result<(), Failure> {
    let files = match language {
        Language::Rust => RUST,
        Language::C => C,
        Language::Assemblyscript => ASSEMBLYSCRIPT,
    };
    write(name, files).map_err(|error| {
        Failure::new(
            format!("cannot create the directory {name}: {error}"),
            "choose another name, or run the command in another directory",
        )
    })?;
    let source = format!("{name}/{}", files[0].0);
    if global.output == Form::Json {
        return output::json("created", &serde_json::json!({ "name": name, "source": source }));
    }
    if !global.quiet {
        eprintln!(
            "created {source}; next: `ringmq function test {name}`, then `ringmq function deploy {name}`"
        );
    }
    Ok(())
}

/// Fails if the directory exists, so nothing is overwritten.
fn write(name: &str, files: Files) -> io::Result<()> {
    fs::create_dir(name)?;
    for (path, text) in files.iter().chain(SHARED) {
        let path = Path::new(name).join(path);
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(path, text.replace("FUNCTION_NAME", name))?;
    }
    Ok(())
}

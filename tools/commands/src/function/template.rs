//! `function new`. A template has all its glue code, so it depends on no package of RingMQ.

use std::path::Path;
use std::{fs, io};

use ringmq_args::{FunctionLanguage, GlobalOptions};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, OutputFormat};

macro_rules! asset {
    ($path:literal) => {
        include_str!(concat!("../../assets/functions/", $path))
    };
}

type TemplateFiles = &'static [(&'static str, &'static str)];

const SHARED_FILES: TemplateFiles = &[
    ("samples.jsonl", asset!("samples.jsonl")),
    (".gitignore", "/function.wasm\n/node_modules\n/target\n"),
];
// cargo does not package a directory that has a Cargo.toml, so that asset has another name.
const RUST_FILES: TemplateFiles = &[
    ("src/lib.rs", asset!("rust/lib.rs")),
    ("src/ringmq.rs", asset!("rust/ringmq.rs")),
    ("src/json.rs", asset!("rust/json.rs")),
    ("Cargo.toml", asset!("rust/manifest.toml")),
    (".cargo/config.toml", asset!("rust/config.toml")),
];
const C_FILES: TemplateFiles = &[
    ("function.c", asset!("c/function.c")),
    ("ringmq.c", asset!("c/ringmq.c")),
    ("ringmq.h", asset!("c/ringmq.h")),
    ("Makefile", asset!("c/Makefile")),
];
const ASSEMBLYSCRIPT_FILES: TemplateFiles = &[
    ("function.ts", asset!("assemblyscript/function.ts")),
    ("ringmq.ts", asset!("assemblyscript/ringmq.ts")),
    ("exports.ts", asset!("assemblyscript/exports.ts")),
    ("package.json", asset!("assemblyscript/package.json")),
];

pub(super) fn create(
    name: &str,
    language: FunctionLanguage,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let files = match language {
        FunctionLanguage::Rust => RUST_FILES,
        FunctionLanguage::C => C_FILES,
        FunctionLanguage::Assemblyscript => ASSEMBLYSCRIPT_FILES,
    };
    write_template(name, files).map_err(|error| {
        CommandError::new(
            format!("cannot create the directory {name}: {error}"),
            "choose another name, or run the command in another directory",
        )
    })?;
    let source = format!("{name}/{}", files[0].0);
    if global.output == OutputFormat::Json {
        return output::json("created", &serde_json::json!({ "name": name, "source": source }));
    }
    global.print_status(format_args!(
        "created {source}; next: `ringmq function test {name}`, then `ringmq function deploy {name}`"
    ));
    Ok(())
}

/// Fails if the directory exists, so nothing is overwritten.
fn write_template(name: &str, files: TemplateFiles) -> io::Result<()> {
    fs::create_dir(name)?;
    for (path, text) in files.iter().chain(SHARED_FILES) {
        let path = Path::new(name).join(path);
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(path, text.replace("FUNCTION_NAME", name))?;
    }
    Ok(())
}

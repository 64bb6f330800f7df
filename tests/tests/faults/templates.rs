//! The templates of `ringmq function new`, with their real compilers and the commands of the manual.

use ringmq_test_kit::{Cluster, all_binaries, run_checked};
use serde_json::json;
use std::process::Command;

const PAGE: &str = include_str!("../../../docs/clients/functions.md");

/// The page's first code block in `language`.
fn code_block(language: &str) -> &'static str {
    PAGE.split(&format!("```{language}\n")).nth(1).unwrap().split("```").next().unwrap()
}

fn run_script(site: &Cluster, script: &str) -> String {
    let path = format!("{}:{}", all_binaries().display(), std::env::var("PATH").unwrap());
    let mut bash = Command::new("bash");
    bash.args(["-ec", script]).current_dir(site.directory()).env_remove("CARGO_TARGET_DIR");
    run_checked(bash.env("PATH", path).env("NAMESRV_ADDR", site.namesrv()))
}

/// Bodies that a careless search for a field gets wrong, or needs too much fuel for.
fn edge_case_samples() -> String {
    let items = vec![json!({"amount": 1}); 4000];
    let long = format!(r#"{{"items": {}, "amount": 100}}"#, json!(items));
    let dense = |item| format!(r#"{{"v":[{}],"amount":100}}"#, vec![item; 10_000].join(","));
    let all = [
        (" {\n \"amount\" :\t1.5e2 ,\r\n\"b\": 1}", true),
        (r#"{"a": "amount", "b": 500}"#, false),
        (r#"{"a": "long enough, \"amount\": 500, \\", "amount": 5}"#, false),
        (r#"{"a": "größer als } ] \\", "amounts": 1, "amount": 500}"#, true),
        (r#"{"amount": -500}"#, false),
        (r#"{"amount": 999E-1}"#, false),
        (r#"{"amount": null}"#, false),
        (r#"[{"amount": 500}]"#, false),
        (r#"{"a": "cut off \"#, false),
        ("", false),
        (&long, true),
        (&dense("1"), true),
        (&dense("{}"), true),
        (&dense(r#""a""#), true),
        ("\u{feff}{\"amount\": 500}", true),
    ];
    let line = |(body, expect)| {
        let sample = json!({"args": [100], "keys": ["k"], "properties": {"p": 1}, "body": body, "expect": expect});
        format!("{sample}\n")
    };
    all.map(line).concat()
}

/// Runs the page's commands. Then replaces the filter in `source` with the page's example in
/// `block_language`, and tests that.
fn check_template(language: &str, lint: &str, source: &str, block_language: &str) {
    let site = Cluster::single().start();
    let commands =
        code_block("sh").replace("new big_order", &format!("new big_order --language {language}"));
    let printed = run_script(&site, &commands);
    let messages: Vec<&str> = printed.lines().filter(|line| line.starts_with('{')).collect();
    assert_eq!(messages, [r#"{"item": "bicycle", "amount": 700}"#], "{printed}");
    let project = site.directory().join("big_order");
    std::fs::write(project.join("samples.jsonl"), edge_case_samples()).unwrap();
    run_script(&site, &format!("cd big_order; ringmq function test big_order; {lint}"));

    let text = std::fs::read_to_string(project.join(source)).unwrap();
    let example = code_block(block_language);
    let (head, _) = text.split_once(example.lines().next().unwrap()).unwrap();
    std::fs::write(project.join(source), head.to_owned() + example).unwrap();
    let line = |(region, expect)| {
        let body = json!({"id": 1, "to": {"region": region}});
        json!({"properties": {"a": "region", "region": "eu"}, "body": body, "expect": expect})
            .to_string()
    };
    std::fs::write(
        project.join("samples.jsonl"),
        [("eu", true), ("us", false)].map(line).join("\n"),
    )
    .unwrap();
    run_script(&site, "ringmq function test big_order");
}

#[test]
fn the_rust_template_works_as_the_page_says() {
    check_template(
        "rust",
        "cargo clippy --target wasm32-unknown-unknown -- -D warnings",
        "src/lib.rs",
        "rust",
    );
}

#[test]
fn the_c_template_works_as_the_page_says() {
    check_template("c", "make --always-make CLANG='clang -Werror -Wpedantic'", "function.c", "c");
}

#[test]
fn the_assemblyscript_template_works_as_the_page_says() {
    check_template("assemblyscript", "npm run build -- --pedantic --noEmit", "function.ts", "ts");
}

//! `gateway/rocketmq/fields.toml` has exactly the fields of RocketMQ's classes, and the manual's page is
//! generated from it. `INSTA_UPDATE=always` rewrites the page.

use super::{ClientProgram, GENERATED_CLIENT_KIND};
use crate::reference::{ReferenceServer, java_command};
use ringmq_test_support::output::report_skipped;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const PAGE_PATH: &str = "docs/reference/rocketmq-fields.md";
const INTRODUCTION: &str = "# RocketMQ's fields

<!-- Generated from gateway/rocketmq/fields.toml. -->

What the gateway does with each field that [RocketMQ's clients](../clients/rocketmq.md) can send, by the classes of
the Java clients 5.5.1 (remoting) and 5.2.2 (gRPC). A *refused* field causes an error unless it has its default value.
";

/// The fields of a RocketMQ class, grouped by how the gateway treats them. Names are separated by
/// whitespace.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RocketMqClassFieldSupport {
    honoured: String,
    refused: String,
    no_effect: String,
    note: String,
}

impl RocketMqClassFieldSupport {
    fn columns(&self) -> [&str; 3] {
        [&self.honoured, &self.refused, &self.no_effect]
    }
}

fn repo_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file)
}

fn read_repo_file(file: &str) -> String {
    std::fs::read_to_string(repo_path(file)).unwrap()
}

/// Loads `fields.toml`: classes by name, grouped by the page's headings.
fn load_sections() -> BTreeMap<String, BTreeMap<String, RocketMqClassFieldSupport>> {
    toml::from_str(&read_repo_file("gateway/rocketmq/fields.toml")).unwrap()
}

/// The request codes that the gateway has a handler for, and its RPCs.
fn supported_requests() -> Vec<String> {
    let handlers = ["mod", "admin/mod"]
        .map(|file| read_repo_file(&format!("gateway/rocketmq/src/remoting/handlers/{file}.rs")))
        .concat();
    let words: BTreeSet<&str> =
        handlers.split(|it: char| !it.is_alphanumeric() && it != '_').collect();
    let constants = read_repo_file("gateway/rocketmq/src/codec/codes.rs");
    let codes = constants.lines().take_while(|line| *line != "}").filter_map(|line| {
        let (name, number) = line.split_once("const ")?.1.split_once(": i32 = ")?;
        words.contains(name).then(|| number.replace(['_', ';'], ""))
    });
    let proto = read_repo_file("gateway/rocketmq/proto/messaging.proto");
    let rpcs = proto.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
    // The requests about users and ACLs are dispatched as a range.
    let users = (3001..=3010).map(|code: i32| code.to_string());
    codes.chain(users).chain(rpcs.map(str::to_owned)).collect()
}

#[test]
fn every_field_of_rocketmqs_classes_is_accounted_for() {
    let clients = ClientProgram::for_reference(ReferenceServer::RocketMq);
    let Some(client) = clients.iter().find(|client| client.kind() == GENERATED_CLIENT_KIND) else {
        return report_skipped(format_args!("the client {GENERATED_CLIENT_KIND} is not selected"));
    };
    let home = tempfile::tempdir().unwrap();
    let output = java_command(&client.artifact, home.path())
        .arg("Fields")
        .args(supported_requests())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    let mut unlisted: BTreeSet<&str> =
        printed.lines().filter_map(|line| line.strip_prefix("= ")).collect();
    let mut surplus = Vec::new();
    for (class, fields) in load_sections().values().flatten() {
        let names = fields.columns().into_iter().flat_map(str::split_whitespace);
        let names = names.map(|name| format!("{class} {name}"));
        surplus.extend(names.filter(|name| !unlisted.remove(name.as_str())));
    }
    assert!(
        unlisted.is_empty() && surplus.is_empty(),
        "not listed: {unlisted:?}\nunknown, or listed twice: {surplus:?}"
    );
}

#[test]
fn the_page_of_fields_is_generated_from_their_list() {
    let mut page = INTRODUCTION.to_owned();
    for (heading, classes) in load_sections() {
        page += &format!("\n## {heading}\n\n");
        page += "| class | honoured | refused | without effect on delivery | note |\n";
        page += "|---|---|---|---|---|\n";
        for (class, fields) in classes {
            let cells = fields.columns().map(|names| {
                Vec::from_iter(names.split_whitespace().map(|name| format!("`{name}`"))).join(", ")
            });
            page += &format!("| {class} | {} | {} |\n", cells.join(" | "), fields.note);
        }
    }
    if std::env::var("INSTA_UPDATE").is_ok_and(|update| update == "always") {
        std::fs::write(repo_path(PAGE_PATH), &page).unwrap();
    }
    assert!(
        read_repo_file(PAGE_PATH) == page,
        "{PAGE_PATH} is outdated: run this test with INSTA_UPDATE=always"
    );
}

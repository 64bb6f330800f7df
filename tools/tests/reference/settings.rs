//! `settings.md`: every setting of every server, with its default.

use ringmq_service::settings::ServerSettings;

use super::{assert_page_is_up_to_date, to_markdown_line};

fn settings_section<C: ServerSettings>(heading: &str) -> String {
    let mut text = format!(
        "## {heading}\n\nEnvironment variables begin with `{}`.\n\n\
         | setting | default | description |\n|---|---|---|\n",
        C::ENV_PREFIX
    );
    let defaults = C::default();
    for key in C::KEYS {
        let default = match (key.show)(&defaults) {
            shown if shown.is_empty() => "none".to_owned(),
            shown => to_markdown_line(&format!("`{shown}`")),
        };
        text += &format!("| `{}` | {default} | {}", key.name, to_markdown_line(key.about));
        for (synonym, _) in C::SYNONYMS.iter().filter(|(_, target)| *target == key.name) {
            text += &format!(" (synonym: `{synonym}`)");
        }
        text += " |\n";
    }
    text
}

#[test]
fn the_page_lists_every_setting() {
    let sections = [
        settings_section::<ringmq_broker::BrokerConfig>("Broker"),
        settings_section::<ringmq_namesrv::NamesrvConfig>("Name server"),
        settings_section::<ringmq_gateway::Config>("Gateway"),
    ];
    assert_page_is_up_to_date("settings.md", &sections.join("\n"));
}

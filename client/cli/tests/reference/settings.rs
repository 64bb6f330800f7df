//! `settings.md`: every setting of every server, with its default.

use ringmq_service::settings::Config;

use super::{check, markdown};

fn section<C: Config>(heading: &str) -> String {
    let mut text = format!(
        "## {heading}\n\nEnvironment variables begin with `{}`.\n\n\
         | setting | default | description |\n|---|---|---|\n",
        C::PREFIX
    );
    let defaults = C::default();
    for key in C::KEYS {
        let default = match (key.show)(&defaults) {
            shown if shown.is_empty() => "none".to_owned(),
            shown => markdown(&format!("`{shown}`")),
        };
        text += &format!("| `{}` | {default} | {} |\n", key.name, markdown(key.about));
    }
    text
}

#[test]
fn the_page_lists_every_setting() {
    let sections = [
        section::<ringmq_broker::BrokerConfig>("Broker"),
        section::<ringmq_namesrv::NamesrvConfig>("Name server"),
        section::<ringmq_gateway::Config>("Gateway"),
    ];
    check("settings.md", &sections.join("\n"));
}

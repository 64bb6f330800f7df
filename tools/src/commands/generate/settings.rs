//! Settings files with every setting, its meaning and its default.

use ringmq_args::ConfigurableServer;
use ringmq_broker::BrokerConfig;
use ringmq_gateway::Config as GatewayConfig;
use ringmq_namesrv::NamesrvConfig;
use ringmq_service::settings::ServerSettings;

/// Returns the default settings file of a server.
pub(super) fn default_settings_file(server: ConfigurableServer) -> String {
    match server {
        ConfigurableServer::Broker => render_defaults::<BrokerConfig>("ringmq-broker"),
        ConfigurableServer::Namesrv => render_defaults::<NamesrvConfig>("ringmq-namesrv"),
        ConfigurableServer::Gateway => render_defaults::<GatewayConfig>("ringmq-gateway"),
    }
}

/// Renders all settings commented out, so that the better defaults of a newer version take effect.
fn render_defaults<C: ServerSettings>(program: &str) -> String {
    let mut text = format!(
        "# Settings of {program}, each with its default. Remove the # in front of a setting to change it.\n\
         # Flags and environment variables ({}NAME) override this file.\n",
        C::ENV_PREFIX
    );
    let defaults = C::default();
    for key in C::KEYS {
        let about = key.about.trim();
        text.push_str(&format!("\n# {about}\n#{} = {:?}\n", key.name, (key.show)(&defaults)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_service::settings::SettingLayers;

    fn parse_settings<C: ServerSettings>(text: &str) -> SettingLayers<C> {
        let mut layers = SettingLayers::default();
        layers.load_toml(std::path::Path::new("printed.toml"), text).unwrap();
        layers
    }

    #[test]
    fn servers_accept_the_file_unchanged_and_with_every_setting_uncommented() {
        for (server, keys) in [
            (ConfigurableServer::Broker, BrokerConfig::KEYS.len()),
            (ConfigurableServer::Namesrv, NamesrvConfig::KEYS.len()),
            (ConfigurableServer::Gateway, GatewayConfig::KEYS.len()),
        ] {
            let text = default_settings_file(server);
            let is_setting = |line: &&str| line.starts_with('#') && !line.starts_with("# ");
            assert_eq!(text.lines().filter(is_setting).count(), keys);
            let uncommented: String = text
                .lines()
                .map(|line| format!("{}\n", if is_setting(&line) { &line[1..] } else { line }))
                .collect();
            for text in [text, uncommented] {
                match server {
                    ConfigurableServer::Broker => {
                        let layers = parse_settings::<BrokerConfig>(&text);
                        assert_eq!(layers.resolve().unwrap(), BrokerConfig::default());
                    }
                    ConfigurableServer::Gateway => {
                        let layers = parse_settings::<GatewayConfig>(&text);
                        assert_eq!(layers.resolve().unwrap(), GatewayConfig::default());
                    }
                    ConfigurableServer::Namesrv => {
                        let config = parse_settings::<NamesrvConfig>(&text).resolve().unwrap();
                        assert_eq!(
                            format!("{config:?}"),
                            format!("{:?}", NamesrvConfig::default())
                        );
                    }
                }
            }
        }
    }
}

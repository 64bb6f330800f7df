//! Settings files with every setting, its meaning and its default.

use ringmq_args::Server;
use ringmq_broker::BrokerConfig;
use ringmq_gateway::Config as GatewayConfig;
use ringmq_namesrv::NamesrvConfig;
use ringmq_service::settings::Config;

/// Returns the file for a server.
pub(super) fn file(server: Server) -> String {
    match server {
        Server::Broker => of::<BrokerConfig>("ringmq-broker"),
        Server::Namesrv => of::<NamesrvConfig>("ringmq-namesrv"),
        Server::Gateway => of::<GatewayConfig>("ringmq-gateway"),
    }
}

/// All settings stand behind `#`, so that a newer version may have better defaults.
fn of<C: Config>(program: &str) -> String {
    let mut text = format!(
        "# Settings of {program}, each with its default. Remove the # in front of a setting to change it.\n\
         # Flags and environment variables ({}NAME) override this file.\n",
        C::PREFIX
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
    use ringmq_service::settings::Layers;

    fn read<C: Config>(text: &str) -> Layers<C> {
        let mut layers = Layers::default();
        layers.text(std::path::Path::new("printed.toml"), text).unwrap();
        layers
    }

    #[test]
    fn servers_take_the_file_as_it_is_and_with_every_setting_switched_on() {
        for (server, keys) in [
            (Server::Broker, BrokerConfig::KEYS.len()),
            (Server::Namesrv, NamesrvConfig::KEYS.len()),
            (Server::Gateway, GatewayConfig::KEYS.len()),
        ] {
            let text = file(server);
            let is_setting = |line: &&str| line.starts_with('#') && !line.starts_with("# ");
            assert_eq!(text.lines().filter(is_setting).count(), keys);
            let on: String = text
                .lines()
                .map(|line| format!("{}\n", if is_setting(&line) { &line[1..] } else { line }))
                .collect();
            for text in [text, on] {
                match server {
                    Server::Broker => {
                        let layers = read::<BrokerConfig>(&text);
                        assert_eq!(layers.resolve().unwrap(), BrokerConfig::default());
                    }
                    Server::Gateway => {
                        let layers = read::<GatewayConfig>(&text);
                        assert_eq!(layers.resolve().unwrap(), GatewayConfig::default());
                    }
                    Server::Namesrv => {
                        let config = read::<NamesrvConfig>(&text).resolve().unwrap();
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

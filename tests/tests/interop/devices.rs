//! Runs unmodified MQTT clients against the gateway: Eclipse Paho, MQTT.js and mosquitto's tools.
//! The test program is in `tests/interop/mqtt`.

use super::{InteropCluster, run_restart_scenario, run_take_over_scenario, wait_for_scenarios};
use ringmq::{ConsumeFrom, Filter, Message, Record};
use ringmq_test_kit::{ServerProcess, WAIT_TIMEOUT};
use ringmq_tests::browser::HeadlessBrowser;
use ringmq_tests::print_uncaptured;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The port of the listener `name`, from the gateway's ready line.
fn listener_port(gateway: &ServerProcess, name: &str) -> String {
    gateway.address_of(name).port().to_string()
}

/// Runs scenarios with Eclipse Paho, against all gateways.
fn spawn_paho(rig: &InteropCluster, scenarios: &[&str]) -> Child {
    let python = std::env::var_os("INTEROP_PYTHON").expect("run this by cargo xtask interop");
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/mqtt/interop.py");
    let gateways = rig.cluster.gateways().iter();
    let ports: Vec<_> = gateways.map(|gateway| listener_port(gateway, "mqtt")).collect();
    let mut command = Command::new(python);
    command.arg(program).arg(ports.join(",")).args(scenarios);
    command.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn paho_receives_what_it_publishes() {
    let mut rig = InteropCluster::new();
    rig.cluster.add_gateway(&[]);
    wait_for_scenarios(Path::new("paho"), spawn_paho(&rig, &[]), |_| {});
    rig.shutdown();
}

#[test]
fn paho_loses_nothing_in_a_broker_restart() {
    run_restart_scenario(Path::new("paho"), |rig| spawn_paho(rig, &["restart"]));
}

#[test]
fn paho_sessions_resume_when_their_gateway_is_killed() {
    for scenario in ["take_over:3.1.1", "take_over:5"] {
        run_take_over_scenario(Path::new("paho"), &[], |rig| spawn_paho(rig, &[scenario]));
    }
}

#[test]
fn mosquittos_tools_use_tls_on_both_ports_and_the_tls_port_rejects_plaintext() {
    let mut rig = InteropCluster::new();
    let certificates = rig.add_tls_gateway(&[]);
    for (name, has_tls, works) in
        [("mqtt", true, true), ("mqtts", true, true), ("mqtts", false, false)]
    {
        let mut publish = Command::new("mosquitto_pub");
        let port = listener_port(rig.newest_gateway(), name);
        publish.args(["-h", "localhost", "-p", &port, "-q", "1", "-t", "a", "-n"]);
        if has_tls {
            publish.arg("--cafile").arg(certificates.path("ca.pem"));
        }
        assert_eq!(publish.status().unwrap().success(), works, "{name} {has_tls}");
    }
    rig.shutdown();
}

#[test]
fn a_browser_uses_websocket_with_and_without_tls_from_allowed_origins() {
    const SCRIPT: &str = "return (async () => {
        const client = await mqtt.connectAsync(URL, { protocolVersion: VERSION, reconnectPeriod: 0 }, false);
        const sizes = [0, 1, 2].map(qos => [qos, 1 + qos * 500000]), got = [];
        const all = new Promise(done => client.on('message', (_, body, packet) =>
            got.push([packet.qos, body.length]) === sizes.length && done()));
        await client.subscribeAsync('page/#', { qos: 2 });
        for (const [qos, size] of sizes) await client.publishAsync('page/a', 'x'.repeat(size), { qos });
        await all;
        await client.endAsync();
        return got;
    })().catch(() => 'refused')";
    let mut rig = InteropCluster::new();
    rig.add_tls_gateway(&["--http-listen=127.0.0.1:0", "--mqtt-origins=127.0.0.1"]);
    let gateway = rig.newest_gateway();
    let modules = std::env::var_os("INTEROP_BROWSER").expect("run this by cargo xtask interop");
    let library =
        std::fs::read_to_string(Path::new(&modules).join("mqtt/dist/mqtt.min.js")).unwrap();
    let browser = HeadlessBrowser::start(rig.cluster.directory());
    let all = serde_json::json!([[0, 1], [1, 500_001], [2, 1_000_001]]);
    for (host, expected) in [("127.0.0.1", all), ("localhost", "refused".into())] {
        browser.open(&format!("http://{host}:{}/healthz", listener_port(gateway, "http")));
        browser.run_script(&format!("{library}\n;window.mqtt = mqtt"));
        for (scheme, name, version) in
            [("ws", "mqtt", "4"), ("ws", "mqtt", "5"), ("wss", "mqtt", "4"), ("wss", "mqtts", "5")]
        {
            let url = format!("'{scheme}://127.0.0.1:{}/mqtt'", listener_port(gateway, name));
            assert_eq!(
                browser.run_script(&SCRIPT.replace("URL", &url).replace("VERSION", version)),
                expected,
                "{url} from {host}"
            );
        }
    }
    drop(browser);
    rig.shutdown();
}

/// Builds the command that runs a mosquitto tool against the gateway, with QoS 1.
fn mosquitto_command(
    rig: &InteropCluster,
    tool: &str,
    version: &str,
    arguments: &[&str],
) -> Command {
    let port = listener_port(rig.newest_gateway(), "mqtt");
    // Without `stdbuf`, the tool buffers its output when it writes to a pipe.
    let mut command = Command::new("stdbuf");
    command
        .args(["-oL", tool, "-h", "127.0.0.1", "-p", &port, "-V", version, "-q", "1"])
        .args(arguments);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command
}

#[test]
fn mosquittos_tools_and_services_exchange_messages() {
    let rig = InteropCluster::new();
    let large = rig.cluster.directory().join("large");
    std::fs::write(&large, vec![7; 1 << 20]).unwrap();
    for version in ["mqttv311", "mqttv5"] {
        // -d prints when the subscription is active. Each MQTT topic ends in the protocol version.
        let filter = format!("+/{version}");
        let format = ["-t", &filter, "-F", "got %t %l %p", "-d", "-C", "502"];
        let mut subscriber =
            mosquitto_command(&rig, "mosquitto_sub", version, &format).spawn().unwrap();
        let lines = BufReader::new(subscriber.stdout.take().unwrap()).split(b'\n');
        let mut lines = lines.map(|line| String::from_utf8_lossy(&line.unwrap()).into_owned());
        assert!(lines.any(|line| line.starts_with("Subscribed")));

        let publish = |topic: &str, extra_args: &[&str], input: &[u8]| {
            let topic = format!("{topic}/{version}");
            let arguments = [&["-t", &topic], extra_args].concat();
            let mut program =
                mosquitto_command(&rig, "mosquitto_pub", version, &arguments).spawn().unwrap();
            program.stdin.take().unwrap().write_all(input).unwrap();
            assert!(program.wait().unwrap().success(), "{topic}");
        };
        let numbers: String = (0..500).map(|number| format!("{number}\n")).collect();
        publish("line", &["-l"], numbers.as_bytes());
        publish("large", &["-f", large.to_str().unwrap()], b"");

        // A native client consumes the messages, and sends one to the MQTT subscriber.
        rig.cluster.run(async |client| {
            let consumer =
                client.pull_consumer(format!("service-{version}")).from(ConsumeFrom::First);
            let tags = format!("line/{version} || large/{version}");
            let mut consumer =
                consumer.subscribe("mqtt", Filter::tags(&tags)).build().await.unwrap();
            let mut received = Vec::new();
            while received.len() < 501 {
                received.extend(consumer.poll(WAIT_TIMEOUT).await.unwrap());
            }
            let line_records = received.iter().filter(|record| record.body().len() < 4);
            let bodies: Vec<&[u8]> = line_records.map(Record::body).collect();
            assert_eq!(bodies.join(&b'\n'), numbers.trim_end().as_bytes());
            let producer = client.producer("service").build().await.unwrap();
            let message = Message::new("mqtt", "hello").tag(format!("service/{version}"));
            let _ = producer.send(message).await.unwrap();
        });
        let got = lines.filter(|line| line.starts_with("got ")).collect::<Vec<_>>();
        let output_for = |topic: &str| {
            let start = format!("got {topic}/{version} ");
            got.iter().filter_map(|line| line.strip_prefix(&start)).collect::<Vec<_>>()
        };
        let in_order: Vec<String> =
            (0..500).map(|number| format!("{} {number}", number.to_string().len())).collect();
        assert_eq!(output_for("line"), in_order);
        assert_eq!(output_for("service"), ["5 hello"]);
        assert!(output_for("large")[0].starts_with("1048576 "));
        assert!(subscriber.wait().unwrap().success());
        print_uncaptured(format_args!("[mosquitto] passed {version}"));
    }
    rig.shutdown();
}

#[test]
fn mosquittos_tools_get_retained_messages() {
    let rig = InteropCluster::new();
    for version in ["mqttv311", "mqttv5"] {
        let topic = format!("lamp/{version}");
        let run = |tool: &str, arguments: &[&str]| {
            let child = mosquitto_command(&rig, tool, version, arguments).spawn().unwrap();
            let output = child.wait_with_output().unwrap();
            assert!(output.status.success(), "{tool} {arguments:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        run("mosquitto_pub", &["-t", &topic, "-r", "-m", "on"]);
        // %r prints the retain flag.
        let filter = format!("+/{version}");
        let format = ["-t", &filter, "-F", "%t %r %p", "-C", "1"];
        assert_eq!(run("mosquitto_sub", &format), format!("{topic} 1 on\n"));
        run("mosquitto_pub", &["-t", &topic, "-r", "-n"]);
        let only = ["-t", &filter, "--retained-only", "-W", "2"];
        let child = mosquitto_command(&rig, "mosquitto_sub", version, &only).spawn().unwrap();
        assert_eq!(child.wait_with_output().unwrap().stdout, b"", "it is deleted");
        print_uncaptured(format_args!("[mosquitto] passed retained {version}"));
    }
    rig.shutdown();
}

#[test]
fn mosquittos_tools_keep_their_sessions_across_gateways() {
    let mut rig = InteropCluster::new();
    for (version, extra_args) in [("mqttv311", &[][..]), ("mqttv5", &["-x", "600"])] {
        let topic = format!("lamp/{version}");
        let run = |rig: &InteropCluster, tool: &str, arguments: &[&str]| {
            let arguments = [&["-q", "2", "-t", &topic], arguments].concat();
            let child = mosquitto_command(rig, tool, version, &arguments).spawn().unwrap();
            let output = child.wait_with_output().unwrap();
            assert!(output.status.success(), "{tool} {arguments:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        // -E subscribes and exits.
        let session = [&["-c", "-i", version], extra_args].concat();
        run(&rig, "mosquitto_sub", &[&session[..], &["-E"]].concat());
        let expected: Vec<String> = (0..30).map(|number| format!("{number}")).collect();
        for body in &expected {
            run(&rig, "mosquitto_pub", &["-m", body]);
        }
        rig.replace_gateway();
        let received = run(&rig, "mosquitto_sub", &[&session[..], &["-C", "30"]].concat());
        assert_eq!(received.lines().collect::<Vec<_>>(), expected);
        print_uncaptured(format_args!("[mosquitto] passed sessions {version}"));
    }
    rig.shutdown();
}

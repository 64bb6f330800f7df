//! Eclipse Paho, MQTT.js and the tools of mosquitto, as they are, with the gateway. The program is in
//! `tests/interop/mqtt`.

use super::{Rig, finish, restart};
use ringmq::{ConsumeFrom, Filter, Message, Record};
use ringmq_tests::browser::Browser;
use ringmq_tests::certificates::Certificates;
use ringmq_tests::remoting::gateway;
use ringmq_tests::say;
use ringmq_tests::server::{PATIENCE, Process};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The port of a gateway that has this name in its first line.
fn port<'a>(gateway: &'a Process, name: &str) -> &'a str {
    gateway.value(name).rsplit(':').next().unwrap()
}

/// Runs scenarios with Eclipse Paho.
fn paho(gateways: &[&Process], scenarios: &[&str]) -> Child {
    let python = std::env::var_os("INTEROP_PYTHON").expect("run this by cargo xtask interop");
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/mqtt/interop.py");
    let ports: Vec<_> = gateways.iter().map(|gateway| port(gateway, "mqtt")).collect();
    let mut command = Command::new(python);
    command.arg(program).arg(ports.join(",")).args(scenarios);
    command.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn paho_gets_what_it_publishes() {
    let rig = Rig::new();
    let other = gateway(&rig.site.namesrv(), &[]);
    finish(Path::new("paho"), paho(&[rig.site.gateway(), &other], &[]), |_| {});
    assert_eq!(other.terminate(), Some(0));
    rig.end();
}

#[test]
fn a_restart_of_the_broker_costs_paho_nothing() {
    restart(Path::new("paho"), |rig| paho(&[rig.site.gateway()], &["restart"]));
}

#[test]
fn sessions_of_paho_go_on_when_their_gateway_is_killed() {
    for scenario in ["take_over:3.1.1", "take_over:5"] {
        let mut site = Rig::new().site.with_gateway(&[]);
        let (first, second) = (site.gateways.remove(0), site.gateway());
        let program = paho(&[&first, second], &[scenario]);
        let mut first = Some(first);
        finish(Path::new("paho"), program, |line| {
            if line == "half" {
                first.take().unwrap().kill();
            }
        });
        site.end();
    }
}

#[test]
fn mosquittos_tools_use_tls_on_both_ports_and_nothing_else_on_that_for_tls() {
    let rig = Rig::new();
    let made = Certificates::new(&rig.site.folder().join("tls"), &[]);
    let flag = |name: &str, file: &str| format!("--{name}={}", made.path(file).display());
    let files = [flag("tls-certificate", "server.pem"), flag("tls-key", "server.key")];
    let secured = gateway(&rig.site.namesrv(), &files.each_ref().map(String::as_str));
    for (name, has_tls, works) in
        [("mqtt", true, true), ("mqtts", true, true), ("mqtts", false, false)]
    {
        let mut publish = Command::new("mosquitto_pub");
        publish.args(["-h", "localhost", "-p", port(&secured, name), "-q", "1", "-t", "a", "-n"]);
        if has_tls {
            publish.arg("--cafile").arg(made.path("ca.pem"));
        }
        assert_eq!(publish.status().unwrap().success(), works, "{name} {has_tls}");
    }
    assert_eq!(secured.terminate(), Some(0));
    rig.end();
}

#[test]
fn a_browser_uses_websocket_with_and_without_tls_from_allowed_pages() {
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
    let rig = Rig::new();
    let made = Certificates::new(&rig.site.folder().join("tls"), &[]);
    let flag = |name: &str, file: &str| format!("--{name}={}", made.path(file).display());
    let files = [flag("tls-certificate", "server.pem"), flag("tls-key", "server.key")];
    let flags = [&files[0], &files[1], "--http-listen=127.0.0.1:0", "--mqtt-origins=127.0.0.1"];
    let gateway = gateway(&rig.site.namesrv(), &flags);
    let modules = std::env::var_os("INTEROP_BROWSER").expect("run this by cargo xtask interop");
    let library =
        std::fs::read_to_string(Path::new(&modules).join("mqtt/dist/mqtt.min.js")).unwrap();
    let browser = Browser::start(rig.site.folder());
    let all = serde_json::json!([[0, 1], [1, 500_001], [2, 1_000_001]]);
    for (host, expected) in [("127.0.0.1", all), ("localhost", "refused".into())] {
        browser.open(&format!("http://{host}:{}/healthz", port(&gateway, "http")));
        browser.run(&format!("{library}\n;window.mqtt = mqtt"));
        for (scheme, name, version) in
            [("ws", "mqtt", "4"), ("ws", "mqtt", "5"), ("wss", "mqtt", "4"), ("wss", "mqtts", "5")]
        {
            let url = format!("'{scheme}://127.0.0.1:{}/mqtt'", port(&gateway, name));
            assert_eq!(
                browser.run(&SCRIPT.replace("URL", &url).replace("VERSION", version)),
                expected,
                "{url} from {host}"
            );
        }
    }
    drop(browser);
    assert_eq!(gateway.terminate(), Some(0));
    rig.end();
}

/// A tool of mosquitto.
fn mosquitto(rig: &Rig, tool: &str, version: &str, arguments: &[&str]) -> Command {
    let port = port(rig.site.gateway(), "mqtt");
    // Otherwise it keeps back lines for a pipe.
    let mut command = Command::new("stdbuf");
    command
        .args(["-oL", tool, "-h", "127.0.0.1", "-p", port, "-V", version, "-q", "1"])
        .args(arguments);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command
}

#[test]
fn mosquittos_tools_and_services_exchange_messages() {
    let rig = Rig::new();
    let large = rig.site.folder().join("large");
    std::fs::write(&large, vec![7; 1 << 20]).unwrap();
    for version in ["mqttv311", "mqttv5"] {
        // -d says when the subscription is there. The name of each message has the version.
        let filter = format!("+/{version}");
        let format = ["-t", &filter, "-F", "got %t %l %p", "-d", "-C", "502"];
        let mut subscriber = mosquitto(&rig, "mosquitto_sub", version, &format).spawn().unwrap();
        let lines = BufReader::new(subscriber.stdout.take().unwrap()).split(b'\n');
        let mut lines = lines.map(|line| String::from_utf8_lossy(&line.unwrap()).into_owned());
        assert!(lines.any(|line| line.starts_with("Subscribed")));

        let publish = |name: &str, more: &[&str], input: &[u8]| {
            let name = format!("{name}/{version}");
            let arguments = [&["-t", &name], more].concat();
            let mut program =
                mosquitto(&rig, "mosquitto_pub", version, &arguments).spawn().unwrap();
            program.stdin.take().unwrap().write_all(input).unwrap();
            assert!(program.wait().unwrap().success(), "{name}");
        };
        let numbers: String = (0..500).map(|number| format!("{number}\n")).collect();
        publish("line", &["-l"], numbers.as_bytes());
        publish("large", &["-f", large.to_str().unwrap()], b"");

        // A service gets them, and sends one to the device.
        rig.site.run(async |client| {
            let consumer =
                client.pull_consumer(format!("service-{version}")).from(ConsumeFrom::First);
            let tags = format!("line/{version} || large/{version}");
            let mut consumer =
                consumer.subscribe("mqtt", Filter::tags(&tags)).build().await.unwrap();
            let mut received = Vec::new();
            while received.len() < 501 {
                received.extend(consumer.poll(PATIENCE).await.unwrap());
            }
            let of_lines = received.iter().filter(|record| record.body().len() < 4);
            let bodies: Vec<&[u8]> = of_lines.map(Record::body).collect();
            assert_eq!(bodies.join(&b'\n'), numbers.trim_end().as_bytes());
            let producer = client.producer("service").build().await.unwrap();
            let message = Message::new("mqtt", "hello").tag(format!("service/{version}"));
            let _ = producer.send(message).await.unwrap();
        });
        let got = lines.filter(|line| line.starts_with("got ")).collect::<Vec<_>>();
        let of = |name: &str| {
            let start = format!("got {name}/{version} ");
            got.iter().filter_map(|line| line.strip_prefix(&start)).collect::<Vec<_>>()
        };
        let in_order: Vec<String> =
            (0..500).map(|number| format!("{} {number}", number.to_string().len())).collect();
        assert_eq!(of("line"), in_order);
        assert_eq!(of("service"), ["5 hello"]);
        assert!(of("large")[0].starts_with("1048576 "));
        assert!(subscriber.wait().unwrap().success());
        say(format_args!("[mosquitto] passed {version}"));
    }
    rig.end();
}

#[test]
fn mosquittos_tools_get_retained_messages() {
    let rig = Rig::new();
    for version in ["mqttv311", "mqttv5"] {
        let name = format!("lamp/{version}");
        let run = |tool: &str, arguments: &[&str]| {
            let child = mosquitto(&rig, tool, version, arguments).spawn().unwrap();
            let output = child.wait_with_output().unwrap();
            assert!(output.status.success(), "{tool} {arguments:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        run("mosquitto_pub", &["-t", &name, "-r", "-m", "on"]);
        // %r is the flag.
        let filter = format!("+/{version}");
        let format = ["-t", &filter, "-F", "%t %r %p", "-C", "1"];
        assert_eq!(run("mosquitto_sub", &format), format!("{name} 1 on\n"));
        run("mosquitto_pub", &["-t", &name, "-r", "-n"]);
        let only = ["-t", &filter, "--retained-only", "-W", "2"];
        let child = mosquitto(&rig, "mosquitto_sub", version, &only).spawn().unwrap();
        assert_eq!(child.wait_with_output().unwrap().stdout, b"", "it is deleted");
        say(format_args!("[mosquitto] passed retained {version}"));
    }
    rig.end();
}

#[test]
fn mosquittos_tools_keep_their_sessions_over_gateways() {
    let mut rig = Rig::new();
    for (version, more) in [("mqttv311", &[][..]), ("mqttv5", &["-x", "600"])] {
        let name = format!("lamp/{version}");
        let run = |rig: &Rig, tool: &str, arguments: &[&str]| {
            let arguments = [&["-q", "2", "-t", &name], arguments].concat();
            let child = mosquitto(rig, tool, version, &arguments).spawn().unwrap();
            let output = child.wait_with_output().unwrap();
            assert!(output.status.success(), "{tool} {arguments:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        // -E: subscribes, and leaves.
        let session = [&["-c", "-i", version], more].concat();
        run(&rig, "mosquitto_sub", &[&session[..], &["-E"]].concat());
        let expected: Vec<String> = (0..30).map(|number| format!("{number}")).collect();
        for body in &expected {
            run(&rig, "mosquitto_pub", &["-m", body]);
        }
        rig.next_gateway();
        let received = run(&rig, "mosquitto_sub", &[&session[..], &["-C", "30"]].concat());
        assert_eq!(received.lines().collect::<Vec<_>>(), expected);
        say(format_args!("[mosquitto] passed sessions {version}"));
    }
    rig.end();
}

//! Where clients and brokers find their name servers, and how they follow the changes.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{Client, ErrorKind, Message, TopicSpec};
use ringmq_test_kit::cli::ringmq;
use ringmq_test_kit::server::unshared_address;
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::server::{BrokerOptions, ServerProcess, WAIT_TIMEOUT, binary, start_namesrv};
use ringmq_tests::test_cluster::{read_topic, wait_for_brokers};
use ringmq_tests::wait::{eventually, eventually_ok};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How often the web server is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A web server for name server discovery that gives the same response to every request.
struct DiscoveryServer {
    address: SocketAddr,
    response: Arc<Mutex<String>>,
    requests: Arc<AtomicU64>,
}

impl DiscoveryServer {
    fn start(response: &str) -> DiscoveryServer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let response = Arc::new(Mutex::new(response.to_owned()));
        let requests = Arc::default();
        let web = DiscoveryServer { address, response, requests };
        let response = web.response.clone();
        let requests = web.requests.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                // The client may have been killed meanwhile.
                let _ = serve(stream, &response.lock().unwrap().clone());
                requests.fetch_add(1, Ordering::Relaxed);
            }
        });
        web
    }

    fn start_with_name_servers(servers: &[&ServerProcess]) -> DiscoveryServer {
        DiscoveryServer::start(&http_response("200 OK", &address_list(servers)))
    }

    fn set_response(&self, response: &str) {
        response.clone_into(&mut self.response.lock().unwrap());
    }

    fn url(&self) -> String {
        format!("http://{}/namesrv", self.address)
    }

    /// Waits for `times` more requests.
    fn wait_for_requests(&self, times: u64) {
        let goal = self.requests.load(Ordering::Relaxed) + times;
        eventually("the web server is asked", || self.requests.load(Ordering::Relaxed) >= goal);
    }

    /// Options for a broker that gets its name servers from this web server.
    fn broker_options(&self, directory: &Path) -> BrokerOptions {
        BrokerOptions::new("broker-a", directory)
            .with_flag("--namesrv-url", &self.url())
            .with_flag("--namesrv-poll", "50ms")
    }

    /// A client that gets its name servers from this web server.
    async fn client(&self) -> Client {
        let client = Client::builder(self.url()).name_server_poll(POLL_INTERVAL);
        client.connect_timeout(WAIT_TIMEOUT).request_timeout(WAIT_TIMEOUT).connect().await.unwrap()
    }
}

fn serve(mut stream: TcpStream, response: &str) -> std::io::Result<()> {
    for line in BufReader::new(&stream).lines() {
        if line?.is_empty() {
            break;
        }
    }
    stream.write_all(response.as_bytes())
}

fn http_response(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn address_list(servers: &[&ServerProcess]) -> String {
    let addresses: Vec<String> = servers.iter().map(|s| s.address().to_string()).collect();
    addresses.join(";")
}

/// Starts a name server that serves its metrics.
fn namesrv_with_metrics(name: &str) -> ServerProcess {
    let args = ["--listen=127.0.0.1:0", "--http-listen=127.0.0.1:0", "--name", name];
    ServerProcess::start(name, "ringmq-namesrv", &args.map(str::to_owned))
}

/// A `topic consume --follow` process, which is killed when it is dropped.
struct ConsumeFollowProcess(Child);

impl Drop for ConsumeFollowProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// promise: ack-is-durable.
#[test]
fn clients_and_brokers_follow_a_web_server_to_other_name_servers_and_lose_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(namesrv_with_metrics);
    let web = DiscoveryServer::start_with_name_servers(&[&first]);
    let broker = web.broker_options(directory.path()).start();
    let runtime = TestRuntime::new();
    let client = runtime.block_on(async {
        let client = web.client().await;
        wait_for_brokers(&client, 1).await;
        client.admin().create_topic(TopicSpec::new("t").queues(2)).await.unwrap();
        client
    });
    let producer = runtime.block_on(client.producer("p").timeout(WAIT_TIMEOUT).build()).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let has_to_stop = stop.clone();
    let sending = runtime.spawn(async move {
        let mut sent = BTreeSet::new();
        while !has_to_stop.load(Ordering::Relaxed) {
            let body = sent.len().to_string();
            let _ = producer.send(Message::new("t", body.clone())).await.unwrap();
            sent.insert(body);
        }
        sent
    });
    web.set_response(&http_response("200 OK", &address_list(&[&second])));
    let connections = |server: &ServerProcess| server.metric("ringmq_namesrv_connections");
    eventually("everybody has left the first", || connections(&first) == 0.0);
    assert_eq!(broker.metric("ringmq_namesrv_links"), 1.0);
    first.kill();
    runtime.block_on(async {
        // Only a name server can say where a new topic is.
        client.admin().create_topic(TopicSpec::new("new").queues(1)).await.unwrap();
        let producer = client.producer("new").timeout(WAIT_TIMEOUT).build().await.unwrap();
        let _ = producer.send(Message::new("new", "x")).await.unwrap();
        stop.store(true, Ordering::Relaxed);
        let sent = sending.await.unwrap();
        let read = read_topic(&client, "t").await;
        let bodies =
            read.values().flatten().map(|r| String::from_utf8_lossy(r.body()).into_owned());
        assert_eq!(bodies.collect::<BTreeSet<_>>(), sent);
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    assert_eq!(broker.terminate(), Some(0));
}

#[test]
fn a_web_server_without_a_usable_response_changes_nothing_and_is_logged_once() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = start_namesrv("names");
    let web = DiscoveryServer::start_with_name_servers(&[&name_server]);
    let broker = web.broker_options(directory.path()).start();
    let runtime = TestRuntime::new();
    let client = runtime.block_on(async {
        let client = web.client().await;
        wait_for_brokers(&client, 1).await;
        client.admin().create_topic(TopicSpec::new("t").queues(1)).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let _ = producer.send(Message::new("t", "hello")).await.unwrap();
        client
    });
    let follower = Command::new(binary("ringmq"))
        .args(["-v", "topic", "consume", "t", "--follow", "--from", "first"])
        .env_remove("NAMESRV_ADDR")
        .env("XDG_CONFIG_HOME", directory.path())
        .env("RINGMQ_NAMESRV_URL", web.url())
        .env("RINGMQ_NAMESRV_POLL", "50ms")
        .env_remove("RINGMQ_LOG")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut follower = ConsumeFollowProcess(follower.unwrap());
    let mut line = String::new();
    let mut messages = BufReader::new(follower.0.stdout.take().unwrap());
    assert!(messages.read_line(&mut line).unwrap() > 0, "it ended before it had a message");
    let mut log = BufReader::new(follower.0.stderr.take().unwrap());
    let useless = [
        http_response("503 Service Unavailable", "<html>Sorry</html>"),
        http_response("200 OK", "<html>Welcome</html>"),
        http_response("200 OK", ""),
        String::new(),
    ];
    for (number, response) in useless.iter().enumerate() {
        web.set_response(response);
        // Wait until the `--follow` command has logged the first failure.
        if number == 0 {
            while !line.contains("the known name servers stay in use: it returned 503") {
                line.clear();
                assert!(log.read_line(&mut line).unwrap() > 0, "it ended");
            }
        }
        web.wait_for_requests(20);
        runtime.block_on(async {
            let topic = format!("t{number}");
            client.admin().create_topic(TopicSpec::new(&topic).queues(1)).await.unwrap();
            assert!(client.admin().route(&topic).await.unwrap().brokers.len() == 1);
        });
        assert_eq!(broker.metric("ringmq_namesrv_links"), 1.0);
    }
    follower.0.kill().unwrap();
    let mut rest = String::new();
    log.read_to_string(&mut rest).unwrap();
    assert!(!rest.contains("stay in use"), "{rest}");
    assert_eq!(broker.terminate(), Some(0));
}

#[test]
fn a_web_server_that_is_not_ready_is_waited_for_within_the_timeout() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = start_namesrv("names");
    let web = DiscoveryServer::start(&http_response("503 Service Unavailable", ""));
    let broker = web.broker_options(directory.path()).start();
    let runtime = TestRuntime::new();
    let short_timeout = Client::builder(web.url()).connect_timeout(Duration::from_millis(500));
    let error = runtime.block_on(short_timeout.connect()).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    let text = error.to_string();
    assert!(text.contains(&web.url()) && text.contains("503"), "{text}");
    runtime.block_on(async {
        let connecting = web.client();
        let waiting = tokio::task::spawn_blocking({
            let requests = web.requests.clone();
            move || {
                let goal = requests.load(Ordering::Relaxed) + 5;
                eventually("it is asked again", || requests.load(Ordering::Relaxed) >= goal);
            }
        });
        let ready = async {
            waiting.await.unwrap();
            web.set_response(&http_response("200 OK", &address_list(&[&name_server])));
        };
        let (client, ()) = tokio::join!(connecting, ready);
        wait_for_brokers(&client, 1).await;
    });
    assert_eq!(broker.terminate(), Some(0));
}

/// Runs a command with these optional sources of name servers: `NAMESRV_ADDR`, the client's file,
/// and `RINGMQ_NAMESRV_URL`. The command may have the flag too.
fn run_with_namesrv_sources(
    mut command: Command,
    directory: &Path,
    sources: [Option<&str>; 3],
) -> Output {
    let [variable, file, url] = sources;
    command.env_remove("NAMESRV_ADDR").env_remove("RINGMQ_NAMESRV_URL");
    command.env("XDG_CONFIG_HOME", directory);
    command.envs(variable.map(|value| ("NAMESRV_ADDR", value)));
    command.envs(url.map(|value| ("RINGMQ_NAMESRV_URL", value)));
    let path = directory.join("ringmq/client.toml");
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, file.map_or_else(String::new, |at| format!("namesrv = {at:?}"))).unwrap();
    command.output().unwrap()
}

#[test]
fn the_command_line_takes_the_flag_then_the_environment_then_the_file_then_the_url() {
    let directory = tempfile::tempdir().unwrap();
    // Each name server has its own broker, whose name shows which source was used.
    let start = |name: &str| {
        let names = start_namesrv(name);
        let mut options = BrokerOptions::new(name, &directory.path().join(name));
        (options.shards, options.namesrv) = (1, vec![names.address()]);
        (names, options.start())
    };
    let servers = ["flag", "variable", "file", "url"].map(start);
    let [flag, variable, file, url] = servers.each_ref().map(|(names, _)| address_list(&[names]));
    let web = DiscoveryServer::start(&http_response("200 OK", &url));
    let sources = [Some(variable.as_str()), Some(&file), Some(&web.url())];
    let source_used = |flag: Option<&str>, sources| {
        let mut command = Command::new(binary("ringmq"));
        command.args(flag.map(|flag| format!("--namesrv={flag}")));
        command.args(["--timeout=60s", "cluster", "brokers"]);
        let output = run_with_namesrv_sources(command, directory.path(), sources);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8(output.stdout).unwrap();
        let mut names = ["flag", "variable", "file", "url"].into_iter();
        names.find(|name| text.contains(&format!(" {name} "))).unwrap_or_else(|| panic!("{text}"))
    };
    let [_, file, url] = sources;
    assert_eq!(source_used(Some(&flag), sources), "flag");
    assert_eq!(source_used(None, sources), "variable");
    assert_eq!(source_used(None, [None, file, url]), "file");
    assert_eq!(source_used(None, [None, None, url]), "url");
    // Every source may hold a URL.
    assert_eq!(source_used(Some(&web.url()), sources), "url");
    assert_eq!(source_used(None, [url, file, None]), "url");
}

/// The environment variable that is set when the next test runs itself as a child process.
const CHILD_ENV_VAR: &str = "TEST_CONNECTS_FROM_ENVIRONMENT";

#[test]
fn a_program_finds_its_name_servers_where_the_command_line_does() {
    if std::env::var_os(CHILD_ENV_VAR).is_some() {
        match TestRuntime::new().block_on(Client::from_env()) {
            Ok(_) => println!("connected"),
            Err(error) => println!("{error}"),
        }
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let name_server = start_namesrv("names");
    let here = address_list(&[&name_server]);
    let web = DiscoveryServer::start_with_name_servers(&[&name_server]);
    let output_with = |sources| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let test =
            "cluster::name_servers::a_program_finds_its_name_servers_where_the_command_line_does";
        command.args([test, "--exact", "--nocapture"]).env(CHILD_ENV_VAR, "1");
        String::from_utf8(run_with_namesrv_sources(command, directory.path(), sources).stdout)
            .unwrap()
    };
    let wrong = Some("nowhere");
    for (sources, expected) in [
        ([Some(here.as_str()), wrong, wrong], "connected"),
        ([None, Some(&here), wrong], "connected"),
        ([Some(""), None, Some(&web.url())], "connected"),
        ([None, None, Some("https://127.0.0.1/")], "TLS"),
        ([None, None, wrong], "RINGMQ_NAMESRV_URL"),
        ([None, None, None], "NAMESRV_ADDR is not set"),
    ] {
        let text = output_with(sources);
        assert!(text.contains(expected), "{sources:?}: {text}");
    }
}

#[test]
fn a_broker_takes_the_flag_then_the_environment_then_the_file_then_the_url() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("broker.toml");
    std::fs::write(&file, "namesrv = \"file:1\"\nnamesrv_url = \"http://url:1/\"").unwrap();
    let shows = |args: &[&str], variables: &[(&str, &str)]| {
        let mut command = Command::new(binary("ringmq-broker"));
        for (key, _) in
            std::env::vars_os().filter(|(key, _)| key.to_string_lossy().contains("NAMESRV"))
        {
            command.env_remove(key);
        }
        command.arg("--config").arg(&file).args(args).arg("--print-config");
        let output = command.envs(variables.iter().copied()).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let line = text.lines().find(|line| line.starts_with("namesrv = ")).unwrap_or_default();
        line.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let own = ("RINGMQ_NAMESRV", "own:1");
    let both = ("NAMESRV_ADDR", "both:1");
    assert_eq!(shows(&["--namesrv=flag:1"], &[own, both]), "namesrv = \"flag:1\" # flag --namesrv");
    assert_eq!(shows(&[], &[own, both]), "namesrv = \"own:1\" # environment RINGMQ_NAMESRV");
    assert_eq!(shows(&[], &[both]), "namesrv = \"both:1\" # environment NAMESRV_ADDR");
    let from_file = format!("namesrv = \"file:1\" # {}", file.display());
    assert_eq!(shows(&[], &[]), from_file);

    // Explicit name servers take precedence over the URL.
    let name_server = start_namesrv("names");
    let unused = DiscoveryServer::start("");
    let mut options = unused.broker_options(&directory.path().join("data"));
    options.namesrv = vec![name_server.address()];
    let broker = options.start();
    eventually("it is registered", || broker.metric("ringmq_namesrv_links") == 1.0);
    assert_eq!(unused.requests.load(Ordering::Relaxed), 0);
    assert_eq!(broker.terminate(), Some(0));
}

#[test]
fn name_servers_have_ipv6_addresses_and_names_with_several_addresses() {
    if TcpListener::bind("[::1]:0").is_err() {
        return ringmq_test_support::output::report_skipped("this host has no IPv6");
    }
    let directory = tempfile::tempdir().unwrap();
    let ipv6 = ringmq_tests::server::start_namesrv_at("sixth", "[::1]:0".parse().unwrap());
    let ipv4 = start_namesrv("fourth");
    let mut options = BrokerOptions::new("broker-a", directory.path());
    options.namesrv = vec![ipv6.address(), ipv4.address()];
    let broker = options.start();
    eventually("it is registered at both", || broker.metric("ringmq_namesrv_links") == 2.0);
    // On most hosts `localhost` has an IPv4 and an IPv6 address, and one of them does not respond
    // here.
    let named = format!("localhost:{}", ipv4.address().port());
    for address in [ipv6.address().to_string(), named] {
        TestRuntime::new().block_on(async {
            let client =
                Client::builder(address).connect_timeout(WAIT_TIMEOUT).connect().await.unwrap();
            assert_eq!(client.admin().brokers().await.unwrap().len(), 1);
        });
    }
    assert_eq!(broker.terminate(), Some(0));
}

#[test]
fn cluster_status_names_peers_that_differ_between_name_servers() {
    let root = tempfile::tempdir().unwrap();
    let [first, second, third, replaced] = [(); 4].map(|()| unshared_address());
    let start = |number: u32, listen, last| {
        let args = [
            format!("--listen={listen}"),
            format!("--controller={number}"),
            format!("--peers=1={first},2={second},3={last}"),
            format!("--data-dir={}", root.path().join(number.to_string()).display()),
        ];
        ServerProcess::start("names", "ringmq-namesrv", &args)
    };
    let _servers = [start(1, first, replaced), start(2, second, third), start(3, third, third)];
    eventually_ok("the mismatch is named", || {
        let output = ringmq(&format!("{first};{second};{third}"), "cluster status");
        let is_named = output.stderr.contains("other --peers")
            && output.stderr.contains(&replaced.to_string());
        if is_named && output.code == Some(5) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

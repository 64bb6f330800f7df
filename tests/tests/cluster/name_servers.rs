//! Where clients and brokers find their name servers, and how they follow the changes.

use ringmq::{Client, ErrorKind, Message};
use ringmq_test_kit::messages::{create_topic, send_bodies, stored_bodies, wait_for_brokers};
use ringmq_test_kit::{
    Cluster, CommandOutput, ServerProcess, TestRuntime, TestServer, WAIT_TIMEOUT, assert_contains,
    binary, eventually, unshared_address, until,
};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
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

    fn start_with_name_server(server: &TestServer) -> DiscoveryServer {
        DiscoveryServer::start(&response_naming(server))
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

    /// A broker that gets its name servers from this web server, and has yet to start.
    fn broker(&self, directory: &Path) -> TestServer {
        let flags = ["--namesrv-url", &self.url(), "--namesrv-poll=50ms"];
        TestServer::broker("broker-a", directory).with_flags(&flags)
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

fn response_naming(name_server: &TestServer) -> String {
    http_response("200 OK", &name_server.address().to_string())
}

fn http_response(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn start_name_server(name: &str) -> TestServer {
    TestServer::name_server(name).with_flags(&["--http-listen=127.0.0.1:0"]).started()
}

/// promise: ack-is-durable.
#[test]
fn clients_and_brokers_follow_a_web_server_to_other_name_servers_and_lose_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(start_name_server);
    let web = DiscoveryServer::start_with_name_server(&first);
    let broker = web.broker(directory.path()).started();
    let runtime = TestRuntime::new();
    let client = runtime.block_on(async {
        let client = web.client().await;
        wait_for_brokers(&client, 1).await;
        create_topic(&client, "t", 2).await;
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
    web.set_response(&response_naming(&second));
    let connections = |server: &ServerProcess| server.metric("ringmq_namesrv_connections");
    eventually("everybody has left the first", || connections(&first) == 0.0);
    assert_eq!(broker.metric("ringmq_namesrv_links"), 1.0);
    first.kill();
    runtime.block_on(async {
        // Only a name server can say where a new topic is.
        create_topic(&client, "new", 1).await;
        let producer = client.producer("new").timeout(WAIT_TIMEOUT).build().await.unwrap();
        let _ = producer.send(Message::new("new", "x")).await.unwrap();
        stop.store(true, Ordering::Relaxed);
        let sent = sending.await.unwrap();
        assert_eq!(BTreeSet::from_iter(stored_bodies(&client, "t").await), sent);
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    broker.stop();
}

#[test]
fn a_web_server_without_a_usable_response_changes_nothing_and_is_logged_once() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = start_name_server("names");
    let web = DiscoveryServer::start_with_name_server(&name_server);
    let broker = web.broker(directory.path()).started();
    let runtime = TestRuntime::new();
    let client = runtime.block_on(async {
        let client = web.client().await;
        wait_for_brokers(&client, 1).await;
        create_topic(&client, "t", 1).await;
        send_bodies(&client, "t", ["hello"]).await;
        client
    });
    // The kit sets `RINGMQ_LOG`, with which `-v` would have no effect.
    let mut command = Command::new("env");
    command.args(["-u", "RINGMQ_LOG", "-u", "NAMESRV_ADDR"]).arg(binary("ringmq"));
    command.args(["-v", "topic", "consume", "t", "--follow", "--from", "first"]);
    command.env("XDG_CONFIG_HOME", directory.path());
    command.env("RINGMQ_NAMESRV_URL", web.url()).env("RINGMQ_NAMESRV_POLL", "50ms");
    let follower = ServerProcess::spawn("follower", command).unwrap();
    follower.wait_for_output("hello");
    let first_failure = "the known name servers stay in use: it returned 503";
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
            follower.wait_for_output(first_failure);
        }
        web.wait_for_requests(20);
        runtime.block_on(async {
            let topic = format!("t{number}");
            create_topic(&client, &topic, 1).await;
            assert!(client.admin().route(&topic).await.unwrap().brokers.len() == 1);
        });
        assert_eq!(broker.metric("ringmq_namesrv_links"), 1.0);
    }
    let log = follower.kill_and_read_log();
    let (_, rest) = log.split_once(first_failure).unwrap();
    assert!(!rest.contains("stay in use"), "{rest}");
    broker.stop();
}

#[test]
fn a_web_server_that_is_not_ready_is_waited_for_within_the_timeout() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = start_name_server("names");
    let web = DiscoveryServer::start(&http_response("503 Service Unavailable", ""));
    let broker = web.broker(directory.path()).started();
    let runtime = TestRuntime::new();
    let short_timeout = Client::builder(web.url()).connect_timeout(Duration::from_millis(500));
    let error = runtime.block_on(short_timeout.connect()).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    assert_contains(error, &[&web.url(), "503"]);
    runtime.block_on(async {
        let ready = async {
            let requests = || web.requests.load(Ordering::Relaxed);
            let goal = requests() + 5;
            until("it is asked again", async || requests() >= goal).await;
            web.set_response(&response_naming(&name_server));
        };
        let (client, ()) = tokio::join!(web.client(), ready);
        wait_for_brokers(&client, 1).await;
    });
    broker.stop();
}

/// Runs a command with these optional sources of name servers: `NAMESRV_ADDR`, the client's file,
/// and `RINGMQ_NAMESRV_URL`. The command may have the flag too.
fn run_with_namesrv_sources(
    mut command: Command,
    directory: &Path,
    sources: [Option<&str>; 3],
) -> CommandOutput {
    let [variable, file, url] = sources;
    command.env_remove("NAMESRV_ADDR").env_remove("RINGMQ_NAMESRV_URL");
    command.env("XDG_CONFIG_HOME", directory);
    command.envs(variable.map(|value| ("NAMESRV_ADDR", value)));
    command.envs(url.map(|value| ("RINGMQ_NAMESRV_URL", value)));
    let path = directory.join("ringmq/client.toml");
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, file.map_or_else(String::new, |at| format!("namesrv = {at:?}"))).unwrap();
    CommandOutput::capture(&mut command)
}

#[test]
fn the_command_line_takes_the_flag_then_the_environment_then_the_file_then_the_url() {
    let directory = tempfile::tempdir().unwrap();
    // Each name server has its own broker, whose name shows which source was used.
    let start = |name: &str| {
        let names = start_name_server(name);
        let broker = TestServer::broker(name, &directory.path().join(name));
        broker.set_flag("--namesrv", names.address());
        (names, broker.with_flags(&["--shards=1"]).started())
    };
    let servers = ["flag", "variable", "file", "url"].map(start);
    let [flag, variable, file, url] =
        servers.each_ref().map(|(names, _)| names.address().to_string());
    let web = DiscoveryServer::start(&http_response("200 OK", &url));
    let sources = [Some(variable.as_str()), Some(&file), Some(&web.url())];
    let source_used = |flag: Option<&str>, sources| {
        let mut command = Command::new(binary("ringmq"));
        command.args(flag.map(|flag| format!("--namesrv={flag}")));
        command.args(["--timeout=60s", "cluster", "brokers"]);
        let output = run_with_namesrv_sources(command, directory.path(), sources);
        assert_eq!(output.code, Some(0), "{output:?}");
        let text = output.stdout;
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
    let name_server = start_name_server("names");
    let here = name_server.address().to_string();
    let web = DiscoveryServer::start_with_name_server(&name_server);
    let output_with = |sources| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let test =
            "cluster::name_servers::a_program_finds_its_name_servers_where_the_command_line_does";
        command.args([test, "--exact", "--nocapture"]).env(CHILD_ENV_VAR, "1");
        run_with_namesrv_sources(command, directory.path(), sources).stdout
    };
    let wrong = Some("nowhere");
    for (sources, expected) in [
        ([Some(here.as_str()), wrong, wrong], "connected"),
        ([None, Some(&here), wrong], "connected"),
        ([Some(""), None, Some(&web.url())], "connected"),
        ([None, None, Some(&format!("https://{}/", web.address))], "TLS"),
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
        let text = CommandOutput::capture(command.envs(variables.iter().copied())).stdout;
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
    let name_server = start_name_server("names");
    let unused = DiscoveryServer::start("");
    let broker = unused.broker(&directory.path().join("data"));
    broker.set_flag("--namesrv", name_server.address());
    broker.start();
    eventually("it is registered", || broker.metric("ringmq_namesrv_links") == 1.0);
    assert_eq!(unused.requests.load(Ordering::Relaxed), 0);
    broker.stop();
}

#[test]
fn name_servers_have_ipv6_addresses_and_names_with_several_addresses() {
    if TcpListener::bind("[::1]:0").is_err() {
        return ringmq_test_support::output::report_skipped("this host has no IPv6");
    }
    let directory = tempfile::tempdir().unwrap();
    let [ipv6, ipv4] = [("sixth", "[::1]:0"), ("fourth", "127.0.0.1:0")]
        .map(|(name, at)| TestServer::name_server(name).with_flags(&["--listen", at]).started());
    let broker = TestServer::broker("broker-a", directory.path());
    broker.set_flag("--namesrv", format!("{};{}", ipv6.address(), ipv4.address()));
    broker.start();
    eventually("it is registered at both", || broker.metric("ringmq_namesrv_links") == 2.0);
    assert_eq!(broker.metric("ringmq_namesrv_configured"), 2.0);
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
    broker.stop();
}

#[test]
fn cluster_status_names_peers_that_differ_between_name_servers() {
    let cluster = Cluster::builder().controller().build();
    let [first, _, third] = cluster.name_servers() else { panic!("there are three name servers") };
    let replaced = unshared_address().to_string();
    let peers = first.flag("--peers").unwrap();
    first.set_flag("--peers", peers.replace(&third.address().to_string(), &replaced));
    cluster.start_all();
    cluster.cli("cluster status").eventually(|output| {
        let is_named = output.stderr.contains("other --peers") && output.stderr.contains(&replaced);
        is_named && output.code == Some(5)
    });
}

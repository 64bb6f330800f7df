//! Where clients and brokers find their name servers, and how they follow the changes.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ErrorKind, Message, TopicSpec};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::{BrokerOptions, PATIENCE, Process, binary, namesrv};
use ringmq_tests::site::{read_topic, wait_for_brokers};
use ringmq_tests::wait::eventually;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How often the web server is asked.
const POLL: Duration = Duration::from_millis(50);

/// A web server that gives everybody the same answer.
struct Web {
    address: SocketAddr,
    answer: Arc<Mutex<String>>,
    asked: Arc<AtomicU64>,
}

impl Web {
    fn start(answer: &str) -> Web {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (answer, asked) = (Arc::new(Mutex::new(answer.to_owned())), Arc::default());
        let web = Web { address, answer, asked };
        let (answer, asked) = (web.answer.clone(), web.asked.clone());
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                // Whoever asks may be killed meanwhile.
                let _ = serve(stream, &answer.lock().unwrap().clone());
                asked.fetch_add(1, Ordering::Relaxed);
            }
        });
        web
    }

    fn naming(servers: &[&Process]) -> Web {
        Web::start(&page("200 OK", &list(servers)))
    }

    fn answer(&self, answer: &str) {
        answer.clone_into(&mut self.answer.lock().unwrap());
    }

    fn url(&self) -> String {
        format!("http://{}/namesrv", self.address)
    }

    /// Waits until it was asked this many times more.
    fn wait_asked(&self, times: u64) {
        let goal = self.asked.load(Ordering::Relaxed) + times;
        eventually("the web server is asked", || self.asked.load(Ordering::Relaxed) >= goal);
    }

    /// A broker that asks it.
    fn broker(&self, folder: &Path) -> BrokerOptions {
        BrokerOptions::new("broker-a", folder)
            .with("--namesrv-url", &self.url())
            .with("--namesrv-poll", "50ms")
    }

    /// A client that asks it.
    async fn client(&self) -> Client {
        let client = Client::builder(self.url()).name_server_poll(POLL);
        client.connect_timeout(PATIENCE).request_timeout(PATIENCE).connect().await.unwrap()
    }
}

fn serve(mut stream: TcpStream, answer: &str) -> std::io::Result<()> {
    for line in BufReader::new(&stream).lines() {
        if line?.is_empty() {
            break;
        }
    }
    stream.write_all(answer.as_bytes())
}

fn page(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn list(servers: &[&Process]) -> String {
    let addresses: Vec<String> = servers.iter().map(|s| s.address().to_string()).collect();
    addresses.join(";")
}

/// A name server that shows its metrics.
fn open_namesrv(name: &str) -> Process {
    let args = ["--listen=127.0.0.1:0", "--http-listen=127.0.0.1:0", "--name", name];
    Process::start(name, "ringmq-namesrv", &args.map(str::to_owned))
}

/// A command that runs until it is killed.
struct Following(Child);

impl Drop for Following {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// promise: ack-is-durable.
#[test]
fn clients_and_brokers_follow_a_web_server_to_other_name_servers_and_lose_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(open_namesrv);
    let web = Web::naming(&[&first]);
    let broker = web.broker(folder.path()).start();
    let runtime = Runtime::new();
    let client = runtime.block_on(async {
        let client = web.client().await;
        wait_for_brokers(&client, 1).await;
        client.admin().create_topic(TopicSpec::new("t").queues(2)).await.unwrap();
        client
    });
    let producer = runtime.block_on(client.producer("p").timeout(PATIENCE).build()).unwrap();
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
    web.answer(&page("200 OK", &list(&[&second])));
    let connections = |server: &Process| server.metric("ringmq_namesrv_connections");
    eventually("everybody has left the first", || connections(&first) == 0.0);
    assert_eq!(broker.metric("ringmq_namesrv_links"), 1.0);
    first.kill();
    runtime.block_on(async {
        // Only a name server can say where a new topic is.
        client.admin().create_topic(TopicSpec::new("new").queues(1)).await.unwrap();
        let producer = client.producer("new").timeout(PATIENCE).build().await.unwrap();
        let _ = producer.send(Message::new("new", "x")).await.unwrap();
        stop.store(true, Ordering::Relaxed);
        let sent = sending.await.unwrap();
        let read = read_topic(&client, "t").await;
        let bodies =
            read.values().flatten().map(|r| String::from_utf8_lossy(r.body()).into_owned());
        assert_eq!(bodies.collect::<BTreeSet<_>>(), sent);
        client.shutdown(PATIENCE).await.unwrap();
    });
    assert_eq!(broker.terminate(), Some(0));
}

#[test]
fn a_web_server_without_a_usable_answer_changes_nothing_and_is_logged_once() {
    let folder = tempfile::tempdir().unwrap();
    let names = namesrv("names");
    let web = Web::naming(&[&names]);
    let broker = web.broker(folder.path()).start();
    let runtime = Runtime::new();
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
        .env("XDG_CONFIG_HOME", folder.path())
        .env("RINGMQ_NAMESRV_URL", web.url())
        .env("RINGMQ_NAMESRV_POLL", "50ms")
        .env_remove("RINGMQ_LOG")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut follower = Following(follower.unwrap());
    let mut line = String::new();
    let mut messages = BufReader::new(follower.0.stdout.take().unwrap());
    assert!(messages.read_line(&mut line).unwrap() > 0, "it ended before it had a message");
    let mut log = BufReader::new(follower.0.stderr.take().unwrap());
    let useless = [
        page("503 Service Unavailable", "<html>Sorry</html>"),
        page("200 OK", "<html>Welcome</html>"),
        page("200 OK", ""),
        String::new(),
    ];
    for (number, answer) in useless.iter().enumerate() {
        web.answer(answer);
        // The log says it of the follower, too.
        if number == 0 {
            while !line.contains("the known name servers stay in use: it returned 503") {
                line.clear();
                assert!(log.read_line(&mut line).unwrap() > 0, "it ended");
            }
        }
        web.wait_asked(20);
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
fn a_web_server_that_is_not_ready_is_waited_for_within_the_limit() {
    let folder = tempfile::tempdir().unwrap();
    let names = namesrv("names");
    let web = Web::start(&page("503 Service Unavailable", ""));
    let broker = web.broker(folder.path()).start();
    let runtime = Runtime::new();
    let hasty = Client::builder(web.url()).connect_timeout(Duration::from_millis(500));
    let error = runtime.block_on(hasty.connect()).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    let text = error.to_string();
    assert!(text.contains(&web.url()) && text.contains("503"), "{text}");
    runtime.block_on(async {
        let connecting = web.client();
        let waiting = tokio::task::spawn_blocking({
            let asked = web.asked.clone();
            move || {
                let goal = asked.load(Ordering::Relaxed) + 5;
                eventually("it is asked again", || asked.load(Ordering::Relaxed) >= goal);
            }
        });
        let ready = async {
            waiting.await.unwrap();
            web.answer(&page("200 OK", &list(&[&names])));
        };
        let (client, ()) = tokio::join!(connecting, ready);
        wait_for_brokers(&client, 1).await;
    });
    assert_eq!(broker.terminate(), Some(0));
}

/// Runs a command with four places for name servers, as far as they are given: flag, `NAMESRV_ADDR`,
/// file, `RINGMQ_NAMESRV_URL`.
fn run_with(mut command: Command, folder: &Path, places: [Option<&str>; 3]) -> Output {
    let [variable, file, url] = places;
    command.env_remove("NAMESRV_ADDR").env_remove("RINGMQ_NAMESRV_URL");
    command.env("XDG_CONFIG_HOME", folder);
    command.envs(variable.map(|value| ("NAMESRV_ADDR", value)));
    command.envs(url.map(|value| ("RINGMQ_NAMESRV_URL", value)));
    let path = folder.join("ringmq/client.toml");
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, file.map_or_else(String::new, |at| format!("namesrv = {at:?}"))).unwrap();
    command.output().unwrap()
}

#[test]
fn the_command_line_takes_the_flag_then_the_environment_then_the_file_then_the_url() {
    let folder = tempfile::tempdir().unwrap();
    // Each knows a broker of its own, which says who was asked.
    let start = |name: &str| {
        let names = namesrv(name);
        let mut options = BrokerOptions::new(name, &folder.path().join(name));
        (options.shards, options.namesrv) = (1, vec![names.address()]);
        (names, options.start())
    };
    let servers = ["flag", "variable", "file", "url"].map(start);
    let [flag, variable, file, url] = servers.each_ref().map(|(names, _)| list(&[names]));
    let web = Web::start(&page("200 OK", &url));
    let places = [Some(variable.as_str()), Some(&file), Some(&web.url())];
    let asked = |flag: Option<&str>, places| {
        let mut command = Command::new(binary("ringmq"));
        command.args(flag.map(|flag| format!("--namesrv={flag}")));
        command.args(["--timeout=60s", "cluster", "brokers"]);
        let output = run_with(command, folder.path(), places);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8(output.stdout).unwrap();
        let mut names = ["flag", "variable", "file", "url"].into_iter();
        names.find(|name| text.contains(&format!(" {name} "))).unwrap_or_else(|| panic!("{text}"))
    };
    let [_, file, url] = places;
    assert_eq!(asked(Some(&flag), places), "flag");
    assert_eq!(asked(None, places), "variable");
    assert_eq!(asked(None, [None, file, url]), "file");
    assert_eq!(asked(None, [None, None, url]), "url");
    // A URL may stand in each place.
    assert_eq!(asked(Some(&web.url()), places), "url");
    assert_eq!(asked(None, [url, file, None]), "url");
}

/// Set for this test when it runs itself as a program.
const CHILD: &str = "TEST_CONNECTS_FROM_ENVIRONMENT";

#[test]
fn a_program_finds_its_name_servers_where_the_command_line_does() {
    if std::env::var_os(CHILD).is_some() {
        match Runtime::new().block_on(Client::from_env()) {
            Ok(_) => println!("connected"),
            Err(error) => println!("{error}"),
        }
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let names = namesrv("names");
    let (here, web) = (list(&[&names]), Web::naming(&[&names]));
    let says = |places| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let test =
            "cluster::name_servers::a_program_finds_its_name_servers_where_the_command_line_does";
        command.args([test, "--exact", "--nocapture"]).env(CHILD, "1");
        String::from_utf8(run_with(command, folder.path(), places).stdout).unwrap()
    };
    let wrong = Some("nowhere");
    for (places, expected) in [
        ([Some(here.as_str()), wrong, wrong], "connected"),
        ([None, Some(&here), wrong], "connected"),
        ([Some(""), None, Some(&web.url())], "connected"),
        ([None, None, Some("https://127.0.0.1/")], "TLS"),
        ([None, None, wrong], "RINGMQ_NAMESRV_URL"),
        ([None, None, None], "NAMESRV_ADDR is not set"),
    ] {
        let text = says(places);
        assert!(text.contains(expected), "{places:?}: {text}");
    }
}

#[test]
fn a_broker_takes_the_flag_then_the_environment_then_the_file_then_the_url() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("broker.toml");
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
    let (own, both) = (("RINGMQ_NAMESRV", "own:1"), ("NAMESRV_ADDR", "both:1"));
    assert_eq!(shows(&["--namesrv=flag:1"], &[own, both]), "namesrv = \"flag:1\" # flag --namesrv");
    assert_eq!(shows(&[], &[own, both]), "namesrv = \"own:1\" # environment RINGMQ_NAMESRV");
    assert_eq!(shows(&[], &[both]), "namesrv = \"both:1\" # environment NAMESRV_ADDR");
    let from_file = format!("namesrv = \"file:1\" # {}", file.display());
    assert_eq!(shows(&[], &[]), from_file);

    // What is set beats the URL.
    let (names, unasked) = (namesrv("names"), Web::start(""));
    let mut options = unasked.broker(&folder.path().join("data"));
    options.namesrv = vec![names.address()];
    let broker = options.start();
    eventually("it is registered", || broker.metric("ringmq_namesrv_links") == 1.0);
    assert_eq!(unasked.asked.load(Ordering::Relaxed), 0);
    assert_eq!(broker.terminate(), Some(0));
}

#[test]
fn name_servers_have_ipv6_addresses_and_names_with_several_addresses() {
    if TcpListener::bind("[::1]:0").is_err() {
        return ringmq_tests::say("not tested: this host has no IPv6");
    }
    let folder = tempfile::tempdir().unwrap();
    let sixth = ringmq_tests::server::namesrv_at("sixth", "[::1]:0".parse().unwrap());
    let fourth = namesrv("fourth");
    let mut options = BrokerOptions::new("broker-a", folder.path());
    options.namesrv = vec![sixth.address(), fourth.address()];
    let broker = options.start();
    eventually("it is registered at both", || broker.metric("ringmq_namesrv_links") == 2.0);
    // On most hosts `localhost` has an address of each kind, and one of them does not answer here.
    let named = format!("localhost:{}", fourth.address().port());
    for address in [sixth.address().to_string(), named] {
        Runtime::new().block_on(async {
            let client =
                Client::builder(address).connect_timeout(PATIENCE).connect().await.unwrap();
            assert_eq!(client.admin().brokers().await.unwrap().len(), 1);
        });
    }
    assert_eq!(broker.terminate(), Some(0));
}

//! `ringmq mirror` copies from a real RocketMQ.

use ringmq_tests::remoting::Remoting;
use ringmq_tests::server::{PATIENCE, binary};
use ringmq_tests::site::{Site, read_topic};
use ringmq_tests::wait::{eventually_ok, within};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const TOPIC: &str = "orders";
const QUEUES: u64 = 4;

/// A name server and a broker of RocketMQ.
struct RocketMq {
    names: SocketAddr,
    broker: SocketAddr,
    programs: Vec<Child>,
}

impl Drop for RocketMq {
    fn drop(&mut self) {
        for program in &mut self.programs {
            // One that has ended already is none to end.
            let _ = program.kill();
            let _ = program.wait();
        }
    }
}

fn free() -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    listener.local_addr().unwrap()
}

fn java(folder: &Path, class: &str, settings: &str) -> Child {
    let tools = std::env::var_os("INTEROP_TOOLS").expect("run this by cargo xtask interop");
    let settings_file = folder.join(class);
    std::fs::write(&settings_file, settings).unwrap();
    let mut java = Command::new("java");
    java.args(["-Xmx512m", "-XX:MaxDirectMemorySize=512m", "-XX:TieredStopAtLevel=1"]);
    java.args(["--add-exports=java.base/sun.nio.ch=ALL-UNNAMED"]);
    java.arg(format!("-Duser.home={}", folder.display())).arg("-cp");
    java.arg(PathBuf::from(tools).join("lib/*")).arg(class).arg("-c").arg(settings_file);
    java.env("ROCKETMQ_HOME", folder).stdout(Stdio::null()).stderr(Stdio::null());
    java.spawn().unwrap()
}

impl RocketMq {
    /// A broker ends if one of the ports beside its own is taken. Then others are tried.
    fn start(folder: &Path) -> RocketMq {
        let attempt = |number: u32| {
            let folder = folder.join(number.to_string());
            std::fs::create_dir(&folder).unwrap();
            RocketMq::try_start(&folder)
        };
        (0..5).find_map(attempt).expect("RocketMQ ends at each start")
    }

    fn try_start(folder: &Path) -> Option<RocketMq> {
        let (names, broker, folder_text) = (free(), free(), folder.display());
        let settings = format!("listenPort={}\nbindAddress=127.0.0.1\n", names.port());
        let name_server = java(folder, "org.apache.rocketmq.namesrv.NamesrvStartup", &settings);
        let settings = format!(
            "brokerName=old\nbrokerClusterName=Old\nnamesrvAddr={names}\nbrokerIP1=127.0.0.1\n\
             bindAddress=127.0.0.1\nlistenPort={}\nstorePathRootDir={folder_text}/store\n\
             storePathCommitLog={folder_text}/store/commitlog\nmappedFileSizeCommitLog=16777216\n\
             diskMaxUsedSpaceRatio=99\n",
            broker.port()
        );
        let programs =
            vec![name_server, java(folder, "org.apache.rocketmq.broker.BrokerStartup", &settings)];
        let mut started = RocketMq { names, broker, programs };
        let mut has_ended = false;
        // On a busy machine two Java programs take minutes to start.
        within(4 * PATIENCE, "RocketMQ has a broker", || {
            has_ended = started.programs.iter_mut().any(|one| one.try_wait().unwrap().is_some());
            if has_ended {
                return Ok(());
            }
            // Nobody listens at first.
            std::net::TcpStream::connect(names).map_err(|error| error.to_string())?;
            let route = Remoting::connect(names).call(105, &[("topic", "TBW102")], b"");
            if route.code == 0 { Ok(()) } else { Err(route.remark) }
        });
        (!has_ended).then_some(started)
    }

    /// Stores messages with these numbers, each in the queue of its number.
    fn fill(&self, numbers: std::ops::Range<u64>) {
        self.fill_with(numbers, "");
    }

    /// The same with more keys.
    fn fill_with(&self, numbers: std::ops::Range<u64>, keys: &str) {
        let mut broker = Remoting::connect(self.broker);
        for number in numbers {
            let (queue, text) = ((number % QUEUES).to_string(), number.to_string());
            let properties = format!(
                "KEYS\u{1}k{number}{keys}\u{2}region\u{1}eu\u{2}UNIQ_KEY\u{1}{number:032X}\u{2}"
            );
            let fields = [
                ("a", "p"),
                ("b", TOPIC),
                ("c", "TBW102"),
                ("d", "4"),
                ("e", &*queue),
                ("f", "0"),
                ("g", "1700000000000"),
                ("h", "0"),
                ("i", &*properties),
                ("j", "0"),
                ("k", "false"),
            ];
            let sent = broker.call(310, &fields, text.as_bytes());
            assert_eq!(sent.code, 0, "{sent:?}");
        }
    }
}

#[test]
fn a_mirror_copies_each_message_once_however_often_it_is_killed() {
    let folder = tempfile::tempdir().unwrap();
    let old = RocketMq::start(folder.path());
    let site = Site::new(&folder.path().join("new"), &["--shards=2"]);
    let mirror = |arguments: &[&str]| {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &site.namesrv(), "mirror", &old.names.to_string()]);
        command.args(arguments).spawn().unwrap()
    };
    let copies = || site.run(async |client| read_topic(&client, TOPIC).await);
    old.fill(0..1000);
    std::thread::scope(|scope| {
        scope.spawn(|| old.fill(1000..3000));
        for kill in 1..=5_usize {
            let mut running = mirror(&["--topic", TOPIC]);
            eventually_ok("messages are copied", || {
                let copied = site.run(async |client| {
                    let stats = client.admin().topic_stats(TOPIC).await;
                    stats.map(|all| all.iter().map(|queue| queue.max_offset).sum::<u64>())
                });
                let copied = copied.map_err(|error| error.to_string())?;
                if copied >= 150 * kill as u64 { Ok(()) } else { Err(copied.to_string()) }
            });
            running.kill().unwrap();
            running.wait().unwrap();
        }
    });
    old.fill_with(5000..5001, &" k".repeat(40));
    old.fill(3000..3010);
    assert!(!mirror(&["--until-end"]).wait().unwrap().success(), "a message has too many keys");
    assert!(mirror(&["--until-end", "--skip-invalid"]).wait().unwrap().success());
    let copies = copies();
    let mut all = Vec::new();
    for records in copies.values() {
        let number = |record: &ringmq::Record| {
            String::from_utf8_lossy(record.body()).parse::<u64>().unwrap()
        };
        let numbers: Vec<u64> = records.iter().map(number).collect();
        assert!(numbers.is_sorted(), "each queue keeps its order");
        let first = &records[0];
        assert_eq!(first.id(), format!("{:032X}", number(first)));
        assert_eq!(first.keys(), [format!("k{}", number(first))]);
        assert_eq!(first.property("region"), Some("eu"));
        all.extend(numbers);
    }
    all.sort_unstable();
    assert_eq!(all, (0..3010).collect::<Vec<_>>());
}

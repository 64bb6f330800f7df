//! The table of hints: our spelling for the words of rpk, nats and kcat.

/// Stands for one argument too many.
pub(super) const EXTRA_ARGUMENT: &str = "EXTRA";
/// Stands for a negative number where a flag is expected.
pub(super) const NEGATIVE_NUMBER: &str = "-NUMBER";

const PRODUCE: &str = "`ringmq topic produce TOPIC` sends each line of stdin";
const FROM: &str = "--from takes first, last, -10m, a time or an offset; --last N prints the newest \
                    N messages; --until ends earlier; -o takes table, wide or json";
const QUEUES: &str = "--queues N sets the number of queues (partitions) on each broker; `ringmq \
                      topic alter TOPIC --queues N` changes it";
const SETTINGS: &str = "each setting has a flag: --retention 7d, --retention-bytes 10GiB, \
                        --latest-per-key (compaction); `ringmq topic alter TOPIC --help` lists them";
const SINGLE_TOPIC: &str = "name one topic; `ringmq topic ls PREFIX` lists several";

/// Rows of a command (a trailing `*` matches by prefix), the other tools' words, and the hint. The
/// first match applies.
#[rustfmt::skip]
pub(super) const HINTS: &[(&str, &str, &str)] = &[
    // Commands of nats and rpk.
    ("", "pub publish produce send -P", PRODUCE),
    (
        "",
        "sub subscribe consume -C -t",
        "`ringmq topic consume TOPIC` prints the stored messages, and with --follow new ones",
    ),
    ("", "-G", "`ringmq topic consume TOPIC --group GROUP` reads as a member of a group"),
    ("", "-L", "`ringmq topic ls` lists the topics, `ringmq cluster status` the brokers"),
    ("", "-Q", "`ringmq message print --topic TOPIC --queue N --from TIME` shows offsets by time"),
    ("", "req request", "`ringmq topic request TOPIC BODY` sends a request"),
    ("", "reply", "`ringmq topic consume TOPIC --follow --reply TEXT` replies to requests"),
    ("", "stream streams str s", "streams are topics here: `ringmq topic --help`"),
    ("", "consumer consumers con c", "consumers belong to groups here: `ringmq group --help`"),
    ("", "kv", "`ringmq topic create TOPIC --latest-per-key` creates a compacted topic"),
    ("", "server srv status rtt account", "`ringmq cluster status` shows the brokers"),
    ("", "security", "`ringmq user --help` and `ringmq acl --help` manage access"),
    ("", "debug", "`ringmq bundle` writes a support bundle"),
    ("", "container redpanda start", "`ringmq dev` runs a cluster on this machine"),
    ("", "completion completions", "`ringmq generate completions SHELL` prints completions"),
    ("topic", "add-partitions", QUEUES),
    ("topic", "alter-config config", SETTINGS),
    ("topic", "sub subscribe view read tail", "`ringmq topic consume TOPIC` prints messages"),
    ("topic", "send write", PRODUCE),
    ("topic", "get", "`ringmq message get ID` shows one message"),
    ("topic", "report state describe-storage", "`ringmq topic describe TOPIC` shows offsets and sizes"),
    ("group", "lag report", "`ringmq group describe GROUP` shows the lag; `ringmq group ls -o wide` that of all"),
    ("group", "next", "`ringmq group pop GROUP --topic TOPIC --ack` receives one message"),
    ("group", "pause resume", "`ringmq group alter GROUP --consume off` pauses a group, and `on` resumes it"),
    ("cluster", "metadata", "`ringmq cluster status` shows the brokers"),
    ("cluster", "config", "`ringmq config show BROKER` shows settings, `ringmq config set` changes them"),
    ("cluster", "maintenance", "`ringmq cluster drain BROKER` takes a broker out of service"),
    ("context", "info show print current", "`ringmq context ls -o wide` shows the contexts"),
    ("context", "unselect clear", "`ringmq context use --none` uses no context"),
    // Flags for reading.
    ("topic consume", "-o --offset --start-sequence --since -NUMBER", FROM),
    ("", "-o", FROM),
    ("topic consume", "--from-beginning --all", "--from first starts at the first message"),
    ("topic consume", "--new", "--follow prints only new messages"),
    ("topic consume", "--last", "--last N prints the newest N messages, as in --last 1"),
    ("topic consume", "-f", "-f is the format, as in -f '%k %v\\n'; --follow waits for new messages"),
    ("topic consume", "-p --partition --partitions", "--queue N reads one queue (partition)"),
    ("topic consume", "-G --durable --queue", "--group GROUP reads as a member of a group; --queue takes a number"),
    ("topic consume", "--max-messages --limit --max", "--count N stops after N messages"),
    ("topic consume", "-K --print-key --print-keys", "-f '%k %v\\n' prints keys and bodies"),
    ("topic consume", "--meta-only --headers-only", "-f '%q %o %k %p\\n' prints no bodies"),
    ("topic consume", "--raw", "bodies are printed unchanged; -f %v omits the newline"),
    ("topic consume", "-e --exit", "omit it: without --follow, the command exits at the end"),
    ("", "-e", "without --follow, reading ends at the last message"),
    // Flags for sending.
    ("topic produce", EXTRA_ARGUMENT, "`echo BODY | ringmq topic produce TOPIC` sends text; --file PATH --input whole sends a file as one message"),
    ("topic *", "-H --header", "-p KEY=VALUE sets a property (header)"),
    ("topic produce", "-p --partition", "-p KEY=VALUE sets a property; --group NAME keeps messages in one queue, in order"),
    ("topic produce", "-f --format", "--key-separator TEXT reads a key from each line, --input json reads JSON, --file PATH reads a file"),
    ("topic produce", "--json -J", "--input json reads JSON; -o json prints the result as JSON"),
    ("topic produce", "-l", "--file PATH sends each line of a file"),
    ("topic produce", "-n -c --num", "--count N sends N generated messages"),
    ("topic produce", "-g", "--group NAME sets the message group"),
    ("topic produce", "--acks", "--flush sync waits until a message is durable"),
    ("topic produce", "-z --compression", "omit it: this command does not compress"),
    ("", "-K", "--key-separator TEXT reads a key from each line; -f '%k %v\\n' prints keys"),
    // Settings of topics.
    ("topic describe", "-p -a -c -s --print-partitions --print-all --print-configs --print-summary", "omit it: `ringmq topic describe TOPIC` shows settings and queues"),
    ("topic create", "-r --replicas --replication-factor", "omit it: a topic has the replicas of its brokers, which `ringmq cluster status` shows"),
    ("topic create", "--subjects", "omit it: producers name the topic, and consumers filter with --tags"),
    ("topic create", "--if-not-exists --defaults", "omit it: creating a topic again with the same settings succeeds"),
    ("topic *", "--retention --retention-bytes", "retention has a limit, as in --retention 365d; --latest-per-key keeps the latest message of each key forever"),
    ("topic create", "-p --partitions", QUEUES),
    ("topic alter", "-p --partitions", QUEUES),
    ("topic create", "-c --topic-config --config --max-age --max-bytes --compact", SETTINGS),
    ("topic alter", "-c -s --set --config --max-age --max-bytes", SETTINGS),
    ("topic ls", "-d --detailed", "-o wide shows more columns"),
    ("topic *", "-t --topic", "the topic follows the verb, as in `ringmq topic consume TOPIC`"),
    ("topic *", "EXTRA -r --regex", SINGLE_TOPIC),
    ("group reset", "--topics", "--topic TOPIC names one topic; without it, all of the group are reset"),
    ("group reset", "--to-earliest --to-latest --to-offset --to-datetime", "--to takes first, last, -10m, a time or an offset"),
    // Flags of every command.
    ("*", "-b -s --brokers --server --servers --bootstrap-server", "--namesrv HOST:PORT names the name servers, which know the brokers"),
    ("*", "-X", "--namesrv, --user, --password-file and --tls-ca set up the connection; `ringmq context save` keeps them"),
    ("*", "-F", "--context NAME uses a connection that `ringmq context save` has saved"),
    ("*", "--password --creds", "--user NAME --password-file FILE, or RINGMQ_PASSWORD: other users can see a command line"),
    ("*", "--tlsca --tlscert --tlskey --tls-truststore --tls-enabled", "--tls-ca FILE turns TLS on; --tls-cert and --tls-key name a client certificate"),
    ("*", "-j -J --json --format", "-o json prints JSON"),
    ("*", "-f --force --no-confirm", "--yes skips the confirmation"),
];

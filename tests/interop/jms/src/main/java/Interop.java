import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/**
 * Runs scenarios with Apache Qpid JMS: {@code Interop ADDRESS [SCENARIO...]}, or all that need nothing else.
 * Some run at the same time, because most of them wait. Each has queues and topics of its own.
 */
public class Interop {
    interface Scenario {
        /** Returns what it counted. */
        String run(Rig rig) throws Exception;
    }

    private static final int AT_ONCE = 6;

    private static final Map<String, Scenario> ALL = new TreeMap<>();

    static {
        ALL.put("queue", Queues::queue);
        ALL.put("session-order", Queues::sessionOrder);
        ALL.put("async-sends", Queues::asyncSends);
        ALL.put("billing", Queues::billing);
        ALL.put("too-large", Queues::tooLarge);
        ALL.put("workers", Queues::workers);
        ALL.put("prefetch", Queues::prefetch);
        ALL.put("receive-no-wait", Queues::receiveNoWait);
        ALL.put("listener", Queues::listener);
        ALL.put("browser", Queues::browser);
        ALL.put("groups", Queues::groups);
        ALL.put("delay", Queues::delay);
        ALL.put("expiry", Queues::expiry);
        ALL.put("types", Messages::types);
        ALL.put("properties", Messages::properties);
        ALL.put("headers", Messages::headers);
        ALL.put("priority", Messages::priority);
        ALL.put("sizes", Messages::sizes);
        ALL.put("auto", Acknowledging::auto);
        ALL.put("client", Acknowledging::client);
        ALL.put("dups-ok", Acknowledging::dupsOk);
        ALL.put("individual", Acknowledging::individual);
        ALL.put("recover", Acknowledging::recover);
        ALL.put("redelivery", Acknowledging::redelivery);
        ALL.put("closed", Acknowledging::closed);
        ALL.put("released", Acknowledging::released);
        ALL.put("topic", Topics::topic);
        ALL.put("no-local", Topics::noLocal);
        ALL.put("durable", Topics::durable);
        ALL.put("durable-selector", Topics::durableSelector);
        ALL.put("shared", Topics::shared);
        ALL.put("shared-durable", Topics::sharedDurable);
        ALL.put("unsubscribe", Topics::unsubscribe);
        ALL.put("topic-selectors", Selectors::onTopic);
        ALL.put("queue-selectors", Selectors::onQueue);
        ALL.put("bad-selectors", Selectors::bad);
        ALL.put("commit", Transactions::commit);
        ALL.put("rollback", Transactions::rollback);
        ALL.put("rollback-order", Transactions::rollbackOrder);
        ALL.put("delayed-commit", Transactions::delayed);
        ALL.put("transfer", Transactions::transfer);
        ALL.put("abandoned", Transactions::abandoned);
        ALL.put("many-in-one", Transactions::manyInOne);
        ALL.put("request-reply", Connections::requestReply);
        ALL.put("temporary-topic", Connections::temporaryTopic);
        ALL.put("client-id", Connections::clientId);
        ALL.put("many-sessions", Connections::manySessions);
        ALL.put("anonymous-producer", Connections::anonymousProducer);
        ALL.put("unsupported", Connections::unsupported);
        ALL.put("churn", Patterns::churn);
        ALL.put("spoiled", Patterns::spoiled);
        ALL.put("temporary-queue", Patterns::temporaryQueue);
        ALL.put("idle", Connections::idle);
    }

    /** What Rust programs or users are needed for. */
    private static Scenario named(String name) {
        return switch (name) {
            case "to-others" -> Shared::toOthers;
            case "from-others" -> Shared::fromOthers;
            case "dead-letter" -> Shared::deadLetter;
            case "holds" -> Shared::holds;
            case "inherits" -> Shared::inherits;
            case "restart" -> Shared::restart;
            case "take-over" -> Shared::takeOver;
            case "secured" -> Shared::secured;
            case "tls" -> Shared::tls;
            default -> {
                Scenario found = ALL.get(name);
                Rig.check(found != null, "there is no scenario " + name);
                yield found;
            }
        };
    }

    public static void main(String[] args) throws Exception {
        List<String> names = args.length > 1 ? Arrays.asList(args).subList(1, args.length) : new ArrayList<>(ALL.keySet());
        ExecutorService threads = Executors.newFixedThreadPool(AT_ONCE);
        Map<String, Future<String>> running = new TreeMap<>();
        for (String name : names) {
            Scenario scenario = named(name);
            running.put(name, threads.submit(() -> {
                long begun = System.nanoTime();
                try (Rig rig = new Rig(args[0], name)) {
                    String counts = scenario.run(rig);
                    return " (" + (System.nanoTime() - begun) / 1_000_000 + " ms): " + counts;
                }
            }));
        }
        int failed = 0;
        for (Map.Entry<String, Future<String>> scenario : running.entrySet()) {
            try {
                String counts = scenario.getValue().get();
                System.out.println("ok " + scenario.getKey() + counts);
            } catch (Exception error) {
                failed++;
                System.out.println("FAILED " + scenario.getKey() + ": " + error.getCause());
                error.getCause().printStackTrace();
            }
        }
        System.out.println(names.size() - failed + " of " + names.size() + " scenarios passed");
        System.exit(failed == 0 ? 0 : 1);
    }
}

import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/**
 * Runs scenarios with the official gRPC client: {@code Interop ENDPOINT [SCENARIO...]}. They run at the
 * same time, because most of them wait. The Rust half in tests/tests/interop/main.rs creates their topics and
 * groups, which have the names of the scenarios.
 */
public class Interop {
    interface Scenario {
        void run(Rig rig) throws Exception;
    }

    private static final Map<String, Scenario> ALL = new TreeMap<>();

    static {
        ALL.put("push", Consuming::push);
        ALL.put("simple", Consuming::simple);
        ALL.put("function", Consuming::function);
        ALL.put("simple-tag", Consuming::simpleTag);
        ALL.put("fifo", Consuming::fifo);
        ALL.put("dead-letter", Consuming::deadLetter);
        ALL.put("fifo-dead-letter", Consuming::fifoDeadLetter);
        ALL.put("delayed", Producing::delayed);
        ALL.put("transaction", Producing::transaction);
    }

    private static Scenario named(String name) {
        return switch (name) {
            case "to-rust" -> Shared::toRust;
            case "from-rust" -> Shared::fromRust;
            case "restart" -> Shared::restart;
            case "secrets" -> Shared::refused;
            default -> ALL.get(name);
        };
    }

    public static void main(String[] args) throws Exception {
        List<String> names = args.length > 1 ? Arrays.asList(args).subList(1, args.length) : new ArrayList<>(ALL.keySet());
        ExecutorService threads = Executors.newCachedThreadPool();
        Map<String, Future<?>> running = new TreeMap<>();
        for (String name : names) {
            running.put(name, threads.submit(() -> {
                long begun = System.nanoTime();
                try (Rig rig = new Rig(args[0], name)) {
                    named(name).run(rig);
                }
                return (System.nanoTime() - begun) / 1_000_000;
            }));
        }
        int failed = 0;
        for (Map.Entry<String, Future<?>> scenario : running.entrySet()) {
            try {
                Object ms = scenario.getValue().get();
                System.out.println("ok " + scenario.getKey() + " (" + ms + " ms)");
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

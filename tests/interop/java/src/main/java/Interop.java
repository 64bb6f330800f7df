import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/**
 * Runs scenarios with the official client: {@code Interop NAMESRV [SCENARIO...]}. They run at the
 * same time, because most of them wait. Each has topics and groups of its own.
 */
public class Interop {
    interface Scenario {
        void run(String namesrv) throws Exception;
    }

    private static final Map<String, Scenario> ALL = new TreeMap<>();

    static {
        ALL.put("snippet", Producing::snippet);
        ALL.put("batch", Producing::batch);
        ALL.put("compressed", Producing::compressed);
        ALL.put("delayed", Producing::delayed);
        ALL.put("transaction", Producing::transaction);
        ALL.put("lookup", Producing::lookup);
        ALL.put("request", Producing::request);
        ALL.put("push", Consuming::push);
        ALL.put("orderly", Consuming::orderly);
        ALL.put("pop", Consuming::pop);
        ALL.put("tags", Consuming::tags);
        ALL.put("sql", Consuming::sql);
        ALL.put("function", Consuming::function);
        ALL.put("lite-pull", Consuming::litePull);
        ALL.put("pull", Consuming::pull);
        ALL.put("retry", Consuming::retry);
        ALL.put("dead-letter", Consuming::deadLetter);
        ALL.put("rebalance", Consuming::rebalance);
        ALL.put("broadcast", Consuming::broadcast);
    }

    public static void main(String[] args) throws Exception {
        List<String> names = args.length > 1 ? Arrays.asList(args).subList(1, args.length) : new ArrayList<>(ALL.keySet());
        Rig.warmUp(args[0]);
        ExecutorService threads = Executors.newCachedThreadPool();
        Map<String, Future<?>> running = new TreeMap<>();
        for (String name : names) {
            Scenario scenario = ALL.containsKey(name) ? ALL.get(name) : Shared.named(name);
            running.put(name, threads.submit(() -> {
                long begun = System.nanoTime();
                scenario.run(args[0]);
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

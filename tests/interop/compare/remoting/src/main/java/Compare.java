import java.util.ArrayList;
import java.util.List;
import java.util.Map;

/**
 * Prints what a remoting client observes: {@code Compare PREFIX FIRST SECOND}. The addresses are two gateways, or one
 * name server twice. Scenarios run at the same time, each with the topic and the group PREFIX-NAME.
 */
public class Compare {
    interface Scenario {
        void run(Scene scene) throws Exception;
    }

    private static final Map<String, Scenario> ALL = Map.ofEntries(
        Map.entry("fields", Sending::fields),
        Map.entry("batch", Sending::batch),
        Map.entry("refusals", Sending::refusals),
        Map.entry("counts", Sending::counts),
        Map.entry("trace", Sending::trace),
        Map.entry("normal", Sending::anyType),
        Map.entry("transaction", Sending::transaction),
        Map.entry("create", Sending::create),
        Map.entry("request", Sending::request),
        Map.entry("receipt", Sending::receipt),
        Map.entry("offsets", Reading::offsets),
        Map.entry("rewind", Reading::rewind),
        Map.entry("lookup", Reading::lookup),
        Map.entry("filters", Reading::filters),
        Map.entry("large", Consuming::large),
        Map.entry("give-up", Consuming::giveUp),
        Map.entry("orderly", Consuming::orderly),
        Map.entry("share", Consuming::share),
        Map.entry("reset", Consuming::reset),
        Map.entry("attempts", scene -> Consuming.attempts(scene, -1)),
        Map.entry("more-attempts", scene -> Consuming.attempts(scene, 18)));

    public static void main(String[] args) throws Exception {
        List<Thread> threads = new ArrayList<>();
        ALL.forEach((name, scenario) -> threads.add(new Thread(() -> {
            Scene scene = new Scene(name, args);
            try {
                scenario.run(scene);
            } catch (Exception error) {
                scene.saw("failed", error);
                error.printStackTrace();
            }
        })));
        for (Thread thread : threads) {
            thread.start();
            // Clients that all start at once starve each other, and time out.
            thread.join(700);
        }
        for (Thread thread : threads) {
            thread.join();
        }
        // Closing all clients would take longer than the scenarios.
        Runtime.getRuntime().halt(0);
    }
}

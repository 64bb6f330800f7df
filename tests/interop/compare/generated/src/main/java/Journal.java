import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;

/** The listener of a scenario, and the facts that follow from its calls. */
final class Journal {
    private final Scenario scenario;
    /** Message numbers, in the order in which the calls ended. */
    private final List<Integer> calls = new CopyOnWriteArrayList<>();
    private final AtomicInteger attempts = new AtomicInteger();

    Journal(Scenario scenario) {
        this.scenario = scenario;
    }

    /** Returns whether the message was consumed. Earlier ones take longer, so concurrent calls end out of order. */
    boolean consume(int number) {
        LockSupport.parkNanos((10 - number) * 15_000_000L);
        calls.add(number);
        return number > 0 || switch (scenario.failure) {
            case NONE -> true;
            case ONCE -> attempts.incrementAndGet() > 1;
            case ALWAYS, LONG_BACKOFF -> false;
        };
    }

    int size() {
        return calls.size();
    }

    private boolean isBehindFailure(Scenario.Item item) {
        return scenario.failure == Scenario.Failure.LONG_BACKOFF && item.number() > 0 && !item.inSecondTopic()
            && scenario.isDeliverable(item);
    }

    /** Whether all calls have happened that any server would make. */
    boolean isComplete() {
        boolean mayBlock = scenario.isOrdered() || scenario.isOrderly || scenario.type == Scenario.TopicType.FIFO;
        return Collections.frequency(calls, 0) >= (scenario.failure == Scenario.Failure.ONCE ? 2 : 1)
            && scenario.items.stream().filter(scenario::isDeliverable)
                .allMatch(item -> calls.contains(item.number()) || mayBlock && isBehindFailure(item));
    }

    List<String> facts() {
        Set<Integer> delivered = new TreeSet<>(calls);
        Map<String, Set<String>> behind = new TreeMap<>();
        for (Scenario.Item item : scenario.items.stream().filter(this::isBehindFailure).toList()) {
            String fate = delivered.remove(item.number()) ? "passes" : "waits";
            behind.computeIfAbsent(relation(item), key -> new TreeSet<>()).add(fate);
        }
        List<String> facts = new ArrayList<>(List.of("delivered: " + delivered));
        behind.forEach((relation, fates) -> facts.add("behind the failure, " + relation + ": " + String.join(" or ", fates)));
        if (scenario.failure == Scenario.Failure.ONCE || scenario.failure == Scenario.Failure.ALWAYS) {
            facts.add("attempts: " + Collections.frequency(calls, 0));
        }
        if (scenario.isOrdered()) {
            facts.add("in order: " + (isInOrder() ? "true" : calls));
        }
        return facts;
    }

    /** Names all that may decide whether a message waits for message 0, so that a difference is listed only once. */
    private String relation(Scenario.Item item) {
        String group = Objects.equals(item.group(), scenario.items.get(0).group()) ? "its" : "another";
        return (scenario.consumesWithGrpc() ? "gRPC" : scenario.consumer) + (scenario.isOrderly ? ", orderly group" : "")
            + (scenario.type == Scenario.TopicType.FIFO ? ", FIFO topic, " + group + " message group" : "");
    }

    /** The order is that of each message group in a FIFO topic, and otherwise that of the queue. */
    private boolean isInOrder() {
        Map<String, Integer> last = new HashMap<>();
        return calls.stream().map(scenario.items::get).filter(item -> item.delayMs() <= 0).allMatch(item -> {
            boolean isFifo = (item.inSecondTopic() ? scenario.secondType : scenario.type) == Scenario.TopicType.FIFO;
            Integer before = last.put(scenario.topicOf(item) + (isFifo ? " " + item.group() : ""), item.number());
            return before == null || before <= item.number();
        });
    }
}

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.SplittableRandom;
import java.util.TreeMap;

/** What a seed chooses. Each topic has one queue, and all messages are sent before the consumer starts. */
final class Scenario {
    enum TopicType { UNTYPED, NORMAL, FIFO, DELAY, TRANSACTION }

    enum ConsumerKind { GRPC_PUSH, GRPC_SIMPLE, CONCURRENT, ORDERLY, POP, LITE_PULL }

    /** How message 0 fails. With {@code LONG_BACKOFF}, its retry is due after the scenario has ended. */
    enum Failure { NONE, ONCE, ALWAYS, LONG_BACKOFF }

    enum Filter { ALL, TAG, PROPERTY, MESSAGE_GROUP }

    /** A message. Its delay properties have RocketMQ's names, and {@code TIMER_DELIVER_MS} counts from the send. */
    record Item(int number, boolean inSecondTopic, String group, String tag, int amount, Map<String, Long> delays) {
        long delayMs() {
            long level = delays.getOrDefault("DELAY", 0L);
            if (level > 0) {
                return level == 1 ? 1000 : LONG_MS;
            }
            return delays.containsKey("TIMER_DELAY_SEC") ? 1000 * delays.get("TIMER_DELAY_SEC")
                : delays.getOrDefault("TIMER_DELAY_MS", delays.getOrDefault("TIMER_DELIVER_MS", 0L));
        }
    }

    /** A delay that outlasts the scenario, and its level. */
    static final long LONG_MS = 600_000;
    static final int LONG_LEVEL = 14;

    /** Of the first topic and of the group. */
    final String name;
    final TopicType type;
    /** Null without a second topic. */
    final TopicType secondType;
    final boolean sendsWithGrpc;
    final boolean isOrderly;
    final int retries;
    final ConsumerKind consumer;
    final Failure failure;
    final Filter filter;
    final List<Item> items = new ArrayList<>();
    private final SplittableRandom random;

    Scenario(String prefix, int seed) {
        random = new SplittableRandom(seed);
        name = prefix + "-" + seed;
        type = random.nextInt(5) == 0 ? TopicType.FIFO : pick(TopicType.values());
        secondType = pick(null, TopicType.NORMAL, TopicType.FIFO);
        sendsWithGrpc = random.nextBoolean() && type != TopicType.UNTYPED;
        isOrderly = random.nextBoolean();
        retries = pick(1, 2);
        consumer = random.nextInt(4) == 0 ? ConsumerKind.GRPC_PUSH : pick(ConsumerKind.values());
        failure = switch (consumer) {
            case LITE_PULL -> Failure.NONE;
            // This client has its own backoff and limit of attempts.
            case POP -> pick(Failure.NONE, Failure.LONG_BACKOFF);
            default -> pick(Failure.values());
        };
        boolean hasGroups = type == TopicType.FIFO || !sendsWithGrpc && random.nextBoolean();
        boolean hasDelays = sendsWithGrpc ? type == TopicType.DELAY : random.nextBoolean();
        filter = pick(Filter.ALL, Filter.ALL, Filter.TAG, Filter.PROPERTY, hasGroups ? Filter.MESSAGE_GROUP : Filter.ALL);
        // Every filter selects the first message.
        items.add(new Item(0, false, hasGroups ? "a" : null, "paid", 150, Map.of()));
        for (int number = 1; number < (secondType == null ? 8 : 10); number++) {
            boolean isSecond = number >= 8;
            String group = (isSecond ? secondType == TopicType.FIFO : hasGroups) ? pick("a", "b") : null;
            Map<String, Long> delays = hasDelays && !isSecond && random.nextBoolean() ? delays() : Map.of();
            items.add(new Item(number, isSecond, group, pick("paid", "paid", "open"), pick(150, 150, 50), delays));
        }
    }

    @SafeVarargs
    private <T> T pick(T... choices) {
        return choices[random.nextInt(choices.length)];
    }

    private Map<String, Long> delays() {
        Map<String, Long> delays = new TreeMap<>();
        delays.put("TIMER_DELIVER_MS", pick(-LONG_MS, LONG_MS));
        if (!sendsWithGrpc) {
            delays.put("DELAY", pick(0L, 0L, 1L, (long) LONG_LEVEL));
            delays.put("TIMER_DELAY_SEC", pick(0L, LONG_MS / 1000));
            delays.put("TIMER_DELAY_MS", pick(0L, LONG_MS));
            delays.keySet().removeIf(key -> random.nextBoolean());
        }
        return delays;
    }

    List<String> topics() {
        return secondType == null ? List.of(name) : List.of(name, name + "-second");
    }

    String topicOf(Item item) {
        return topics().get(item.inSecondTopic() ? 1 : 0);
    }

    long backoffMs() {
        return failure == Failure.LONG_BACKOFF ? LONG_MS : 1000;
    }

    boolean hasSql() {
        return filter == Filter.PROPERTY || filter == Filter.MESSAGE_GROUP;
    }

    String expression() {
        return switch (filter) {
            case ALL -> "*";
            case TAG -> "paid || sent";
            case PROPERTY -> "amount > 100";
            case MESSAGE_GROUP -> "__SHARDINGKEY = 'a'";
        };
    }

    /** Whether the message is due and selected. The reference's lines show if this is wrong. */
    boolean isDeliverable(Item item) {
        return item.delayMs() < LONG_MS && switch (filter) {
            case ALL -> true;
            case TAG -> item.tag().equals("paid");
            case PROPERTY -> item.amount() > 100;
            case MESSAGE_GROUP -> "a".equals(item.group());
        };
    }

    boolean consumesWithGrpc() {
        return consumer == ConsumerKind.GRPC_PUSH || consumer == ConsumerKind.GRPC_SIMPLE;
    }

    /** Whether RocketMQ promises an order. Any other order is chance. */
    boolean isOrdered() {
        return consumesWithGrpc() ? isOrderly : consumer == ConsumerKind.ORDERLY || consumer == ConsumerKind.LITE_PULL;
    }

    @Override
    public String toString() {
        return String.format("%s to %s%s, %s%s, filter %s, failure %s, %d retries", sendsWithGrpc ? "gRPC" : "remoting", type,
            secondType == null ? "" : " and " + secondType, consumer, isOrderly ? " in an orderly group" : "", filter, failure, retries);
    }
}

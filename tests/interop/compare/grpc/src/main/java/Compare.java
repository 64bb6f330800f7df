import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.FilterExpressionType;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/**
 * Prints what the gRPC client observes: {@code Compare PREFIX FIRST SECOND}. Producers use the first endpoint, and
 * consumers the second. Scenarios run at the same time, each with the topic and the group PREFIX-NAME.
 */
public final class Compare {
    interface Scenario {
        void run(Compare scene) throws Exception;
    }

    private static final Map<String, Scenario> ALL = Map.of(
        "fields", Compare::fields, "counts", Compare::counts, "idle", Compare::idle, "receipts", Compare::receipts,
        "fifo", Compare::fifo, "delay", Compare::delay, "transaction", Compare::transaction, "filters", Compare::filters,
        "attempts", Compare::attempts);
    private static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();
    private static final Duration INVISIBLE = Duration.ofSeconds(120);
    private static final long PATIENCE_MS = 90_000;

    private final String scenario;
    private final String name;
    private final String[] args;

    private Compare(String scenario, String[] args) {
        this.scenario = scenario;
        this.args = args;
        name = args[0] + "-" + scenario;
    }

    public static void main(String[] args) throws Exception {
        List<Thread> threads = new ArrayList<>();
        ALL.forEach((name, scenario) -> threads.add(new Thread(() -> {
            Compare scene = new Compare(name, args);
            try {
                scenario.run(scene);
            } catch (Exception error) {
                scene.saw("failed", error);
                error.printStackTrace();
            }
        })));
        threads.forEach(Thread::start);
        for (Thread thread : threads) {
            thread.join();
        }
        // A consumer would wait for its last request.
        Runtime.getRuntime().halt(0);
    }

    private void saw(String what, Object value) {
        System.out.println("= " + scenario + ": " + what + ": " + value);
    }

    private void tried(String what, Callable<Object> action) {
        try {
            saw(what, action.call());
        } catch (Exception error) {
            var code = java.util.regex.Pattern.compile("response-code=(\\d+)").matcher(String.valueOf(error.getMessage()));
            saw(what, code.find() ? "code " + code.group(1) : error.getClass().getSimpleName());
        }
    }

    private ClientConfiguration at(int address) {
        return ClientConfiguration.newBuilder().setEndpoints(args[address]).enableSsl(false)
            .setRequestTimeout(Duration.ofSeconds(20)).build();
    }

    private Producer producer() throws Exception {
        return PROVIDER.newProducerBuilder().setClientConfiguration(at(1)).setTopics(name).setMaxAttempts(1)
            .setTransactionChecker(half -> body(half).equals("roll back") ? TransactionResolution.ROLLBACK : TransactionResolution.COMMIT)
            .build();
    }

    private MessageBuilder message(String body) {
        return PROVIDER.newMessageBuilder().setTopic(name).setBody(body.getBytes(StandardCharsets.UTF_8));
    }

    private SimpleConsumer consumer(FilterExpression filter) throws Exception {
        return PROVIDER.newSimpleConsumerBuilder().setClientConfiguration(at(2)).setConsumerGroup(name)
            .setSubscriptionExpressions(Map.of(name, filter)).setAwaitDuration(Duration.ofSeconds(6)).build();
    }

    private static List<MessageView> receive(SimpleConsumer consumer, int count) throws Exception {
        List<MessageView> received = new ArrayList<>();
        for (long end = System.currentTimeMillis() + PATIENCE_MS; Set.copyOf(bodies(received)).size() < count && System.currentTimeMillis() < end;) {
            received.addAll(consumer.receive(8, INVISIBLE));
        }
        return received;
    }

    private static String body(MessageView message) {
        return StandardCharsets.UTF_8.decode(message.getBody().duplicate()).toString();
    }

    private static List<String> bodies(List<MessageView> messages) {
        return messages.stream().map(Compare::body).sorted().toList();
    }

    private void fields() throws Exception {
        var sent = producer().send(message("body").setTag("tag").setKeys("one", "two").addProperty("region", "eu").build());
        MessageView got = receive(consumer(FilterExpression.SUB_ALL), 1).get(0);
        saw("read", List.of(body(got), got.getTag(), got.getKeys(), new TreeMap<>(got.getProperties()), got.getDeliveryAttempt()));
        saw("same id", got.getMessageId().equals(sent.getMessageId()));
        tried("no such topic", () -> producer().send(message("x").setTopic(name + "-none").build()) != null);
        tried("a delay in a normal topic", () -> producer().send(message("x").setDeliveryTimestamp(1).build()));
    }

    private void counts() throws Exception {
        Producer producer = producer();
        for (int count : new int[] {128, 129}) {
            MessageBuilder message = message("many");
            for (int number = 0; number < count; number++) {
                message.addProperty("p" + number, "v");
            }
            tried(count + " properties", () -> producer.send(message.build()) != null);
        }
        saw("read", receive(consumer(FilterExpression.SUB_ALL), 1).get(0).getProperties().get("p127"));
        tried("a reserved property", () -> producer.send(message("x").addProperty("KEYS", "x").build()) != null);
    }

    private void idle() throws Exception {
        SimpleConsumer consumer = consumer(FilterExpression.SUB_ALL);
        long begun = System.currentTimeMillis();
        saw("received", consumer.receive(1, INVISIBLE));
        // With the request's timeout, it would be 26 s.
        saw("it waited for its await duration only", System.currentTimeMillis() - begun < 20_000);
        tried("invisible for 1 s", () -> consumer.receive(1, Duration.ofSeconds(1)));
    }

    private void receipts() throws Exception {
        producer().send(message("x").build());
        SimpleConsumer consumer = consumer(FilterExpression.SUB_ALL);
        MessageView first = receive(consumer, 1).get(0);
        consumer.changeInvisibleDuration(first, Duration.ofSeconds(1));
        MessageView second = receive(consumer, 1).get(0);
        saw("attempts", List.of(first.getDeliveryAttempt(), second.getDeliveryAttempt()));
        for (var ack : List.of(Map.entry("the old receipt", first), Map.entry("the new receipt", second), Map.entry("it again", second))) {
            tried("ack of " + ack.getKey(), () -> {
                consumer.ack(ack.getValue());
                return "ok";
            });
        }
    }

    private void fifo() throws Exception {
        Producer producer = producer();
        for (String body : List.of("a", "b", "c")) {
            producer.send(message(body).setMessageGroup("group").build());
        }
        SimpleConsumer consumer = consumer(FilterExpression.SUB_ALL);
        List<String> order = new ArrayList<>();
        for (boolean isFirst = true; order.size() < 3; isFirst = false) {
            List<MessageView> received = receive(consumer, 1);
            if (isFirst) {
                saw("several messages of a group at once", received.size() > 1);
                saw("group", received.get(0).getMessageGroup());
            }
            for (MessageView one : received) {
                order.add(body(one));
                consumer.ack(one);
            }
        }
        saw("order", order);
    }

    private void delay() throws Exception {
        // RocketMQ rounds down to seconds.
        long due = (System.currentTimeMillis() / 1000 + 8) * 1000;
        producer().send(message("due").setDeliveryTimestamp(due).build());
        MessageView got = receive(consumer(FilterExpression.SUB_ALL), 1).get(0);
        saw("read", List.of(body(got), got.getDeliveryTimestamp().equals(java.util.Optional.of(due))));
    }

    private void transaction() throws Exception {
        Producer producer = producer();
        for (String body : List.of("roll back", "commit")) {
            var transaction = producer.beginTransaction();
            producer.send(message(body).build(), transaction);
            if (body.equals("commit")) {
                transaction.commit();
            } else {
                transaction.rollback();
            }
        }
        saw("read", bodies(receive(consumer(FilterExpression.SUB_ALL), 1)).stream().distinct().toList());
    }

    private void filters() throws Exception {
        Producer producer = producer();
        for (String amount : List.of("50", "150")) {
            producer.send(message(amount).addProperty("amount", amount).build());
        }
        saw("SQL", bodies(receive(consumer(new FilterExpression("amount > 100", FilterExpressionType.SQL92)), 1)));
        tried("invalid SQL", () -> consumer(new FilterExpression("amount >", FilterExpressionType.SQL92)).receive(1, INVISIBLE));
    }

    /** The group has retryMaxTimes 2, and pauses of a second. */
    private void attempts() throws Exception {
        producer().send(message("poison").build());
        List<Integer> attempts = new CopyOnWriteArrayList<>();
        PROVIDER.newPushConsumerBuilder().setClientConfiguration(at(2)).setConsumerGroup(name)
            .setSubscriptionExpressions(Map.of(name, FilterExpression.SUB_ALL)).setMessageListener(message -> {
                attempts.add(message.getDeliveryAttempt());
                return ConsumeResult.FAILURE;
            }).build();
        for (long end = System.currentTimeMillis() + PATIENCE_MS; attempts.size() < 3 && System.currentTimeMillis() < end;) {
            Thread.sleep(100);
        }
        saw("attempts", attempts);
    }
}

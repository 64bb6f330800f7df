import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyContext;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageConst;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.remoting.protocol.admin.OffsetWrapper;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;

/**
 * Applications that move from RocketMQ to RingMQ: producers, and a concurrent, an orderly and a POP group. Each line
 * of the input is a command. A message's body is its number.
 */
public final class Traffic {
    private static final long PATIENCE_MS = 120_000;
    private static final int KEYS = 11;
    private static final int RETRIES = 1000;
    private static final Map<String, String> TOPICS = Map.of("concurrent", "events", "pop", "events", "orderly", "orders");
    /** Messages that are due after the test. */
    private static final int LATE = -1;

    /** A delivery that succeeded. */
    private record Got(int number, boolean isInSource, MessageQueue queue, long offset, long atMs) {}

    private final Map<String, Set<Integer>> sent = Map.of("events", ConcurrentHashMap.newKeySet(), "orders", ConcurrentHashMap.newKeySet());
    private final Map<String, List<Got>> got = Map.of("concurrent", new ArrayList<>(), "pop", new ArrayList<>(), "orderly", new ArrayList<>());
    private final Set<Integer> dead = ConcurrentHashMap.newKeySet();
    private final Set<MessageQueue> used = ConcurrentHashMap.newKeySet();
    private final Map<Integer, Long> dueMs = new ConcurrentHashMap<>();
    /** What each group had committed when it left the source. */
    private final Map<String, Map<MessageQueue, OffsetWrapper>> committed = new HashMap<>();
    private final List<DefaultMQPushConsumer> consumers = new ArrayList<>();
    private DefaultMQAdminExt admin;
    private DefaultMQProducer producer;
    private Thread producing;
    private volatile boolean produces;
    private int next;
    private long leftMs;
    /** Of the source. POP and timers need 5.x, and timers can be copied and recalled in 5.3.3. */
    private String release;

    private boolean isAtLeast(String other) {
        return release.compareTo(other) >= 0;
    }

    private boolean pops(String group) {
        return group.equals("pop") && isAtLeast("5");
    }

    private static RPCHook signing() {
        return new AclClientRPCHook(new SessionCredentials("mover", "12345678"));
    }

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        Traffic traffic = new Traffic();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            System.out.println("=" + traffic.run(line.split(" ")));
        }
        Runtime.getRuntime().halt(0);
    }

    private String run(String[] words) throws Exception {
        switch (words[0]) {
            case "release" -> release = words[1];
            case "topic" -> topic(words[1], words[2], words[3], Integer.parseInt(words[4]), words[5]);
            case "produce" -> produce(words[1]);
            case "pause" -> pause();
            case "consume" -> consume(words[1]);
            case "spread" -> await(() -> used.size() == Integer.parseInt(words[1]) ? null : "only these queues have had messages: " + used);
            case "delay" -> delay();
            case "leave" -> leave();
            case "verify" -> {
                return verify();
            }
            default -> throw new IllegalArgumentException(words[0]);
        }
        return "";
    }

    private void topic(String names, String broker, String topic, int queues, String type) throws Exception {
        if (admin == null) {
            admin = new DefaultMQAdminExt(signing(), PATIENCE_MS);
            admin.setNamesrvAddr(names);
            admin.start();
        }
        // RingMQ applies the group's limit to POP, not the client's, and a slow run retries more than 16 times.
        SubscriptionGroupConfig group = new SubscriptionGroupConfig();
        group.setGroupName("pop");
        group.setRetryMaxTimes(RETRIES);
        admin.createAndUpdateSubscriptionGroupConfig(broker, group);
        TopicConfig config = new TopicConfig(topic, queues, queues, 6);
        config.setAttributes(new HashMap<>(type.equals("UNSPECIFIED") ? Map.of() : Map.of("+message.type", type)));
        admin.createAndUpdateTopicConfig(broker, config);
    }

    private static Message message(String topic, int number) {
        return new Message(topic, Integer.toString(number).getBytes(StandardCharsets.UTF_8));
    }

    private void produce(String names) throws Exception {
        producer = new DefaultMQProducer("traffic", signing());
        producer.setNamesrvAddr(names);
        producer.setPollNameServerInterval(1000);
        producer.setSendMsgTimeout(30_000);
        producer.start();
        await(() -> {
            try {
                producer.fetchPublishMessageQueues("events");
                producer.fetchPublishMessageQueues("orders");
                return null;
            } catch (Exception error) {
                return error.toString();
            }
        });
        produces = true;
        producing = new Thread(() -> {
            try {
                // Each run sends some, however soon it is paused.
                for (int last = next + 100; produces || next < last; next++) {
                    send(next);
                    Thread.sleep(20);
                }
            } catch (Exception error) {
                throw new AssertionError(error);
            }
        });
        producing.start();
    }

    private void send(int number) throws Exception {
        Message event = message("events", number);
        if (number % 40 == 3) {
            event.setDelayTimeLevel(4);
        } else if (number % 40 == 23 && isAtLeast("5")) {
            dueMs.put(number, System.currentTimeMillis() + 12_000);
            event.setDeliverTimeMs(dueMs.get(number));
        }
        used.add(producer.send(event).getMessageQueue());
        sent.get("events").add(number);
        Message order = message("orders", number);
        MessageAccessor.putProperty(order, MessageConst.PROPERTY_SHARDING_KEY, "key-" + number % KEYS);
        producer.send(order, (queues, message, key) -> queues.get((int) key % queues.size()), number % KEYS);
        sent.get("orders").add(number);
    }

    private void pause() throws Exception {
        produces = false;
        producing.join();
        producer.shutdown();
    }

    private void delay() throws Exception {
        Message level = message("events", LATE);
        level.setDelayTimeLevel(18);
        producer.send(level);
        if (!isAtLeast("5.3")) {
            return;
        }
        SendResult last = null;
        for (int count = 0; count < 2; count++) {
            Message timer = message("events", LATE);
            timer.setDelayTimeSec(3600);
            last = producer.send(timer);
        }
        // Usually the mirror has copied it by then.
        Thread.sleep(2000);
        producer.recallMessage("events", last.getRecallHandle());
    }

    @SuppressWarnings("deprecation")
    private void consume(String names) throws Exception {
        boolean isInSource = leftMs == 0;
        for (String group : TOPICS.keySet()) {
            DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group, signing(), new AllocateMessageQueueAveragely());
            consumer.setNamesrvAddr(names);
            consumer.setPollNameServerInterval(1000);
            consumer.setHeartbeatBrokerInterval(1000);
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            consumer.setAwaitTerminationMillisWhenShutdown(PATIENCE_MS);
            consumer.setClientRebalance(!pops(group));
            consumer.setPopInvisibleTime(10_000);
            consumer.setMaxReconsumeTimes(RETRIES);
            // The backoff of POP has no setting, and grows to hours.
            var backoff = consumer.getDefaultMQPushConsumerImpl().getClass().getDeclaredField("popDelayLevel");
            backoff.setAccessible(true);
            Arrays.fill((int[]) backoff.get(consumer.getDefaultMQPushConsumerImpl()), 10);
            consumer.subscribe(TOPICS.get(group), "*");
            if (group.equals("orderly")) {
                consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                    messages.forEach(message -> note(group, isInSource, message));
                    return ConsumeOrderlyStatus.SUCCESS;
                });
            } else {
                consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> handle(group, isInSource, messages.get(0), context));
            }
            consumer.start();
            consumers.add(consumer);
        }
    }

    private static int number(MessageExt message) {
        return Integer.parseInt(new String(message.getBody(), StandardCharsets.UTF_8));
    }

    /** Some messages fail in the source for ever, so their retries must come along. Others become dead letters. */
    private ConsumeConcurrentlyStatus handle(String group, boolean isInSource, MessageExt message, ConsumeConcurrentlyContext context) {
        int number = number(message);
        if (isInSource && group.equals("concurrent") && number % 100 == 9) {
            dead.add(number);
            context.setDelayLevelWhenNextConsume(-1);
            return ConsumeConcurrentlyStatus.RECONSUME_LATER;
        }
        if (isInSource && number % 30 == 7) {
            // Otherwise the backoff grows to hours in a long run.
            context.setDelayLevelWhenNextConsume(4);
            return ConsumeConcurrentlyStatus.RECONSUME_LATER;
        }
        note(group, isInSource, message);
        return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
    }

    private void note(String group, boolean isInSource, MessageExt message) {
        MessageQueue queue = new MessageQueue(message.getTopic(), message.getBrokerName(), message.getQueueId());
        synchronized (got) {
            got.get(group).add(new Got(number(message), isInSource, queue, message.getQueueOffset(), System.currentTimeMillis()));
        }
    }

    private void leave() throws Exception {
        leftMs = System.currentTimeMillis();
        consumers.forEach(DefaultMQPushConsumer::shutdown);
        consumers.clear();
        for (String group : TOPICS.keySet()) {
            committed.put(group, new HashMap<>());
            // The call for all brokers sends a request that 4.x does not know.
            for (var broker : admin.examineTopicRouteInfo(TOPICS.get(group)).getBrokerDatas()) {
                var stats = admin.examineConsumeStats(broker.selectBrokerAddr(), group, TOPICS.get(group), PATIENCE_MS);
                committed.get(group).putAll(stats.getOffsetTable());
            }
        }
    }

    /** Waits until a condition has no complaint. */
    private static void await(Supplier<String> complaint) throws Exception {
        long deadline = System.currentTimeMillis() + PATIENCE_MS;
        for (String last = complaint.get(); last != null; last = complaint.get()) {
            check(System.currentTimeMillis() < deadline, last);
            Thread.sleep(100);
        }
    }

    private static void check(boolean holds, String what) {
        if (!holds) {
            throw new AssertionError(what);
        }
    }

    private String missing(String group) {
        Set<Integer> missing = new TreeSet<>(sent.get(TOPICS.get(group)));
        synchronized (got) {
            got.get(group).forEach(one -> missing.remove(one.number));
        }
        missing.removeAll(group.equals("concurrent") ? dead : Set.of());
        return missing.isEmpty() ? null : group + " is missing " + missing;
    }

    /** Whether the source had not stored that a delivery succeeded. An acknowledgement of POP cannot be looked up. */
    private boolean isUncommitted(String group, Got one) {
        OffsetWrapper offsets = committed.get(group).get(one.queue);
        return pops(group) ? one.atMs > leftMs - 2000 : offsets == null || one.offset >= offsets.getConsumerOffset();
    }

    private String verify() throws Exception {
        StringBuilder verdict = new StringBuilder(next + " messages in each topic;");
        for (String group : new TreeSet<>(TOPICS.keySet())) {
            await(() -> missing(group));
            synchronized (got) {
                verdict.append(verify(group));
            }
        }
        return verdict + " dead letters: " + dead.size();
    }

    private String verify(String group) {
        Map<Integer, Got> first = new HashMap<>();
        Map<Integer, Integer> lastOfKey = new HashMap<>();
        Set<Integer> repeated = new HashSet<>();
        int here = 0;
        for (Got one : got.get(group)) {
            check(one.number != LATE && (one.isInSource || one.atMs >= dueMs.getOrDefault(one.number, 0L) - 1000 || group.equals("orderly")), "early: " + one);
            here += one.isInSource ? 0 : 1;
            Got earlier = first.putIfAbsent(one.number, one);
            if (earlier == null && group.equals("orderly")) {
                Integer last = lastOfKey.put(one.number % KEYS, one.number);
                check(last == null || last < one.number, "out of order: " + one + " after " + last);
            } else if (earlier != null && !one.isInSource) {
                // A delayed message that falls due while no mirror runs is delivered by both clusters.
                boolean isDelayed = !group.equals("orderly") && one.number % 20 == 3;
                check(isDelayed || earlier.isInSource && isUncommitted(group, earlier), group + " repeats " + earlier + " as " + one);
                repeated.add(one.number);
            }
        }
        check(here > 0 && here < first.size(), group + " has consumed in one cluster only");
        return " " + group + ": " + here + " consumed here, " + repeated.size() + " repeated;";
    }
}

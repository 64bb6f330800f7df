import java.util.ArrayList;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.consumer.PullStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyContext;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** What consumers do. */
final class Consuming {
    private Consuming() {}

    private static void send(DefaultMQProducer producer, String topic, int from, int to) throws Exception {
        for (int i = from; i < to; i++) {
            Message message = Rig.message(topic, i % 2 == 0 ? "even" : "odd", String.format("%03d", i));
            message.putUserProperty("number", String.valueOf(i));
            producer.send(message);
        }
    }

    private static List<String> numbers(int from, int to, int step) {
        List<String> numbers = new ArrayList<>();
        for (int i = from; i < to; i += step) {
            numbers.add(String.format("%03d", i));
        }
        return numbers;
    }

    /** Offsets are committed: the next consumer of the group begins after the last message. */
    static void push(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "push");
        for (int round = 0; round < 2; round++) {
            send(producer, "push", round * 40, round * 40 + 40);
            List<MessageExt> received = Rig.list();
            DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "push");
            consumer.subscribe("push", "*");
            consumer.registerMessageListener(Rig.into(received));
            consumer.start();
            Rig.eventually("40 messages", () -> Rig.bodies(received).size() >= 40);
            Rig.same(numbers(round * 40, round * 40 + 40, 1), Rig.bodies(received));
            consumer.shutdown();
        }
        producer.shutdown();
    }

    static void pop(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "pop");
        for (int round = 0; round < 2; round++) {
            send(producer, "pop", round * 40, round * 40 + 40);
            String again = String.format("%03d", round * 40);
            List<MessageExt> received = Rig.list();
            DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "pop");
            boolean pops = Rig.popping(consumer);
            consumer.subscribe("pop", "even");
            consumer.registerMessageListener((List<MessageExt> messages, ConsumeConcurrentlyContext context) -> {
                received.addAll(messages);
                boolean fails = Rig.body(messages.get(0)).equals(again) && messages.get(0).getReconsumeTimes() == 0;
                return fails ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
            consumer.start();
            Rig.eventually("20 messages, and one again", () -> received.size() >= 21);
            Rig.same(numbers(round * 40, round * 40 + 40, 2), Rig.bodies(received));
            Rig.same(pops, received.get(0).getProperty("POP_CK") != null);
            consumer.shutdown();
        }
        producer.shutdown();
    }

    static void orderly(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "orderly");
        for (int i = 0; i < 60; i++) {
            Message message = Rig.message("orderly", "", String.format("%d:%03d", i % 3, i));
            producer.send(message, (queues, sent, key) -> queues.get((Integer) key), i % 3);
        }
        List<String> received = Rig.list();
        AtomicInteger refused = new AtomicInteger();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "orderly");
        consumer.subscribe("orderly", "*");
        consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
            // Once, all wait for a message that is not ready.
            if (Rig.body(messages.get(0)).endsWith("030") && refused.getAndIncrement() == 0) {
                context.setSuspendCurrentQueueTimeMillis(50);
                return ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT;
            }
            messages.forEach(message -> received.add(Rig.body(message)));
            return ConsumeOrderlyStatus.SUCCESS;
        });
        consumer.start();
        Rig.eventually("60 messages", () -> Set.copyOf(received).size() >= 60);
        for (String key : List.of("0:", "1:", "2:")) {
            List<String> one = new ArrayList<>(new LinkedHashSet<>(received));
            one.removeIf(body -> !body.startsWith(key));
            List<String> sorted = new ArrayList<>(one);
            sorted.sort(null);
            Rig.same(20, one.size());
            Rig.same(sorted, one);
        }
        consumer.shutdown();
        producer.shutdown();
    }

    static void tags(String namesrv) throws Exception {
        filtered(namesrv, "tags", MessageSelector.byTag("even || other"), numbers(0, 20, 2));
    }

    static void sql(String namesrv) throws Exception {
        filtered(namesrv, "sql", MessageSelector.bySql("number BETWEEN 5 AND 8 AND TAGS = 'odd'"), List.of("005", "007"));
        DefaultMQPushConsumer wrong = Rig.consumer(namesrv, "sql-wrong");
        wrong.subscribe("sql", MessageSelector.bySql("number BETWEEN"));
        wrong.registerMessageListener(Rig.into(Rig.list()));
        try {
            wrong.start();
            throw new AssertionError("an invalid expression was accepted");
        } catch (MQClientException refused) {
            wrong.shutdown();
        }
    }

    /** A function on the broker reads bodies, also those that the client compresses. */
    static void function(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "function");
        String small = "x".repeat(99), large = "y".repeat(20479);
        for (String body : List.of(small + "b", large + "b", small + "a", large + "a")) {
            producer.send(Rig.message("function", "any", body));
        }
        List<MessageExt> received = Rig.list();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "function");
        consumer.subscribe("function", MessageSelector.bySql("ends_in('a')"));
        consumer.registerMessageListener(Rig.into(received));
        consumer.start();
        Rig.eventually("2 messages", () -> Rig.bodies(received).size() >= 2);
        Rig.same(List.of(small + "a", large + "a"), Rig.bodies(received));
        consumer.shutdown();
        producer.shutdown();
        DefaultMQPushConsumer wrong = Rig.consumer(namesrv, "function-wrong");
        wrong.subscribe("function", MessageSelector.bySql("begins_with('a')"));
        wrong.registerMessageListener(Rig.into(Rig.list()));
        try {
            wrong.start();
            throw new AssertionError("an unknown function was accepted");
        } catch (MQClientException refused) {
            Rig.same(true, refused.getMessage().contains("there is no function begins_with"));
            wrong.shutdown();
        }
    }

    private static void filtered(String namesrv, String name, MessageSelector selector, List<String> wanted) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, name);
        send(producer, name, 0, 20);
        List<MessageExt> received = Rig.list();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, name);
        consumer.subscribe(name, selector);
        consumer.registerMessageListener(Rig.into(received));
        consumer.start();
        Rig.eventually(wanted.size() + " messages", () -> Rig.bodies(received).size() >= wanted.size());
        Rig.same(wanted, Rig.bodies(received));
        consumer.shutdown();
        producer.shutdown();
    }

    static void litePull(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "lite-pull");
        send(producer, "lite-pull", 0, 20);
        DefaultLitePullConsumer consumer = new DefaultLitePullConsumer("lite-pull");
        consumer.setNamesrvAddr(namesrv);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe("lite-pull", "even");
        consumer.start();
        List<MessageExt> received = Rig.list();
        Rig.eventually("10 messages", () -> received.addAll(consumer.poll(1000)) && Rig.bodies(received).size() >= 10);
        Rig.same(numbers(0, 20, 2), Rig.bodies(received));
        consumer.shutdown();
        producer.shutdown();
    }

    /** The oldest interface: the program keeps the offsets. */
    @SuppressWarnings("deprecation")
    static void pull(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "pull");
        send(producer, "pull", 0, 20);
        DefaultMQPullConsumer consumer = new DefaultMQPullConsumer("pull");
        consumer.setNamesrvAddr(namesrv);
        consumer.start();
        List<MessageExt> received = Rig.list();
        for (MessageQueue queue : consumer.fetchSubscribeMessageQueues("pull")) {
            Rig.same(0L, consumer.minOffset(queue));
            long next = 0;
            while (next < consumer.maxOffset(queue)) {
                PullResult pulled = consumer.pull(queue, "*", next, 3);
                Rig.same(PullStatus.FOUND, pulled.getPullStatus());
                received.addAll(pulled.getMsgFoundList());
                next = pulled.getNextBeginOffset();
            }
            consumer.updateConsumeOffset(queue, next);
        }
        Rig.same(numbers(0, 20, 1), Rig.bodies(received));
        consumer.shutdown();
        producer.shutdown();
    }

    static void retry(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "retry");
        Message message = Rig.message("retry", "tag", "again");
        message.setKeys("key");
        String id = producer.send(message).getMsgId();
        List<MessageExt> received = Rig.list();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "retry");
        consumer.subscribe("retry", "*");
        consumer.registerMessageListener((List<MessageExt> messages, ConsumeConcurrentlyContext context) -> {
            received.addAll(messages);
            context.setDelayLevelWhenNextConsume(1);
            return received.size() < 3 ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        Rig.eventually("three deliveries", () -> received.size() == 3);
        for (int attempt = 0; attempt < 3; attempt++) {
            MessageExt one = received.get(attempt);
            Rig.same(attempt, one.getReconsumeTimes());
            Rig.same(id, one.getMsgId());
            Rig.same("retry", one.getTopic());
            Rig.same("key", one.getKeys());
            Rig.same("tag", one.getTags());
        }
        consumer.shutdown();
        producer.shutdown();
    }

    @SuppressWarnings("deprecation")
    static void deadLetter(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "dead-letter");
        producer.send(Rig.message("dead-letter", "", "poison"));
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "dead-letter");
        consumer.subscribe("dead-letter", "*");
        consumer.setMaxReconsumeTimes(1);
        AtomicInteger deliveries = new AtomicInteger();
        consumer.registerMessageListener((List<MessageExt> messages, ConsumeConcurrentlyContext context) -> {
            context.setDelayLevelWhenNextConsume(1);
            deliveries.incrementAndGet();
            return ConsumeConcurrentlyStatus.RECONSUME_LATER;
        });
        consumer.start();
        Rig.eventually("two deliveries", () -> deliveries.get() == 2);
        DefaultMQPullConsumer letters = new DefaultMQPullConsumer("dead-letter-reader");
        letters.setNamesrvAddr(namesrv);
        letters.start();
        List<MessageExt> dead = Rig.list();
        Rig.eventually("the dead letter", () -> {
            try {
                for (MessageQueue queue : letters.fetchSubscribeMessageQueues("%DLQ%dead-letter")) {
                    PullResult pulled = letters.pull(queue, "*", 0, 10);
                    if (pulled.getPullStatus() == PullStatus.FOUND) {
                        dead.addAll(pulled.getMsgFoundList());
                    }
                }
            } catch (Exception unknown) {
                // The first dead letter creates the topic.
                return false;
            }
            return !dead.isEmpty();
        });
        Rig.same(List.of("poison"), Rig.bodies(dead));
        letters.shutdown();
        consumer.shutdown();
        producer.shutdown();
    }

    /** Members that come and go share out the queues, and each message is consumed. */
    static void rebalance(String namesrv) throws Exception {
        DefaultMQProducer first = Rig.producer(namesrv, "rebalance");
        send(first, "rebalance", 0, 1);
        first.shutdown();
        // A producer that creates a topic sends to four of its queues until it looks again.
        DefaultMQProducer producer = Rig.producer(namesrv, "rebalance");
        List<MessageExt> received = Rig.list();
        List<DefaultMQPushConsumer> members = new ArrayList<>();
        List<Set<Integer>> queues = new ArrayList<>();
        for (int member = 0; member < 2; member++) {
            Set<Integer> own = ConcurrentHashMap.newKeySet();
            DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "rebalance");
            consumer.subscribe("rebalance", "*");
            consumer.registerMessageListener((List<MessageExt> messages, ConsumeConcurrentlyContext context) -> {
                messages.forEach(message -> own.add(message.getQueueId()));
                received.addAll(messages);
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
            consumer.start();
            members.add(consumer);
            queues.add(own);
        }
        // Long before the clients would look by themselves, every 20 s.
        AtomicInteger next = new AtomicInteger(1);
        Rig.eventually("both members have queues", () -> {
            queues.forEach(Set::clear);
            try {
                send(producer, "rebalance", next.get(), next.addAndGet(16));
                Thread.sleep(200);
            } catch (Exception error) {
                throw new IllegalStateException(error);
            }
            return !queues.get(0).isEmpty() && !queues.get(1).isEmpty();
        });
        members.remove(0).shutdown();
        send(producer, "rebalance", next.get(), next.addAndGet(16));
        List<String> all = numbers(0, next.get(), 1);
        Rig.eventually("every message", () -> Set.copyOf(Rig.bodies(received)).containsAll(all));
        members.remove(0).shutdown();
        producer.shutdown();
    }

    static void broadcast(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "broadcast");
        send(producer, "broadcast", 0, 1);
        List<List<MessageExt>> received = new ArrayList<>();
        List<DefaultMQPushConsumer> members = new ArrayList<>();
        for (int member = 0; member < 2; member++) {
            List<MessageExt> own = Rig.list();
            DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "broadcast");
            Rig.broadcasting(consumer);
            consumer.setInstanceName("broadcast-" + member);
            consumer.subscribe("broadcast", "*");
            consumer.registerMessageListener(Rig.into(own));
            consumer.start();
            members.add(consumer);
            received.add(own);
        }
        send(producer, "broadcast", 1, 10);
        Rig.eventually("each member has each message", () -> received.stream().allMatch(own -> Rig.bodies(own).containsAll(numbers(1, 10, 1))));
        members.forEach(DefaultMQPushConsumer::shutdown);
        producer.shutdown();
    }
}

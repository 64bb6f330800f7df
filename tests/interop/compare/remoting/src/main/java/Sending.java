import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.TreeSet;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.client.utils.MessageUtil;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** What producers observe. */
final class Sending {
    private Sending() {}

    static void fields(Scene scene) throws Exception {
        Message message = new Message(scene.name, "tag", "one two", 7, "body".getBytes(), true);
        message.putUserProperty("region", "eu");
        SendResult sent = scene.producer().send(message, scene.queue(2));
        scene.saw("sent", List.of(sent.getSendStatus(), sent.getMessageQueue().getQueueId(), sent.getQueueOffset()));
        MessageExt got = scene.stored(scene.name, 1).get(0);
        scene.saw("read", List.of(got.getTopic(), got.getTags(), got.getKeys(), got.getFlag(), Scene.body(got)));
        scene.saw("place", List.of(got.getQueueId(), got.getQueueOffset(), got.getReconsumeTimes(), got.getSysFlag()));
        scene.saw("same id", got.getMsgId().equals(sent.getMsgId()));
        scene.saw("user property", got.getUserProperty("region"));
        scene.saw("properties", new TreeSet<>(got.getProperties().keySet()));
    }

    static void batch(Scene scene) throws Exception {
        DefaultMQProducer producer = scene.producer();
        producer.send(scene.message("a"), scene.queue(0));
        SendResult sent = producer.send(List.of(scene.message("b"), scene.message("c")), scene.queue(0));
        scene.saw("sent", List.of(sent.getSendStatus(), sent.getQueueOffset(), sent.getOffsetMsgId().split(",").length));
        scene.saw("read", scene.stored(scene.name, 3).stream().map(one -> one.getQueueOffset() + Scene.body(one)).toList());
    }

    static void refusals(Scene scene) throws Exception {
        DefaultMQProducer producer = scene.producer();
        producer.setMaxMessageSize(8 << 20);
        producer.setRetryTimesWhenSendFailed(0);
        scene.tried("a queue that the topic lacks", () -> producer.send(scene.message("x"), scene.queue(9)).getSendStatus());
        byte[] noise = new byte[5 << 20];
        new Random(1).nextBytes(noise);
        scene.tried("5 MiB of noise", () -> producer.send(new Message(scene.name, noise)).getSendStatus());
        scene.tried("6 MiB of zeros", () -> producer.send(new Message(scene.name, new byte[6 << 20])).getSendStatus());
        Message wordy = scene.message("x");
        wordy.putUserProperty("text", "x".repeat(40_000));
        scene.tried("40 000 bytes of properties", () -> producer.send(wordy).getSendStatus());
        for (String days : List.of("10", "100")) {
            Message late = scene.message("x");
            MessageAccessor.putProperty(late, "TIMER_DELAY_SEC", String.valueOf(Long.parseLong(days) * 86_400));
            scene.tried("a delay of " + days + " days", () -> producer.send(late).getSendStatus());
        }
        Message odd = scene.message("x");
        MessageAccessor.putProperty(odd, "TIMER_DELIVER_MS", "soon");
        scene.tried("a time that is no number", () -> producer.send(odd).getSendStatus());
        Message locked = new Message(scene.name + "-read-only", "x".getBytes());
        MessageQueue queue = new MessageQueue(locked.getTopic(), "broker-a", 0);
        scene.tried("a topic that is read-only", () -> producer.send(locked, queue).getSendStatus());
    }

    /** RocketMQ limits only the bytes of keys and properties. */
    static void counts(Scene scene) throws Exception {
        DefaultMQProducer producer = scene.producer();
        Message message = scene.message("many");
        message.setKeys(IntStream.range(0, 300).mapToObj(number -> "key-" + number).toList());
        IntStream.range(0, 200).forEach(number -> message.putUserProperty("p" + number, "v"));
        scene.saw("sent", producer.send(message).getSendStatus());
        MessageExt got = scene.stored(scene.name, 1).get(0);
        scene.saw("read", List.of(got.getKeys().split(" ").length, got.getUserProperty("p199")));
        Scene.until(() -> !producer.queryMessage(scene.name, "key-0", 8, 0, Long.MAX_VALUE).getMessageList().isEmpty());
        for (String key : List.of("key-4", "key-299")) {
            scene.tried(key, () -> Scene.bodies(producer.queryMessage(scene.name, key, 8, 0, Long.MAX_VALUE).getMessageList()));
        }
    }

    /** A trace message has a key for each message that it describes. */
    static void trace(Scene scene) throws Exception {
        String traces = scene.name + "-data";
        DefaultMQProducer producer = scene.started(new DefaultMQProducer(scene.name, true, traces));
        List<String> missing = new ArrayList<>();
        for (int number = 0; number < 60; number++) {
            missing.add(producer.send(scene.message("x")).getMsgId());
        }
        Scene.until(() -> {
            while (!missing.isEmpty()) {
                // It throws if it finds nothing.
                producer.queryMessage(traces, missing.get(0), 8, 0, Long.MAX_VALUE);
                missing.remove(0);
            }
            return true;
        });
        scene.saw("messages without a trace", missing.size());
    }

    /** The topic has the type NORMAL. */
    static void anyType(Scene scene) throws Exception {
        TransactionMQProducer producer = transactional(scene, new CopyOnWriteArrayList<>());
        Message delayed = scene.message("delayed");
        delayed.setDelayTimeLevel(1);
        scene.saw("delayed", producer.send(delayed).getSendStatus());
        scene.saw("transactional", producer.sendMessageInTransaction(scene.message("commit"), null).getSendStatus());
        scene.saw("read", Scene.bodies(scene.stored(scene.name, 2)));
    }

    private static TransactionMQProducer transactional(Scene scene, List<MessageExt> checked) throws Exception {
        TransactionMQProducer producer = new TransactionMQProducer(scene.name);
        producer.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return switch (Scene.body(message)) {
                    case "commit" -> LocalTransactionState.COMMIT_MESSAGE;
                    case "roll back" -> LocalTransactionState.ROLLBACK_MESSAGE;
                    default -> LocalTransactionState.UNKNOW;
                };
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                // On a busy machine, a check can overtake the end of a transaction.
                if (!Scene.body(message).equals("later")) {
                    return executeLocalTransaction(message, null);
                }
                checked.add(message);
                return LocalTransactionState.COMMIT_MESSAGE;
            }
        });
        return scene.started(producer);
    }

    static void transaction(Scene scene) throws Exception {
        List<MessageExt> checked = new CopyOnWriteArrayList<>();
        TransactionMQProducer producer = transactional(scene, checked);
        for (String body : List.of("roll back", "commit", "later")) {
            scene.saw(body, producer.sendMessageInTransaction(scene.message(body), null).getLocalTransactionState());
        }
        Scene.until(() -> !checked.isEmpty());
        scene.saw("read", new TreeSet<>(Scene.bodies(scene.stored(scene.name, 2))));
        MessageExt half = checked.get(0);
        scene.saw("check", List.of(half.getTopic(), half.getProperty("PGROUP"), half.getProperty("TRAN_MSG")));
        scene.saw("checks are counted", half.getProperty("TRANSACTION_CHECK_TIMES") != null);
    }

    static void create(Scene scene) throws Exception {
        DefaultMQProducer producer = scene.producer();
        String topic = scene.name + "-new";
        // The method got a further parameter in 5.x.
        Scene.until(() -> {
            for (var method : DefaultMQProducer.class.getMethods()) {
                var types = method.getParameterTypes();
                if (method.getName().equals("createTopic") && types.length == 3) {
                    method.invoke(producer, "default", topic, 3);
                } else if (method.getName().equals("createTopic") && types.length == 4 && types[3] != int.class) {
                    method.invoke(producer, "default", topic, 3, null);
                }
            }
            return true;
        });
        var reader = scene.reader();
        Scene.until(() -> !reader.fetchSubscribeMessageQueues(topic).isEmpty());
        scene.saw("queues", reader.fetchSubscribeMessageQueues(topic).size());
        String unknown = scene.name + "-by-sending";
        scene.saw("a send creates a topic", producer.send(new Message(unknown, "x".getBytes())).getSendStatus());
        Scene.until(() -> !reader.fetchSubscribeMessageQueues(unknown).isEmpty());
        scene.saw("its queues", reader.fetchSubscribeMessageQueues(unknown).size());
    }

    /** The request and its reply pass different gateways. */
    static void request(Scene scene) throws Exception {
        DefaultMQProducer replier = scene.at(Scene.SECOND, new DefaultMQProducer(scene.name + "-replier"));
        replier.start();
        AtomicBoolean isForgotten = new AtomicBoolean();
        DefaultMQPushConsumer consumer = scene.consumer(Scene.SECOND);
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            try {
                // The client 5.3.x stops waiting once its request is sent. A quick reply would sometimes come first.
                if (Scene.body(messages.get(0)).equals("echo")) {
                    Thread.sleep(2_000);
                }
                if (!Scene.body(messages.get(0)).equals("ignored")) {
                    replier.send(MessageUtil.createReplyMessage(messages.get(0), messages.get(0).getBody()), 30_000);
                }
            } catch (Exception error) {
                error.printStackTrace();
                // Only RocketMQ says this.
                isForgotten.set(String.valueOf(error.getCause()).contains("push reply message fail, channel of"));
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        // RocketMQ can lose track of a producer that has opened two connections at its start.
        List<DefaultMQProducer> producers = new ArrayList<>();
        Scene.until(() -> {
            producers.add(0, scene.producer());
            return producers.get(0).request(scene.message("are you there"), 5_000) != null;
        });
        scene.tried("reply", () -> {
            while (true) {
                isForgotten.set(false);
                long begun = System.nanoTime();
                try {
                    return Scene.body(producers.get(0).request(scene.message("echo"), 30_000));
                } catch (Exception error) {
                    // RocketMQ also loses a reply without saying so. RingMQ gets no second try.
                    boolean isLost = scene.isReference() && System.nanoTime() - begun > 20_000_000_000L;
                    if (!(isForgotten.get() || isLost) || producers.size() > 5) {
                        throw error;
                    }
                    producers.add(0, scene.producer());
                }
            }
        });
        scene.tried("no reply", () -> producers.get(0).request(scene.message("ignored"), 3_000));
    }

    /** A consumer that forwards a popped message sends its receipt along. */
    static void receipt(Scene scene) throws Exception {
        Message message = scene.message("forwarded");
        MessageAccessor.putProperty(message, "POP_CK", "0 1 2 3 0 broker-a 0 0");
        scene.producer().send(message);
        scene.saw("POP_CK", scene.stored(scene.name, 1).get(0).getProperty("POP_CK"));
    }
}

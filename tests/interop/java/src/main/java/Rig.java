import java.lang.reflect.Method;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.BooleanSupplier;
import java.util.stream.Collectors;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.remoting.exception.RemotingException;

/** What the scenarios share. */
final class Rig {
    private static final long PATIENCE_MS = 60_000;

    private Rig() {}

    /** Signs requests if the test gives an access key. */
    static RPCHook signing() {
        String key = System.getenv("INTEROP_ACCESS_KEY");
        return key == null ? null : signing(key, System.getenv("INTEROP_SECRET"));
    }

    static RPCHook signing(String key, String secret) {
        return new AclClientRPCHook(new SessionCredentials(key, secret));
    }

    static DefaultMQProducer producer(String namesrv, String group) throws Exception {
        return producer(namesrv, group, signing());
    }

    static DefaultMQProducer producer(String namesrv, String group, RPCHook hook) throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer(group, hook);
        producer.setNamesrvAddr(namesrv);
        raiseTimeouts(producer);
        producer.start();
        return producer;
    }

    static void raiseTimeouts(DefaultMQProducer producer) {
        // The machine may be busy with other tests.
        producer.setSendMsgTimeout(30_000);
        // The first route query also connects, which can take most of the default 3 s on a busy machine.
        producer.setMqClientApiTimeout(10_000);
    }

    /**
     * Loads the classes of a route query. A client makes its first one in the background, under a lock for which a
     * send waits a fixed 3 s, twice. On a busy machine, loading takes longer, and the send finds no route.
     */
    static void warmUp(String namesrv) throws Exception {
        DefaultMQProducer producer = producer(namesrv, "warm-up");
        eventually("the name server responds", () -> {
            try {
                producer.fetchPublishMessageQueues(producer.getCreateTopicKey());
                return true;
            } catch (MQClientException failed) {
                // A cluster that creates no topics does not have this one.
                return !(failed.getCause() instanceof RemotingException);
            }
        });
        producer.shutdown();
    }

    static DefaultMQPushConsumer consumer(String namesrv, String group) {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group, signing(), new AllocateMessageQueueAveragely());
        consumer.setNamesrvAddr(namesrv);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        // Otherwise it commits in the end without messages whose listeners have just returned.
        consumer.setAwaitTerminationMillisWhenShutdown(PATIENCE_MS);
        return consumer;
    }

    /** The type of the model is in another package in 4.x than in 5.x. */
    @SuppressWarnings({"unchecked", "rawtypes"})
    static void broadcasting(DefaultMQPushConsumer consumer) throws Exception {
        for (Method method : DefaultMQPushConsumer.class.getMethods()) {
            if (method.getName().equals("setMessageModel")) {
                method.invoke(consumer, Enum.valueOf((Class<Enum>) method.getParameterTypes()[0], "BROADCASTING"));
            }
        }
    }

    /** Lets a consumer share single messages with its group, and not queues. Clients of 4.x do not know how. */
    static boolean popping(DefaultMQPushConsumer consumer) throws Exception {
        for (Method method : DefaultMQPushConsumer.class.getMethods()) {
            if (method.getName().equals("setClientRebalance")) {
                method.invoke(consumer, false);
                return true;
            }
        }
        return false;
    }

    static MessageListenerConcurrently into(List<MessageExt> received) {
        return (messages, context) -> {
            received.addAll(messages);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        };
    }

    static <T> List<T> list() {
        return new CopyOnWriteArrayList<>();
    }

    static Message message(String topic, String tag, String body) {
        return new Message(topic, tag, body.getBytes(StandardCharsets.UTF_8));
    }

    static String body(Message message) {
        return new String(message.getBody(), StandardCharsets.UTF_8);
    }

    /** Bodies, sorted. A message that was sent again because its answer was late counts once. */
    static List<String> bodies(List<MessageExt> messages) {
        synchronized (messages) {
            return messages.stream().map(Rig::body).distinct().sorted().collect(Collectors.toList());
        }
    }

    static void eventually(String what, BooleanSupplier condition) throws Exception {
        long deadline = System.currentTimeMillis() + PATIENCE_MS;
        while (!condition.getAsBoolean()) {
            check(System.currentTimeMillis() < deadline, "not within " + PATIENCE_MS + " ms: " + what);
            Thread.sleep(10);
        }
    }

    static void check(boolean holds, String what) {
        if (!holds) {
            throw new AssertionError(what);
        }
    }

    static void same(Object expected, Object found) {
        check(expected.equals(found), "expected " + expected + ", found " + found);
    }
}

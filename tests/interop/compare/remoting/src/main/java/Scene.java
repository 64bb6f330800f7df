import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** The clients of one scenario, and what they observe. */
final class Scene {
    static final int FIRST = 1;
    static final int SECOND = 2;
    private static final long PATIENCE_MS = 90_000;
    private static final AtomicInteger INSTANCES = new AtomicInteger();

    /** Of the topic, which has four queues, and of the group. */
    final String name;
    private final String scenario;
    private final String[] args;

    Scene(String scenario, String[] args) {
        this.scenario = scenario;
        this.args = args;
        name = args[0] + "-" + scenario;
    }

    /** RingMQ runs with two gateways. */
    boolean isReference() {
        return args[FIRST].equals(args[SECOND]);
    }

    void saw(String what, Object value) {
        System.out.println("= " + scenario + ": " + what + ": " + String.valueOf(value).replace(args[0] + "-", ""));
    }

    /** Prints a result, or the code with which it is refused. */
    void tried(String what, Callable<Object> action) {
        try {
            saw(what, action.call());
        } catch (Exception error) {
            String outcome = error.getClass().getSimpleName();
            for (Throwable cause = error; cause != null; cause = cause.getCause()) {
                if (cause instanceof MQBrokerException refused) {
                    outcome = "code " + refused.getResponseCode();
                } else if (cause instanceof MQClientException refused && refused.getResponseCode() > 0) {
                    outcome = "code " + refused.getResponseCode();
                }
            }
            saw(what, outcome);
        }
    }

    /** Gives a client its own connections, and lets it notice changes soon. */
    <T extends ClientConfig> T at(int address, T client) {
        client.setNamesrvAddr(args[address]);
        client.setInstanceName("client-" + INSTANCES.incrementAndGet());
        client.setPollNameServerInterval(2_000);
        client.setHeartbeatBrokerInterval(2_000);
        client.setPersistConsumerOffsetInterval(1_000);
        try {
            // The machine may be busy.
            ClientConfig.class.getMethod("setMqClientApiTimeout", int.class).invoke(client, 30_000);
        } catch (ReflectiveOperationException absent) {
            // Release 4.7 always waits for 3 s.
        }
        return client;
    }

    <T extends DefaultMQProducer> T started(T producer) throws Exception {
        at(FIRST, producer).setSendMsgTimeout(30_000);
        producer.start();
        // A send reports any failure of its first request for a route, such as a slow connect, as a missing topic.
        until(() -> !producer.fetchPublishMessageQueues(args[0] + "-fields").isEmpty());
        return producer;
    }

    DefaultMQProducer producer() throws Exception {
        return started(new DefaultMQProducer(name));
    }

    DefaultMQPushConsumer consumer(int address) throws Exception {
        DefaultMQPushConsumer consumer = at(address, new DefaultMQPushConsumer(name));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(name, "*");
        return consumer;
    }

    /** Starts a consumer. Returns what it gets. */
    List<MessageExt> consumed(int address) throws Exception {
        List<MessageExt> received = new CopyOnWriteArrayList<>();
        DefaultMQPushConsumer consumer = consumer(address);
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            received.addAll(messages);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        return received;
    }

    DefaultMQPullConsumer reader() throws Exception {
        DefaultMQPullConsumer reader = at(SECOND, new DefaultMQPullConsumer(name + "-reader"));
        reader.start();
        return reader;
    }

    /** Waits until a topic has this many messages, and returns those that it has. */
    List<MessageExt> stored(String topic, int count) throws Exception {
        DefaultMQPullConsumer reader = reader();
        List<MessageExt> found = new ArrayList<>();
        until(() -> {
            found.clear();
            for (MessageQueue queue : reader.fetchSubscribeMessageQueues(topic)) {
                PullResult pulled = reader.pull(queue, "*", 0, 32);
                found.addAll(pulled.getMsgFoundList() == null ? List.of() : pulled.getMsgFoundList());
            }
            return found.size() >= count;
        });
        return found;
    }

    MessageQueue queue(int id) {
        return new MessageQueue(name, "broker-a", id);
    }

    Message message(String body) {
        return new Message(name, body.getBytes(StandardCharsets.UTF_8));
    }

    static String body(Message message) {
        return new String(message.getBody(), StandardCharsets.UTF_8);
    }

    static List<String> bodies(List<MessageExt> messages) {
        return messages.stream().map(Scene::body).sorted().toList();
    }

    /** Waits for a condition, but not for ever: what follows prints how far it came. */
    static void until(Callable<Boolean> condition) throws InterruptedException {
        for (long end = System.currentTimeMillis() + PATIENCE_MS; System.currentTimeMillis() < end; Thread.sleep(200)) {
            try {
                if (condition.call()) {
                    return;
                }
            } catch (Exception notYet) {
                // The topic or the message may not be there yet.
            }
        }
    }
}

import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentSkipListSet;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.spring.annotation.ConsumeMode;
import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.annotation.RocketMQTransactionListener;
import org.apache.rocketmq.spring.autoconfigure.RocketMQAutoConfiguration;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionState;
import org.apache.rocketmq.spring.core.RocketMQReplyListener;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.boot.SpringApplication;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;

/**
 * Prints what a Spring Boot application observes: {@code Compare PREFIX FIRST SECOND}. It sends through the first
 * address, and listens at the second. The topic PREFIX-normal has the type NORMAL.
 */
public final class Compare {
    private static final Set<String> RECEIVED = new ConcurrentSkipListSet<>();

    private Compare() {}

    @RocketMQMessageListener(topic = "${prefix}-normal", consumerGroup = "${prefix}-normal", nameServer = "${second}",
        instanceName = "listener", consumeMode = ConsumeMode.ORDERLY)
    public static class Listener implements RocketMQListener<String> {
        @Override
        public void onMessage(String body) {
            RECEIVED.add(body);
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-request", consumerGroup = "${prefix}-request", nameServer = "${second}",
        instanceName = "replier")
    public static class Replier implements RocketMQReplyListener<String, String> {
        @Override
        public String onMessage(String body) {
            // The client 5.3.x stops waiting once its request is sent. A quick reply would sometimes come first.
            LockSupport.parkNanos(2_000_000_000L);
            return "re: " + body;
        }
    }

    @RocketMQTransactionListener
    public static class Transactions implements RocketMQLocalTransactionListener {
        @Override
        @SuppressWarnings("rawtypes")
        public RocketMQLocalTransactionState executeLocalTransaction(Message message, Object argument) {
            return RocketMQLocalTransactionState.COMMIT;
        }

        @Override
        @SuppressWarnings("rawtypes")
        public RocketMQLocalTransactionState checkLocalTransaction(Message message) {
            return RocketMQLocalTransactionState.COMMIT;
        }
    }

    private static void saw(String what, java.util.concurrent.Callable<Object> action) {
        try {
            System.out.println("= " + what + ": " + action.call());
        } catch (Exception error) {
            System.out.println("= " + what + ": " + error.getClass().getSimpleName());
            error.printStackTrace();
        }
    }

    /** RocketMQ finds a producer for a reply only after its heartbeat. */
    private static String ask(RocketMQTemplate template, String topic, int attempts) {
        try {
            return template.sendAndReceive(topic, "question", String.class, 5_000);
        } catch (RuntimeException error) {
            return attempts > 1 ? ask(template, topic, attempts - 1) : error.getClass().getSimpleName();
        }
    }

    public static void main(String[] args) throws Exception {
        SpringApplication application =
            new SpringApplication(Listener.class, Replier.class, Transactions.class, RocketMQAutoConfiguration.class);
        application.setDefaultProperties(Map.of(
            "prefix", args[0], "second", args[2], "rocketmq.name-server", args[1], "rocketmq.producer.group", args[0],
            "rocketmq.producer.send-message-timeout", "30000", "logging.level.root", "error"));
        RocketMQTemplate template = application.run().getBean(RocketMQTemplate.class);
        String topic = args[0] + "-normal";
        saw("normal: plain", () -> template.syncSend(topic + ":tag", "plain").getSendStatus());
        saw("normal: orderly", () -> template.syncSendOrderly(topic, "orderly", "key").getSendStatus());
        saw("normal: delayed", () -> template.syncSend(topic, MessageBuilder.withPayload("delayed").build(), 30_000, 1).getSendStatus());
        saw("normal: transactional",
            () -> template.sendMessageInTransaction(topic, MessageBuilder.withPayload("transactional").build(), null).getSendStatus());
        for (long end = System.currentTimeMillis() + 90_000; RECEIVED.size() < 4 && System.currentTimeMillis() < end;) {
            Thread.sleep(100);
        }
        saw("normal: received", () -> RECEIVED);
        saw("request: reply", () -> ask(template, args[0] + "-request", 12));
        Runtime.getRuntime().halt(0);
    }
}

import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyContext;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.RPCHook;

/** One half of what a Java and a Rust program do together. The Rust half is in tests/tests/interop/main.rs. */
final class Shared {
    private Shared() {}

    static Interop.Scenario named(String name) {
        return switch (name) {
            case "to-rust" -> Shared::toRust;
            case "from-rust" -> Shared::fromRust;
            case "from-jms" -> Shared::fromJms;
            case "restart" -> Shared::restart;
            case "refused" -> Shared::refused;
            case "mixed" -> Shared::mixed;
            default -> throw new IllegalArgumentException("there is no scenario " + name);
        };
    }

    /** A user without a rule for the topic, and a wrong secret: RocketMQ has one code for both. */
    private static void refused(String namesrv) throws Exception {
        RPCHook wrong = Rig.signing(System.getenv("INTEROP_ACCESS_KEY"), "wrong secret");
        for (RPCHook hook : List.of(Rig.signing(), wrong)) {
            DefaultMQProducer producer = Rig.producer(namesrv, "refused", hook);
            int code = 0;
            try {
                producer.send(Rig.message("secrets", "", "x"));
            } catch (MQBrokerException refused) {
                code = refused.getResponseCode();
            } catch (MQClientException refused) {
                // After its last attempt.
                code = refused.getResponseCode();
            }
            Rig.same(16, code);
            producer.shutdown();
        }
    }

    private static void toRust(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "to-rust");
        for (String body : List.of("small", "large ".repeat(2000))) {
            Message message = Rig.message("to-rust", "tag", body);
            message.setKeys("one two");
            message.putUserProperty("region", "eu");
            System.out.println("sent " + producer.send(message).getMsgId());
        }
        producer.shutdown();
    }

    private static void fromRust(String namesrv) throws Exception {
        List<MessageExt> received = Rig.list();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "from-rust");
        consumer.subscribe("from-rust", "*");
        consumer.registerMessageListener(Rig.into(received));
        consumer.start();
        Rig.eventually("two messages", () -> received.size() == 2);
        for (MessageExt message : received) {
            Map<String, String> properties = new TreeMap<>(message.getProperties());
            System.out.println("received " + message.getMsgId() + "|" + message.getTags() + "|" + message.getKeys() + "|"
                + properties.get("region") + "|" + (message.getReconsumeTimes() + 1) + "|" + message.getBody().length);
        }
        consumer.shutdown();
    }

    private static void fromJms(String namesrv) throws Exception {
        List<MessageExt> received = Rig.list();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "from-jms");
        consumer.subscribe("from-rust", "*");
        consumer.registerMessageListener(Rig.into(received));
        consumer.start();
        Rig.eventually("three messages", () -> received.size() == 3);
        Rig.same(List.of("bytes", "large ".repeat(2000), "small"), Rig.bodies(received));
        for (MessageExt message : received) {
            Rig.same("eu", message.getUserProperty("region"));
        }
        consumer.shutdown();
    }

    /** Consumes in a group with a Rust program, until the message that says so. */
    private static void mixed(String namesrv) throws Exception {
        List<MessageExt> received = Rig.list();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "mixed");
        consumer.subscribe("mixed", "*");
        consumer.registerMessageListener((List<MessageExt> messages, ConsumeConcurrentlyContext context) -> {
            messages.forEach(message -> System.out.println("consumed " + Rig.body(message)));
            received.addAll(messages);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        // The Rust program gives up earlier.
        while (!Rig.bodies(received).contains("end")) {
            Thread.sleep(50);
        }
        consumer.shutdown();
    }

    /** The broker is killed and started again when half of the messages are sent. */
    private static void restart(String namesrv) throws Exception {
        List<MessageExt> received = Rig.list();
        DefaultMQProducer producer = Rig.producer(namesrv, "restart");
        producer.setSendMsgTimeout(3_000);
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "restart");
        consumer.subscribe("restart", "*");
        consumer.registerMessageListener(Rig.into(received));
        Set<String> sent = new TreeSet<>();
        for (int i = 0; i < 200; i++) {
            Message message = Rig.message("restart", "", String.format("%03d", i));
            Rig.eventually("message " + i + " is sent", () -> {
                try {
                    producer.send(message);
                    return true;
                } catch (Exception away) {
                    return false;
                }
            });
            sent.add(Rig.body(message));
            if (i == 0) {
                consumer.start();
            } else if (i == 100) {
                System.out.println("half");
            }
        }
        Rig.eventually("all are received", () -> new TreeSet<>(Rig.bodies(received)).equals(sent));
        consumer.shutdown();
        producer.shutdown();
    }
}

import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;

/** One half of what a Java and a Rust program do together. The Rust half is in tests/tests/interop/main.rs. */
final class Shared {
    private Shared() {}

    static void toRust(Rig rig) throws Exception {
        Producer producer = rig.producer(null);
        for (String body : List.of("small", "large ".repeat(2000))) {
            var message = rig.message(body).setTag("tag").setKeys("one", "two").addProperty("region", "eu");
            System.out.println("sent " + producer.send(message.build()).getMessageId());
        }
    }

    static void fromRust(Rig rig) throws Exception {
        List<MessageView> received = Rig.list();
        rig.push(received);
        Rig.eventually("two messages", () -> received.size() == 2);
        for (MessageView message : received) {
            System.out.println("received " + message.getMessageId() + "|" + message.getTag().get() + "|"
                + String.join(" ", message.getKeys()) + "|" + message.getProperties().get("region") + "|" + message.getDeliveryAttempt()
                + "|" + message.getBody().remaining());
        }
    }

    /** The broker is killed and started again when half of the messages are sent. */
    static void restart(Rig rig) throws Exception {
        List<MessageView> received = Rig.list();
        rig.push(received);
        Producer producer = rig.producer(null);
        Set<String> sent = new TreeSet<>();
        for (int i = 0; i < 200; i++) {
            String body = String.format("%03d", i);
            Rig.eventually("message " + i + " is sent", () -> {
                try {
                    producer.send(rig.message(body).build());
                    return true;
                } catch (Exception away) {
                    return false;
                }
            });
            sent.add(body);
            if (i == 100) {
                System.out.println("half");
            }
        }
        Rig.eventually("all are received", () -> new TreeSet<>(Rig.bodies(received)).equals(sent));
    }

    /** A user without a rule for the topic, and a wrong secret. */
    static void refused(Rig rig) throws Exception {
        // As in RocketMQ, the route is denied, so the producer does not start.
        Rig.check(failure(() -> rig.producer(null)).contains("ForbiddenException"), "no rule");
        try (Rig wrong = new Rig(rig.endpoint, rig.name, "wrong secret")) {
            Rig.check(failure(() -> wrong.producer(null)).contains("UnauthorizedException"), "a wrong secret");
        }
    }

    private interface Attempt {
        Object run() throws Exception;
    }

    /** The exceptions with which an attempt fails. */
    private static String failure(Attempt attempt) {
        try {
            attempt.run();
            return "none";
        } catch (Throwable failed) {
            StringBuilder all = new StringBuilder();
            for (Throwable one = failed; one != null; one = one.getCause()) {
                all.append(one).append('\n');
            }
            return all.toString();
        }
    }
}

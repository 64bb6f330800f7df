import jakarta.jms.DeliveryMode;
import jakarta.jms.JMSConsumer;
import jakarta.jms.JMSContext;
import jakarta.jms.Message;
import jakarta.jms.StreamMessage;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.Enumeration;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.FutureTask;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.JmsQueue;
import org.apache.qpid.jms.JmsTopic;

/**
 * Prints what Qpid JMS observes: Compare PREFIX FIRST SECOND.
 *
 * <p>Producers use the first address, and consumers the second.
 */
public final class Compare {
    private static final String NO_PREFETCH = "?jms.prefetchPolicy.all=0";

    private interface Scenario {
        void play(Scene scene) throws Exception;
    }

    private Compare() {}

    public static void main(String[] args) throws InterruptedException {
        Map<String, Scenario> scenarios = new TreeMap<>(Map.of(
            "bodies", Compare::bodies, "headers", Compare::headers, "selectors", Compare::selectors,
            "acknowledge", Compare::acknowledge, "transactions", Compare::transactions, "crashes", Compare::crashes,
            "subscriptions", Compare::subscriptions, "shared", Compare::shared, "request-reply", Compare::requestReply));
        scenarios.putAll(Map.of(
            "browser", Compare::browser, "times", Compare::times, "priority", Compare::priority,
            "names", Compare::names, "refusals", Compare::refusals));
        List<Thread> threads = new ArrayList<>();
        scenarios.forEach((name, scenario) -> threads.add(new Thread(() -> {
            Scene scene = new Scene(args[0], name, args[1], args[2]);
            try {
                scenario.play(scene);
            } catch (Exception error) {
                error.printStackTrace();
                scene.saw("failed", error);
            }
        })));
        threads.forEach(Thread::start);
        for (Thread thread : threads) {
            thread.join();
        }
        System.exit(0);
    }

    private static void bodies(Scene s) throws Exception {
        StreamMessage stream = s.producing.createStreamMessage();
        stream.writeInt(1);
        stream.writeString("a");
        s.producing.createProducer().send(s.queue, "é").send(s.queue, (String) null).send(s.queue, new byte[] {0, -1})
            .send(s.queue, Map.<String, Object>of("a", 1L)).send(s.queue, new ArrayList<>(List.of(1, "a")))
            .send(s.queue, stream).send(s.queue, s.producing.createMessage());
        JMSConsumer consumer = s.consuming().createConsumer(s.queue);
        for (String what : List.of("text", "null", "bytes", "map", "object", "stream", "none")) {
            Message came = Scene.next(consumer);
            Object body = came instanceof StreamMessage it ? List.of(it.readObject(), it.readObject()) : came.getBody(Object.class);
            String shown = body instanceof byte[] bytes ? Arrays.toString(bytes) : String.valueOf(body);
            s.saw(what, came.getClass().getSimpleName() + " " + shown.replace("é", "e acute"));
        }
    }

    private static void headers(Scene s) throws Exception {
        Message sent = s.producing.createMessage();
        List<Object> values = List.of(true, (byte) 1, (short) 2, 3, 4L, 0.5f, 0.25, "5", "a\nb", "");
        for (int at = 0; at < values.size(); at++) {
            sent.setObjectProperty("p" + at, values.get(at));
        }
        s.producing.createProducer().setJMSType("paid").setJMSCorrelationID("c").setJMSReplyTo(new JmsTopic("replies"))
            .setPriority(7).setDeliveryMode(DeliveryMode.NON_PERSISTENT).setTimeToLive(600_000).send(s.queue, sent);
        Message came = Scene.next(s.consuming().createConsumer(s.queue));
        List<Object> properties = new ArrayList<>();
        for (int at = 0; at < values.size(); at++) {
            properties.add(came.getObjectProperty("p" + at));
        }
        s.saw("properties have their values and types", properties.equals(values));
        Enumeration<?> names = came.getPropertyNames();
        s.saw("names", Collections.list(names).stream().map(Object::toString).sorted().toList());
        s.saw("set", List.of(came.getJMSType(), came.getJMSCorrelationID(), came.getJMSPriority(), came.getJMSDeliveryMode()));
        s.saw("reply to", came.getJMSReplyTo().getClass().getSimpleName() + " " + came.getJMSReplyTo());
        s.saw("same ID, timestamp, expiration and destination", List.of(
            came.getJMSMessageID().equals(sent.getJMSMessageID()), came.getJMSTimestamp() == sent.getJMSTimestamp(),
            came.getJMSExpiration() == sent.getJMSExpiration(), came.getJMSDestination().equals(s.queue)));
    }

    private static void selectors(Scene s) throws Exception {
        Map<String, JMSConsumer> consumers = new TreeMap<>();
        JMSContext consuming = s.consuming();
        for (String selector : List.of(
            "n > 1", "n BETWEEN 1 AND 2", "n * 2 + 1 = 5", "n / 2 = 1", "-n < -2", "price < 1.5", "region IN ('eu', 'us')",
            "region NOT IN ('eu')", "region LIKE 'e_'", "region LIKE 'a!_%' ESCAPE '!'", "region IS NULL", "NOT (region = 'eu')",
            "region <> 'eu' OR n = 0", "odd", "odd = FALSE", "JMSType = 't1'", "JMSCorrelationID = 'c2'",
            "digit = 1", "n = '1'", "n = 0x2")) {
            try {
                consumers.put(selector, consuming.createConsumer(s.topic, "(" + selector + ") OR last = TRUE"));
            } catch (RuntimeException error) {
                s.saw(selector, error.getClass().getSimpleName());
            }
        }
        String[] regions = {"eu", "us", "a_b", null};
        for (int n = 0; n < regions.length; n++) {
            var producer = s.producing.createProducer().setJMSType("t" + n).setJMSCorrelationID("c" + n);
            producer.setProperty("n", n).setProperty("price", n + 0.25).setProperty("odd", n % 2 == 1).setProperty("digit", "" + n);
            (regions[n] == null ? producer : producer.setProperty("region", regions[n])).send(s.topic, "" + n);
        }
        s.producing.createProducer().setProperty("last", true).send(s.topic, "end");
        for (var entry : consumers.entrySet()) {
            s.saw(entry.getKey(), Scene.untilEnd(entry.getValue()));
        }
    }

    private static void acknowledge(Scene s) throws Exception {
        s.send(s.queue, "a", "b", "end");
        try (JMSContext context = s.consuming(JMSContext.CLIENT_ACKNOWLEDGE, NO_PREFETCH)) {
            JMSConsumer consumer = context.createConsumer(s.queue);
            s.saw("first", Scene.attempt(Scene.next(consumer)));
            context.recover();
            Message again = Scene.next(consumer);
            s.saw("after recover", Scene.attempt(again));
            again.acknowledge();
            Scene.next(consumer);
        }
        try (JMSContext context = s.consuming()) {
            s.saw("after a close without acknowledgement", Scene.attempt(Scene.next(context.createConsumer(s.queue))));
        }
        s.saw("one that was only prefetched", Scene.attempt(Scene.next(s.consuming().createConsumer(s.queue))));
    }

    private static void transactions(Scene s) throws Exception {
        JMSContext context = s.consuming(JMSContext.SESSION_TRANSACTED, NO_PREFETCH);
        JmsQueue results = new JmsQueue(s.name + "-results");
        JMSConsumer consumer = context.createConsumer(s.queue);
        s.send(s.queue, "a", "b");
        context.createProducer().send(results, "rolled back " + Scene.text(consumer));
        context.rollback();
        for (String what : List.of("after a rollback", "then")) {
            Message came = Scene.next(consumer);
            s.saw(what, Scene.attempt(came));
            context.createProducer().send(results, "committed " + came.getBody(String.class));
        }
        context.commit();
        context.createProducer().send(results, "never committed");
        context.close();
        s.send(results, "end");
        s.send(s.queue, "end");
        s.saw("sent", Scene.untilEnd(s.consuming().createConsumer(results)));
        s.saw("left", Scene.untilEnd(s.consuming().createConsumer(s.queue)));
    }

    /** The connection of a consumer is cut while it holds a message, until the message is a dead letter. */
    private static void crashes(Scene s) throws Exception {
        s.send(s.queue, "poison");
        FutureTask<String> dead = new FutureTask<>(s::deadLetter);
        new Thread(dead).start();
        // Artemis does not count every lost connection, so it may repeat an attempt.
        Set<String> attempts = new LinkedHashSet<>();
        String[] server = s.second.split(":");
        while (!dead.isDone()) {
            try (ServerSocket relay = new ServerSocket(0, 1, InetAddress.getByName("127.0.0.1"));
                Socket upstream = new Socket(server[0], Integer.parseInt(server[1]))) {
                new Thread(() -> relay(relay, upstream)).start();
                var factory = new JmsConnectionFactory("amqp://127.0.0.1:" + relay.getLocalPort() + NO_PREFETCH);
                JMSConsumer consumer = factory.createContext(JMSContext.CLIENT_ACKNOWLEDGE).createConsumer(s.queue);
                while (!dead.isDone()) {
                    Message came = consumer.receive(200);
                    if (came != null) {
                        attempts.add(Scene.attempt(came));
                        break;
                    }
                }
            }
        }
        s.saw("first attempts", attempts.stream().limit(3).toList());
        s.saw("attempts", attempts.size());
        s.saw("dead letter", dead.get());
        s.send(s.queue, "end");
        s.saw("left", Scene.untilEnd(s.consuming().createConsumer(s.queue)));
    }

    private static void relay(ServerSocket relay, Socket upstream) {
        try (Socket client = relay.accept()) {
            new Thread(() -> copy(client, upstream)).start();
            copy(upstream, client);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private static void copy(Socket from, Socket to) {
        try {
            to.setTcpNoDelay(true);
            from.getInputStream().transferTo(to.getOutputStream());
        } catch (IOException cut) {
            // The scenario has closed the socket.
        }
    }

    private static void subscriptions(Scene s) throws Exception {
        String client = "?jms.clientID=" + s.name;
        s.send(s.topic, "too early");
        try (JMSContext context = s.consuming(JMSContext.AUTO_ACKNOWLEDGE, client)) {
            context.createDurableConsumer(s.topic, "audit");
            s.tried("a second connection with the client ID", () -> s.consuming(JMSContext.AUTO_ACKNOWLEDGE, client).start());
            s.tried("one at the other address", () -> new JmsConnectionFactory("amqp://" + s.first + client).createConnection().close());
        }
        s.send(s.topic, "missed", "end");
        JMSContext context = s.consuming(JMSContext.AUTO_ACKNOWLEDGE, client);
        try (JMSConsumer consumer = context.createDurableConsumer(s.topic, "audit")) {
            s.saw("durable", Scene.untilEnd(consumer));
        }
        s.send(s.topic, "discarded");
        context.unsubscribe("audit");
        JMSConsumer again = context.createDurableConsumer(s.topic, "audit");
        JMSConsumer noLocal = context.createConsumer(s.topic, null, true);
        context.createProducer().send(s.topic, "own");
        s.send(s.topic, "end");
        s.saw("after unsubscribe", Scene.untilEnd(again));
        s.saw("no local", Scene.untilEnd(noLocal));
        again.close();
        s.producing.createProducer().setProperty("n", 1).send(s.topic, "for the old selector");
        JMSConsumer changed = context.createDurableConsumer(s.topic, "audit", "n = 1", false);
        s.producing.createProducer().setProperty("n", 1).send(s.topic, "end");
        s.saw("after a change of the selector", Scene.untilEnd(changed));
    }

    private static void shared(Scene s) throws Exception {
        JMSConsumer one = s.consuming(JMSContext.AUTO_ACKNOWLEDGE, NO_PREFETCH).createSharedConsumer(s.topic, s.name);
        JMSConsumer other = s.consuming(JMSContext.AUTO_ACKNOWLEDGE, NO_PREFETCH).createSharedConsumer(s.topic, s.name);
        s.consuming().createSharedDurableConsumer(s.topic, s.name + "-durable").close();
        s.send(s.topic, "a", "b", "c", "end");
        s.saw("two consumers take turns", List.of(Scene.text(one), Scene.text(other), Scene.text(one), Scene.text(other)));
        s.saw("durable", Scene.untilEnd(s.consuming().createSharedDurableConsumer(s.topic, s.name + "-durable")));
    }

    private static void requestReply(Scene s) throws Exception {
        JMSContext service = s.consuming();
        JMSConsumer requests = service.createConsumer(s.queue);
        for (var replies : List.of(s.producing.createTemporaryQueue(), s.producing.createTemporaryTopic())) {
            JMSConsumer waiting = s.producing.createConsumer(replies);
            s.producing.createProducer().setJMSReplyTo(replies).send(s.queue, "ping");
            service.createProducer().send(Scene.next(requests).getJMSReplyTo(), "pong");
            s.saw(replies.getClass().getSimpleName(), Scene.text(waiting));
        }
    }

    private static void browser(Scene s) throws Exception {
        s.send(s.queue, "a", "b", "c");
        JMSContext context = s.consuming(JMSContext.AUTO_ACKNOWLEDGE, NO_PREFETCH);
        try (JMSConsumer consumer = context.createConsumer(s.queue)) {
            s.saw("consumed", Scene.text(consumer));
        }
        List<String> bodies = new ArrayList<>();
        for (Enumeration<?> all = s.consuming().createBrowser(s.queue).getEnumeration(); all.hasMoreElements();) {
            bodies.add(((Message) all.nextElement()).getBody(String.class));
        }
        s.saw("browsed", bodies);
        s.saw("still there, without waiting", context.createConsumer(s.queue).receiveNoWait().getBody(String.class));
    }

    private static void times(Scene s) throws Exception {
        long begun = System.nanoTime();
        JmsQueue brief = new JmsQueue(s.name + "-brief");
        s.producing.createProducer().setTimeToLive(500).send(brief, "expired");
        s.producing.createProducer().setDeliveryDelay(2_000).send(s.queue, "delayed");
        s.saw("a delay is kept", Scene.text(s.consuming().createConsumer(s.queue)) + " " + (System.nanoTime() - begun > 1_900_000_000L));
        s.send(brief, "end");
        JMSContext context = s.consuming(JMSContext.AUTO_ACKNOWLEDGE, "?jms.localMessageExpiry=false");
        s.saw("after the time to live", Scene.untilEnd(context.createConsumer(brief)));
    }

    private static void priority(Scene s) throws Exception {
        s.producing.createProducer().setPriority(1).send(s.queue, "low").setPriority(9).send(s.queue, "high");
        JMSConsumer consumer = s.consuming().createConsumer(s.queue);
        s.saw("order", List.of(Scene.text(consumer), Scene.text(consumer)));
    }

    private static void names(Scene s) throws Exception {
        JMSContext context = s.consuming();
        JmsQueue dotted = new JmsQueue(s.name + ".shop/orders 1");
        s.send(dotted, "arrives");
        s.saw("a dot, a slash and a space", Scene.text(context.createConsumer(dotted)));
        JMSConsumer consumer = context.createConsumer(s.queue);
        s.tried("a send to the topic with the name of a queue", () -> s.send(s.topic, "for the topic"));
        s.send(s.queue, "end");
        s.saw("the queue gets", Scene.untilEnd(consumer));
        s.tried("a wildcard topic", () -> context.createConsumer(new JmsTopic(s.name + "-news.#")));
    }

    private static void refusals(Scene s) throws Exception {
        JMSContext context = s.consuming(JMSContext.AUTO_ACKNOWLEDGE, "?jms.validateSelector=false&jms.clientID=" + s.name);
        s.tried("an invalid selector", () -> context.createConsumer(s.queue, "n >"));
        s.tried("unsubscribe of an unknown name", () -> context.unsubscribe("unknown"));
        var deleted = s.producing.createTemporaryQueue();
        s.producing.createProducer().setJMSReplyTo(deleted).send(s.queue, "request");
        var replyTo = Scene.next(context.createConsumer(s.queue)).getJMSReplyTo();
        deleted.delete();
        s.tried("a send to a deleted temporary queue", () -> context.createProducer().send(replyTo, "reply"));
    }
}

import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.springframework.jms.InvalidDestinationException;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.jms.listener.DefaultMessageListenerContainer;
import org.springframework.jms.listener.SessionAwareMessageListener;

/**
 * Prints what Spring JMS observes: Compare PREFIX FIRST SECOND.
 *
 * <p>Producers use the first address, and consumers the second. Each scenario has the queue PREFIX-NAME. The templates
 * have no caching connection factory, so each call opens a connection.
 */
public final class Compare {
    private static final long PATIENCE_MS = 60_000;

    private final String scenario;
    private final String queue;
    private final JmsTemplate producing;
    private final JmsTemplate consuming;

    private interface Scenario {
        void play(Compare scene) throws Exception;
    }

    private Compare(String[] args, String scenario) {
        this.scenario = scenario;
        queue = args[0] + "-" + scenario;
        producing = template(args[1]);
        consuming = template(args[2]);
    }

    public static void main(String[] args) {
        Map<String, Scenario> scenarios = Map.of(
            "fifo", Compare::fifo, "selector", Compare::selector, "groups", Compare::groups,
            "rollback", Compare::rollback, "request-reply", Compare::requestReply);
        scenarios.forEach((name, scenario) -> {
            Compare scene = new Compare(args, name);
            try {
                scenario.play(scene);
            } catch (Exception error) {
                error.printStackTrace();
                scene.saw("failed", error);
            }
        });
        System.exit(0);
    }

    private static JmsTemplate template(String address) {
        JmsTemplate template = new JmsTemplate(new JmsConnectionFactory("amqp://" + address));
        template.setReceiveTimeout(PATIENCE_MS);
        return template;
    }

    private void saw(String what, Object value) {
        System.out.println("= " + scenario + ": " + what + ": " + value);
    }

    private void send(String body, String property, Object value) {
        producing.convertAndSend(queue, body, message -> {
            message.setObjectProperty(property, value);
            return message;
        });
    }

    /** Starts transacted listeners, and waits until each has its consumer. */
    private void listen(int count, SessionAwareMessageListener<Message> listener) throws InterruptedException {
        CountDownLatch attached = new CountDownLatch(count);
        var container = new DefaultMessageListenerContainer() {
            @Override
            protected MessageConsumer createListenerConsumer(Session session) throws JMSException {
                var consumer = super.createListenerConsumer(session);
                attached.countDown();
                return consumer;
            }
        };
        container.setConnectionFactory(consuming.getConnectionFactory());
        container.setDestinationName(queue);
        container.setConcurrentConsumers(count);
        container.setSessionTransacted(true);
        container.setMessageListener(listener);
        container.setErrorHandler(error -> {});
        container.afterPropertiesSet();
        container.start();
        if (!attached.await(PATIENCE_MS, TimeUnit.MILLISECONDS)) {
            throw new IllegalStateException("the listeners did not start");
        }
    }

    private static <T> List<T> take(BlockingQueue<T> heard, int count) throws InterruptedException {
        List<T> taken = new ArrayList<>();
        while (taken.size() < count) {
            taken.add(Objects.requireNonNull(heard.poll(PATIENCE_MS, TimeUnit.MILLISECONDS), "no message came"));
        }
        return taken;
    }

    private void fifo() throws InterruptedException {
        IntStream.range(0, 20).forEach(number -> producing.convertAndSend(queue, "" + number));
        saw("the template receives", IntStream.range(0, 10).mapToObj(number -> consuming.receiveAndConvert(queue)).toList());
        BlockingQueue<String> heard = new LinkedBlockingQueue<>();
        listen(1, (message, session) -> heard.add(message.getBody(String.class)));
        saw("a listener gets the rest", take(heard, 10));
    }

    private void selector() {
        IntStream.range(0, 3).forEach(number -> send("" + number, "amount", number));
        saw("selected", consuming.receiveSelectedAndConvert(queue, "amount = 1"));
        saw("left for others", List.of(consuming.receiveAndConvert(queue), consuming.receiveAndConvert(queue)));
    }

    private void groups() throws InterruptedException {
        Map<String, Set<Session>> listeners = new ConcurrentHashMap<>();
        BlockingQueue<String> heard = new LinkedBlockingQueue<>();
        listen(4, (message, session) -> {
            String group = message.getStringProperty("JMSXGroupID");
            listeners.computeIfAbsent(group, key -> ConcurrentHashMap.newKeySet()).add(session);
            heard.add(group + message.getBody(String.class));
        });
        IntStream.range(0, 24).forEach(number -> send("" + number / 2, "JMSXGroupID", number % 2 == 0 ? "a" : "b"));
        List<String> all = take(heard, 24);
        new TreeMap<>(listeners).forEach((group, sessions) -> {
            saw("one of four listeners gets group " + group, sessions.size() == 1);
            saw("order of group " + group, all.stream().filter(body -> body.startsWith(group)).toList());
        });
    }

    private void rollback() throws InterruptedException {
        BlockingQueue<Integer> attempts = new LinkedBlockingQueue<>();
        listen(1, (message, session) -> {
            attempts.add(message.getIntProperty("JMSXDeliveryCount"));
            throw new IllegalStateException("the listener fails");
        });
        producing.convertAndSend(queue, "poison");
        saw("dead letter", deadLetter());
        saw("attempts", attempts);
    }

    /** A dead-letter queue may be created with its first message. */
    private Object deadLetter() throws InterruptedException {
        for (long waited = 0;; waited += 200) {
            try {
                return consuming.receiveAndConvert("%DLQ%" + queue);
            } catch (InvalidDestinationException missing) {
                if (waited > PATIENCE_MS) {
                    throw missing;
                }
                Thread.sleep(200);
            }
        }
    }

    private void requestReply() throws Exception {
        listen(1, (request, session) -> {
            Message reply = session.createTextMessage(request.getBody(String.class) + " pong");
            session.createProducer(request.getJMSReplyTo()).send(reply);
        });
        saw("reply", producing.sendAndReceive(queue, session -> session.createTextMessage("ping")).getBody(String.class));
    }
}

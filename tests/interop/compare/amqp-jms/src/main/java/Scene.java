import jakarta.jms.Destination;
import jakarta.jms.InvalidDestinationRuntimeException;
import jakarta.jms.JMSConsumer;
import jakarta.jms.JMSContext;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.Queue;
import jakarta.jms.Topic;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.JmsQueue;
import org.apache.qpid.jms.JmsTopic;

/** What one scenario works with. Its queue or topic has its name. */
final class Scene {
    static final long PATIENCE_MS = 60_000;

    final String name;
    final Queue queue;
    final Topic topic;
    final JMSContext producing;
    final String first;
    final String second;
    private final String scenario;

    interface Step {
        void run() throws Exception;
    }

    Scene(String prefix, String scenario, String first, String second) {
        this.scenario = scenario;
        this.first = first;
        this.second = second;
        name = prefix + "-" + scenario;
        queue = new JmsQueue(name);
        topic = new JmsTopic(name);
        producing = new JmsConnectionFactory("amqp://" + first).createContext();
    }

    void saw(String what, Object value) {
        System.out.println("= " + scenario + ": " + what + ": " + value);
    }

    /** Prints the class of the exception, if there is one. */
    void tried(String what, Step step) {
        try {
            step.run();
            saw(what, "ok");
        } catch (Exception error) {
            saw(what, error.getClass().getSimpleName());
        }
    }

    JMSContext consuming(int mode, String options) {
        return new JmsConnectionFactory("amqp://" + second + options).createContext(mode);
    }

    JMSContext consuming() {
        return consuming(JMSContext.AUTO_ACKNOWLEDGE, "");
    }

    void send(Destination destination, String... bodies) {
        for (String body : bodies) {
            producing.createProducer().send(destination, body);
        }
    }

    /** A dead-letter queue may be created with its first message. */
    String deadLetter() throws JMSException, InterruptedException {
        JMSContext context = consuming();
        for (long waited = 0;; waited += 200) {
            try {
                return text(context.createConsumer(new JmsQueue("%DLQ%" + name)));
            } catch (InvalidDestinationRuntimeException missing) {
                if (waited > PATIENCE_MS) {
                    throw missing;
                }
                Thread.sleep(200);
            }
        }
    }

    static Message next(JMSConsumer consumer) {
        return Objects.requireNonNull(consumer.receive(PATIENCE_MS), "no message came");
    }

    static String text(JMSConsumer consumer) throws JMSException {
        return next(consumer).getBody(String.class);
    }

    /** The bodies that come before "end". */
    static List<String> untilEnd(JMSConsumer consumer) throws JMSException {
        List<String> bodies = new ArrayList<>();
        for (String body = text(consumer); !body.equals("end"); body = text(consumer)) {
            bodies.add(body);
        }
        return bodies;
    }

    static String attempt(Message message) throws JMSException {
        return message.getBody(String.class) + " " + message.getJMSRedelivered() + " " + message.getIntProperty("JMSXDeliveryCount");
    }
}

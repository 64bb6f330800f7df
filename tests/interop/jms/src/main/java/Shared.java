import jakarta.jms.BytesMessage;
import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.JMSSecurityException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentHashMap;

/** One half of what a JMS program and others do together. The Rust half is in tests/tests/interop/jms.rs. */
final class Shared {
    private static final int ROUNDS = 100;

    private Shared() {}

    /** RingMQ's and RocketMQ's clients read them. */
    static String toOthers(Rig rig) throws Exception {
        Session session = rig.session();
        MessageProducer producer = session.createProducer(session.createQueue("from-rust"));
        for (String body : List.of("small", "large ".repeat(2000))) {
            TextMessage message = session.createTextMessage(body);
            message.setStringProperty("region", "eu");
            message.setIntProperty("amount", body.length());
            producer.send(message);
            System.out.println("sent " + message.getJMSMessageID());
        }
        BytesMessage bytes = session.createBytesMessage();
        bytes.writeBytes("bytes".getBytes(StandardCharsets.UTF_8));
        bytes.setStringProperty("region", "eu");
        producer.send(bytes);
        System.out.println("sent " + bytes.getJMSMessageID());
        return "3 sent";
    }

    /** RingMQ's and RocketMQ's clients have sent two texts each. */
    static String fromOthers(Rig rig) throws Exception {
        Session session = rig.session();
        MessageConsumer consumer = session.createConsumer(session.createQueue("to-rust"));
        for (int i = 0; i < 4; i++) {
            Message message = Rig.next(consumer);
            System.out.println("received " + message.getJMSType() + "|" + message.getStringProperty("region") + "|"
                + Rig.deliveries(message) + "|" + Rig.text(message).length());
        }
        Rig.nothing(consumer);
        return "4 received";
    }

    /** The client gives up after two attempts. The Rust half looks for the dead letter. */
    static String deadLetter(Rig rig) throws Exception {
        Session session = rig.connect("jms.redeliveryPolicy.maxRedeliveries=1").createSession(Session.SESSION_TRANSACTED);
        Queue queue = session.createQueue(rig.name);
        Rig.send(session, queue, "poison", "next");
        session.commit();
        MessageConsumer consumer = session.createConsumer(queue);
        for (int attempt = 1; attempt <= 2; attempt++) {
            Rig.same("message", "poison", Rig.text(Rig.next(consumer)));
            session.rollback();
        }
        Rig.same("message after it", "next", Rig.text(Rig.next(consumer)));
        session.commit();
        Rig.nothing(consumer);
        return "2 sent, 1 received, 1 dead letter";
    }

    /** It is killed while it has these messages. */
    static String holds(Rig rig) throws Exception {
        Session session = rig.connect().createSession(Session.CLIENT_ACKNOWLEDGE);
        Queue queue = session.createQueue("held");
        Rig.send(session, queue, Rig.texts("", 50));
        Rig.take(session.createConsumer(queue), 20);
        System.out.println("it has them");
        Thread.sleep(Rig.PATIENCE_MS);
        return "nobody killed it";
    }

    static String inherits(Rig rig) throws Exception {
        Session session = rig.session();
        MessageConsumer consumer = session.createConsumer(session.createQueue("held"));
        Rig.same("messages", Rig.texts("", 50), Rig.sorted(Rig.take(consumer, 50)));
        Rig.nothing(consumer);
        return "50 received";
    }

    /** The broker is killed and started again when half of the messages are sent. */
    static String restart(Rig rig) throws Exception {
        return sendAndReceive(rig);
    }

    /** The gateway is killed when half of the messages are sent. The address has a second one. */
    static String takeOver(Rig rig) throws Exception {
        return sendAndReceive(rig);
    }

    private static String sendAndReceive(Rig rig) throws Exception {
        Set<String> received = ConcurrentHashMap.newKeySet();
        List<String> deliveries = Rig.list();
        start(() -> receive(rig, received, deliveries));

        Session session = rig.session();
        Rig.send(session, session.createQueue(rig.name + "-in"), Rig.texts("", ROUNDS));
        List<String> committed = Rig.list();
        Thread transactions = start(() -> transact(rig, committed));

        MessageProducer producer = session.createProducer(session.createQueue(rig.name));
        Set<String> sent = new TreeSet<>();
        int failures = 0;
        for (int i = 0; i < 400; i++) {
            String text = String.format("%03d", i);
            while (true) {
                try {
                    producer.send(session.createTextMessage(text));
                    break;
                } catch (JMSException away) {
                    failures++;
                    Rig.check(failures < 1_000, "no message can be sent: " + away);
                    Thread.sleep(20);
                }
            }
            sent.add(text);
            if (i == 200) {
                System.out.println("half");
            }
        }
        Rig.eventually("all are received", () -> received.containsAll(sent));
        transactions.join(2 * Rig.PATIENCE_MS);
        Rig.check(!transactions.isAlive(), "the transactions do not end; committed are " + committed);
        return sent.size() + " sent, " + failures + " refused, " + deliveries.size() + " deliveries, " + whole(session, rig.name, committed);
    }

    private static Thread start(Runnable work) {
        Thread thread = new Thread(work);
        thread.setDaemon(true);
        thread.start();
        return thread;
    }

    private static void receive(Rig rig, Set<String> received, List<String> deliveries) {
        try {
            Session session = rig.connect().createSession(Session.CLIENT_ACKNOWLEDGE);
            MessageConsumer consumer = session.createConsumer(session.createQueue(rig.name));
            while (true) {
                Message message = consumer.receive();
                if (message == null) {
                    return;
                }
                deliveries.add(Rig.text(message));
                try {
                    message.acknowledge();
                    received.add(Rig.text(message));
                } catch (JMSException away) {
                    // It comes again.
                }
            }
        } catch (JMSException closed) {
            // In the end.
        }
    }

    /** Makes five messages of each that it gets, in one transaction. */
    private static void transact(Rig rig, List<String> committed) {
        try {
            Session session = rig.connect().createSession(Session.SESSION_TRANSACTED);
            MessageConsumer consumer = session.createConsumer(session.createQueue(rig.name + "-in"));
            MessageProducer producer = session.createProducer(session.createQueue(rig.name + "-out"));
            while (committed.size() < ROUNDS) {
                try {
                    // A gateway that was killed keeps its messages for 30 s.
                    Message message = consumer.receive(45_000);
                    if (message == null) {
                        // The client was not told of one commit.
                        return;
                    }
                    String text = Rig.text(message);
                    for (int part = 0; part < 5; part++) {
                        producer.send(session.createTextMessage(text + " " + part));
                    }
                    session.commit();
                    committed.add(text);
                } catch (JMSException undone) {
                    try {
                        session.rollback();
                    } catch (JMSException away) {
                        // It has ended already.
                    }
                }
            }
        } catch (JMSException error) {
            error.printStackTrace();
        }
    }

    /** Each transaction is there once and with all of its messages, or not at all. */
    private static String whole(Session session, String name, List<String> committed) throws Exception {
        Rig.check(committed.size() >= ROUNDS - 1, "only " + committed.size() + " transactions are committed");
        MessageConsumer consumer = session.createConsumer(session.createQueue(name + "-out"));
        Map<String, List<String>> parts = new TreeMap<>();
        for (Message message; (message = consumer.receive(5_000)) != null; ) {
            String[] words = Rig.text(message).split(" ");
            parts.computeIfAbsent(words[0], transaction -> new ArrayList<>()).add(words[1]);
        }
        Map<String, List<String>> wrong = new TreeMap<>(parts);
        wrong.values().removeIf(found -> Rig.sorted(found).equals(List.of("0", "1", "2", "3", "4")));
        Rig.same("transactions that are there in part or twice", Map.of(), wrong);
        Rig.check(parts.keySet().containsAll(committed), "committed are " + committed + ", and there are " + parts.keySet());
        return committed.size() + " of " + ROUNDS + " commits answered, " + parts.size() + " transactions there, each whole and once";
    }

    /** A user without a rule for one queue, a wrong password, and nobody. */
    static String secured(Rig rig) throws Exception {
        Session session = rig.session();
        Queue queue = session.createQueue(rig.name);
        Rig.send(session, queue, "x");
        Rig.same("message", List.of("x"), Rig.take(session.createConsumer(queue), 1));
        Queue secrets = session.createQueue("secrets");
        Rig.refused(JMSSecurityException.class, "sending without a rule", () -> {
            Rig.send(session, secrets, "x");
            return null;
        });
        Rig.refused(JMSSecurityException.class, "consuming without a rule", () -> session.createConsumer(secrets));
        String user = System.getenv("INTEROP_USER");
        Rig.refused(JMSSecurityException.class, "a wrong password", () -> rig.connectWith(null, user, "wrong"));
        Rig.refused(JMSSecurityException.class, "nobody", () -> rig.connectWith(null, null, null));
        Rig.send(session, queue, "y");
        return "2 sent, 4 refused";
    }

    /** The address has the certificates. */
    static String tls(Rig rig) throws Exception {
        Connection connection = rig.connect();
        Session session = connection.createSession();
        Queue queue = session.createQueue(rig.name);
        Rig.send(session, queue, Rig.texts("", 50));
        Rig.same("messages", Rig.texts("", 50), Rig.take(session.createConsumer(queue), 50));
        return "50 sent, 50 received";
    }
}

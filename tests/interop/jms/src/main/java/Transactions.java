import jakarta.jms.Connection;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.Topic;
import java.util.ArrayList;
import java.util.List;

final class Transactions {
    private Transactions() {}

    /** Several sends and receipts count together. */
    static String commit(Rig rig) throws Exception {
        Connection connection = rig.connect();
        Session session = connection.createSession(Session.SESSION_TRANSACTED);
        Session other = rig.session();
        Queue in = other.createQueue(rig.name + "-in");
        Queue[] out = {other.createQueue(rig.name + "-a"), other.createQueue(rig.name + "-b")};
        Topic topic = other.createTopic(rig.name + "-topic");
        MessageConsumer[] seen = {other.createConsumer(out[0]), other.createConsumer(out[1]), other.createConsumer(topic)};
        Rig.send(other, in, Rig.texts("", 10));
        MessageConsumer consumer = session.createConsumer(in);
        for (int part = 0; part < 2; part++) {
            List<String> taken = Rig.take(consumer, 5);
            Rig.same("messages", Rig.texts("", 10).subList(5 * part, 5 * part + 5), taken);
            Rig.send(session, out[0], taken);
            Rig.send(session, out[1], taken);
            Rig.send(session, topic, taken);
            for (MessageConsumer early : seen) {
                Rig.nothing(early);
            }
            session.commit();
            for (MessageConsumer late : seen) {
                Rig.same("messages after the commit", taken, Rig.take(late, 5));
            }
        }
        connection.close();
        Rig.nothing(other.createConsumer(in));
        return "2 commits with 5 receipts and 15 sends each";
    }

    /** Prefetched messages do not overtake one that is rolled back. */
    static String rollbackOrder(Rig rig) throws Exception {
        Session session = rig.connect().createSession(Session.SESSION_TRANSACTED);
        Queue queue = session.createQueue(rig.name);
        List<String> sent = Rig.texts("", 100);
        Rig.send(session, queue, sent);
        session.commit();
        MessageConsumer consumer = session.createConsumer(queue);
        for (int from = 0; from < 100; from += 25) {
            Rig.take(consumer, 1);
            session.rollback();
            Rig.same("messages after a rollback", sent.subList(from, from + 25), Rig.take(consumer, 25));
            session.commit();
        }
        return "100 sent, 4 rollbacks";
    }

    /** A delivery delay applies in a transaction. */
    static String delayed(Rig rig) throws Exception {
        Session session = rig.connect().createSession(Session.SESSION_TRANSACTED);
        Queue queue = session.createQueue(rig.name);
        MessageProducer producer = session.createProducer(queue);
        producer.setDeliveryDelay(1_000);
        Message sent = session.createTextMessage("later");
        producer.send(sent);
        session.commit();
        Message received = Rig.next(session.createConsumer(queue));
        Rig.same("JMSDeliveryTime", sent.getJMSDeliveryTime(), received.getJMSDeliveryTime());
        Rig.same("whether it is early", false, System.currentTimeMillis() < sent.getJMSDeliveryTime());
        session.commit();
        return "1 delayed";
    }

    /** What was sent is gone, and what was received is redelivered. */
    static String rollback(Rig rig) throws Exception {
        Session session = rig.connect().createSession(Session.SESSION_TRANSACTED);
        Session other = rig.session();
        Queue in = other.createQueue(rig.name + "-in");
        Queue out = other.createQueue(rig.name + "-out");
        List<String> sent = Rig.texts("", 10);
        Rig.send(other, in, sent);
        MessageConsumer consumer = session.createConsumer(in);
        for (int attempt = 1; attempt <= 4; attempt++) {
            List<String> taken = new ArrayList<>();
            for (int i = 0; i < 10; i++) {
                Message message = Rig.next(consumer);
                taken.add(Rig.text(message));
                Rig.same("JMSXDeliveryCount of " + Rig.text(message), attempt, Rig.deliveries(message));
            }
            Rig.same("messages of attempt " + attempt, sent, taken);
            Rig.send(session, out, "attempt " + attempt);
            if (attempt < 4) {
                session.rollback();
            } else {
                session.commit();
            }
        }
        Rig.nothing(consumer);
        MessageConsumer seen = other.createConsumer(out);
        Rig.same("committed messages", List.of("attempt 4"), Rig.take(seen, 1));
        Rig.nothing(seen);
        return "10 sent, 40 deliveries, 3 rollbacks, 1 commit";
    }

    /** From one queue to another, with a failure now and then: each message arrives once. */
    static String transfer(Rig rig) throws Exception {
        Session session = rig.connect().createSession(Session.SESSION_TRANSACTED);
        Session other = rig.session();
        Queue in = other.createQueue(rig.name + "-in");
        Queue out = other.createQueue(rig.name + "-out");
        List<String> sent = Rig.texts("", 40);
        Rig.send(other, in, sent);
        MessageConsumer consumer = session.createConsumer(in);
        MessageProducer producer = session.createProducer(out);
        int commits = 0;
        int rollbacks = 0;
        while (commits < 40) {
            producer.send(Rig.next(consumer));
            if ((commits + rollbacks) % 4 == 3) {
                session.rollback();
                rollbacks++;
            } else {
                session.commit();
                commits++;
            }
        }
        MessageConsumer seen = other.createConsumer(out);
        Rig.same("messages", sent, Rig.sorted(Rig.take(seen, 40)));
        Rig.nothing(seen);
        Rig.nothing(consumer);
        return "40 moved with 40 commits and " + rollbacks + " rollbacks";
    }

    /** A connection that ends takes its transaction with it. */
    static String abandoned(Rig rig) throws Exception {
        Session other = rig.session();
        Queue in = other.createQueue(rig.name + "-in");
        Queue out = other.createQueue(rig.name + "-out");
        Rig.send(other, in, Rig.texts("", 10));
        Connection connection = rig.connect();
        Session session = connection.createSession(Session.SESSION_TRANSACTED);
        Rig.take(session.createConsumer(in), 10);
        Rig.send(session, out, Rig.texts("", 10));
        connection.close();
        Rig.nothing(other.createConsumer(out));
        MessageConsumer again = other.createConsumer(in);
        Rig.same("messages", Rig.texts("", 10), Rig.sorted(Rig.take(again, 10)));
        Rig.nothing(again);
        return "10 redelivered, 10 sends undone";
    }

    static String manyInOne(Rig rig) throws Exception {
        Session session = rig.connect().createSession(Session.SESSION_TRANSACTED);
        Session other = rig.session();
        Queue in = other.createQueue(rig.name + "-in");
        Queue out = other.createQueue(rig.name + "-out");
        List<String> sent = Rig.texts("", 500);
        Rig.send(session, in, sent);
        session.commit();
        MessageConsumer consumer = session.createConsumer(in);
        Rig.send(session, out, Rig.take(consumer, 500));
        session.commit();
        MessageConsumer seen = other.createConsumer(out);
        Rig.same("messages", sent, Rig.take(seen, 500));
        Rig.nothing(seen);
        Rig.nothing(consumer);
        return "2 commits, with 500 sends, and with 500 receipts and sends";
    }
}

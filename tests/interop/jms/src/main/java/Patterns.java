import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TemporaryQueue;
import jakarta.jms.TransactionRolledBackException;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/** What frameworks and ordinary programs do with several features together. */
final class Patterns {
    private Patterns() {}

    /** Threads open and close sessions and consumers of one connection, as listener containers do. */
    static String churn(Rig rig) throws Exception {
        Connection connection = rig.connect();
        Callable<Void> work = () -> {
            for (int i = 0; i < 25; i++) {
                Session session = connection.createSession();
                session.createConsumer(session.createQueue(rig.name)).close();
                session.close();
            }
            return null;
        };
        ExecutorService threads = Executors.newFixedThreadPool(4);
        for (Future<Void> done : threads.invokeAll(Collections.nCopies(4, work))) {
            done.get();
        }
        threads.shutdown();
        return "100 sessions";
    }

    /** A send in a transaction is not answered at once. So the commit fails if a message was refused. */
    static String spoiled(Rig rig) throws Exception {
        Session session = rig.connect().createSession(Session.SESSION_TRANSACTED);
        Queue queue = session.createQueue(rig.name);
        Rig.send(session, queue, "before");
        try {
            session.createProducer(queue).send(session.createTextMessage("x".repeat(5 << 20)));
        } catch (JMSException early) {
            // The client may hear of it before the commit.
        }
        Rig.refused(TransactionRolledBackException.class, "the commit", () -> {
            session.commit();
            return null;
        });
        Rig.nothing(rig.session().createConsumer(queue));
        return "1 transaction refused";
    }

    /** A temporary queue takes answers of a transaction, and keeps what a browser has seen. */
    static String temporaryQueue(Rig rig) throws Exception {
        Session session = rig.session();
        TemporaryQueue answers = session.createTemporaryQueue();
        Session answering = rig.connect().createSession(Session.SESSION_TRANSACTED);
        MessageProducer producer = answering.createProducer(answers);
        for (String text : Rig.texts("", 5)) {
            producer.send(answering.createTextMessage(text));
        }
        answering.commit();
        List<?> seen = Collections.list((java.util.Enumeration<?>) session.createBrowser(answers).getEnumeration());
        Rig.same("browsed", 5, seen.size());
        MessageConsumer consumer = session.createConsumer(answers);
        Rig.same("messages", Rig.texts("", 5), Rig.take(consumer, 5));
        return "5 browsed, 5 received";
    }
}

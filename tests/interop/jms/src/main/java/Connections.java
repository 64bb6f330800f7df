import jakarta.jms.Connection;
import jakarta.jms.InvalidClientIDException;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TemporaryQueue;
import jakarta.jms.TemporaryTopic;
import jakarta.jms.TextMessage;
import java.util.ArrayList;
import java.util.List;

final class Connections {
    private Connections() {}

    /** Two clients ask a service, and each gets its own answers. */
    static String requestReply(Rig rig) throws Exception {
        Session service = rig.session();
        Queue queue = service.createQueue(rig.name);
        List<String> failures = Rig.list();
        MessageProducer answers = service.createProducer(null);
        service.createConsumer(queue).setMessageListener(request -> {
            try {
                TextMessage answer = service.createTextMessage("re: " + Rig.text(request));
                answer.setJMSCorrelationID(request.getJMSMessageID());
                answers.send(request.getJMSReplyTo(), answer);
            } catch (Exception error) {
                failures.add(error.toString());
            }
        });
        Session[] clients = {rig.session(), rig.session()};
        List<TemporaryQueue> replies = new ArrayList<>();
        List<MessageConsumer> consumers = new ArrayList<>();
        for (Session client : clients) {
            replies.add(client.createTemporaryQueue());
            consumers.add(client.createConsumer(replies.get(replies.size() - 1)));
        }
        for (int i = 0; i < 50; i++) {
            for (int client = 0; client < 2; client++) {
                TextMessage request = clients[client].createTextMessage(client + "-" + i);
                request.setJMSReplyTo(replies.get(client));
                MessageProducer producer = clients[client].createProducer(queue);
                producer.send(request);
                producer.close();
                Message answer = consumers.get(client).receive(Rig.PATIENCE_MS);
                Rig.check(answer != null, "no answer to request " + i + "; the service says " + failures);
                Rig.same("answer", "re: " + client + "-" + i, Rig.text(answer));
                Rig.same("JMSCorrelationID", request.getJMSMessageID(), answer.getJMSCorrelationID());
            }
        }
        Rig.same("failures of the service", List.of(), failures);
        for (int client = 0; client < 2; client++) {
            Rig.nothing(consumers.get(client));
            consumers.get(client).close();
            replies.get(client).delete();
        }
        return "100 requests, 100 answers";
    }

    static String temporaryTopic(Rig rig) throws Exception {
        Connection connection = rig.connect();
        Session session = connection.createSession();
        TemporaryTopic topic = session.createTemporaryTopic();
        MessageConsumer[] consumers = {session.createConsumer(topic), connection.createSession().createConsumer(topic)};
        Rig.send(rig.session(), topic, Rig.texts("", 20));
        for (MessageConsumer consumer : consumers) {
            Rig.same("messages", Rig.texts("", 20), Rig.take(consumer, 20));
            Rig.nothing(consumer);
            consumer.close();
        }
        topic.delete();
        return "20 sent, 40 received";
    }

    /** Only one connection at a time may have a client id. */
    static String clientId(Rig rig) throws Exception {
        String name = "client of " + rig.name;
        Connection first = rig.connectAs(name);
        Rig.refused(InvalidClientIDException.class, "a second connection", () -> rig.connectAs(name));
        // The first one is not disturbed.
        Session session = first.createSession();
        Queue queue = session.createQueue(rig.name);
        Rig.send(session, queue, "x");
        Rig.same("message", List.of("x"), Rig.take(session.createConsumer(queue), 1));
        first.close();
        rig.connectAs(name).createSession().close();
        return "1 refused, 2 accepted";
    }

    /** Clients of other protocols are sent away at once, and XA is not offered. */
    static String unsupported(Rig rig) throws Exception {
        java.net.URI at = java.net.URI.create(rig.address);
        List<String> greetings = List.of("AMQP\0\0\11\1", "\0\0\1\0\1ActiveMQ", "CONNECT\naccept-version:1.2\n\n\0");
        for (String greeting : greetings) {
            try (java.net.Socket socket = new java.net.Socket(at.getHost(), at.getPort())) {
                socket.setSoTimeout((int) Rig.PATIENCE_MS);
                socket.getOutputStream().write(greeting.getBytes());
                // The standard wants that the server names the protocol that it has.
                String answer = new String(socket.getInputStream().readAllBytes());
                Rig.same("the answer names AMQP 1.0", true, answer.startsWith("AMQP"));
            }
        }
        Rig.same("XA", false, rig.connect() instanceof jakarta.jms.XAConnection);
        return greetings.size() + " protocols refused";
    }

    static String manySessions(Rig rig) throws Exception {
        Connection connection = rig.connect("jms.prefetchPolicy.all=1");
        List<String> received = Rig.list();
        List<Session> sessions = new ArrayList<>();
        for (int i = 0; i < 100; i++) {
            Session session = connection.createSession();
            sessions.add(session);
            session.createConsumer(session.createQueue(rig.name)).setMessageListener(message -> {
                try {
                    received.add(Rig.text(message));
                } catch (JMSException error) {
                    received.add(error.toString());
                }
            });
        }
        Connection senders = rig.connect();
        for (int i = 0; i < 100; i++) {
            Session session = senders.createSession();
            sessions.add(session);
            Rig.send(session, session.createQueue(rig.name), String.format("%03d", i));
        }
        Rig.eventually("100 messages", () -> received.size() >= 100);
        for (Session session : sessions) {
            session.close();
        }
        Rig.same("messages", Rig.texts("", 100), Rig.sorted(received));
        return "200 sessions, 100 sent, 100 received";
    }

    /** One producer for many destinations. */
    static String anonymousProducer(Rig rig) throws Exception {
        Session session = rig.session();
        MessageProducer producer = session.createProducer(null);
        List<MessageConsumer> consumers = new ArrayList<>();
        for (int i = 0; i < 5; i++) {
            var to = i == 4 ? session.createTopic(rig.name + i) : session.createQueue(rig.name + i);
            consumers.add(session.createConsumer(to));
            for (String text : Rig.texts("to " + i + "-", 10)) {
                producer.send(to, session.createTextMessage(text));
            }
        }
        for (int i = 0; i < 5; i++) {
            Rig.same("messages", Rig.texts("to " + i + "-", 10), Rig.take(consumers.get(i), 10));
            Rig.nothing(consumers.get(i));
        }
        return "50 sent to 5 destinations, 50 received";
    }

    /** Empty frames keep a connection on which nothing happens. */
    static String idle(Rig rig) throws Exception {
        List<String> failures = Rig.list();
        Connection connection = rig.connect("amqp.idleTimeout=4000");
        connection.setExceptionListener(error -> failures.add(error.toString()));
        Session session = connection.createSession();
        Queue queue = session.createQueue(rig.name);
        MessageConsumer consumer = session.createConsumer(queue);
        Rig.same("message of an empty queue", null, consumer.receive(9_000));
        Rig.send(session, queue, "x");
        Rig.same("message", List.of("x"), Rig.take(consumer, 1));
        Rig.same("failures", List.of(), failures);
        return "9 s without a message";
    }
}

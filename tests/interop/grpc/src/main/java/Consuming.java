import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Collectors;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.FilterExpressionType;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;

final class Consuming {
    private Consuming() {}

    /** Two members share the messages, and each message comes once with all that it has. */
    static void push(Rig rig) throws Exception {
        List<MessageView> received = Rig.list();
        FilterExpression paid = new FilterExpression("paid || refunded");
        for (int member = 0; member < 2; member++) {
            rig.push(paid, message -> {
                received.add(message);
                return ConsumeResult.SUCCESS;
            });
        }
        Producer producer = rig.producer(null);
        for (int i = 0; i < 100; i++) {
            String tag = i % 2 == 0 ? "paid" : i % 3 == 0 ? "refunded" : "open";
            producer.send(rig.message(String.format("%02d", i)).setTag(tag).setKeys("k" + i, "all")
                .addProperty("region", "eu").build());
        }
        Rig.eventually("67 messages", () -> received.size() >= 67);
        Rig.same(67, Rig.bodies(received).size());
        MessageView first = received.stream().filter(message -> Rig.body(message).equals("00")).findFirst().get();
        Rig.same(Optional.of("paid"), first.getTag());
        Rig.same(List.of("k0", "all"), List.copyOf(first.getKeys()));
        Rig.same(Map.of("region", "eu"), first.getProperties());
        Rig.same(1, first.getDeliveryAttempt());
    }

    /** A function on the broker reads small and large bodies. */
    static void function(Rig rig) throws Exception {
        Producer producer = rig.producer(null);
        String small = "x".repeat(99), large = "y".repeat(20479);
        for (String body : List.of(small + "b", large + "b", small + "a", large + "a")) {
            producer.send(rig.message(body).build());
        }
        SimpleConsumer consumer = rig.simple(new FilterExpression("ends_in('a')", FilterExpressionType.SQL92));
        Map<String, Integer> attempts = new ConcurrentHashMap<>();
        while (attempts.size() < 2) {
            for (MessageView message : consumer.receive(16, Duration.ofSeconds(30))) {
                attempts.put(Rig.body(message), message.getDeliveryAttempt());
                consumer.ack(message);
            }
        }
        Rig.same(Map.of(small + "a", 1, large + "a", 1), attempts);
    }

    /** Single messages, with an expression. One is wanted again, and comes with its next attempt. */
    static void simple(Rig rig) throws Exception {
        Producer producer = rig.producer(null);
        for (int amount : new int[] {50, 150, 250}) {
            producer.send(rig.message("" + amount).addProperty("amount", "" + amount).build());
        }
        SimpleConsumer consumer = rig.simple(new FilterExpression("amount > 100", FilterExpressionType.SQL92));
        Map<String, Integer> attempts = new ConcurrentHashMap<>();
        while (attempts.size() < 2 || attempts.get("150") < 2) {
            for (MessageView message : consumer.receive(16, Duration.ofSeconds(30))) {
                String body = Rig.body(message);
                attempts.put(body, message.getDeliveryAttempt());
                if (body.equals("150") && message.getDeliveryAttempt() == 1) {
                    consumer.changeInvisibleDuration(message, Duration.ofSeconds(10));
                    consumer.changeInvisibleDuration(message, Duration.ofMillis(1));
                } else {
                    consumer.ack(message);
                }
            }
        }
        Rig.same(Map.of("150", 2, "250", 1), attempts);
    }

    /** Single messages, with a tag. */
    static void simpleTag(Rig rig) throws Exception {
        Producer producer = rig.producer(null);
        for (String tag : List.of("open", "paid")) {
            producer.send(rig.message(tag).setTag(tag).build());
        }
        SimpleConsumer consumer = rig.simple(new FilterExpression("paid"));
        List<MessageView> received = List.of();
        while (received.isEmpty()) {
            received = consumer.receive(16, Duration.ofSeconds(30));
        }
        Rig.same(List.of("paid"), received.stream().map(Rig::body).collect(Collectors.toList()));
        consumer.ack(received.get(0));
    }

    /** Messages of a group come one after the other, also when one has to be tried again. */
    static void fifo(Rig rig) throws Exception {
        List<MessageView> received = Rig.list();
        Map<String, Boolean> failed = new ConcurrentHashMap<>();
        rig.push(FilterExpression.SUB_ALL, message -> {
            if (Rig.body(message).endsWith("2") && failed.put(Rig.body(message), true) == null) {
                return ConsumeResult.FAILURE;
            }
            received.add(message);
            return ConsumeResult.SUCCESS;
        });
        Producer producer = rig.producer(null);
        for (int i = 0; i < 5; i++) {
            for (String group : List.of("a", "b", "c")) {
                producer.send(rig.message(group + i).setMessageGroup(group).build());
            }
        }
        Rig.eventually("15 messages", () -> received.size() >= 15);
        for (String group : List.of("a", "b", "c")) {
            synchronized (received) {
                List<String> own = received.stream().filter(message -> message.getMessageGroup().get().equals(group))
                    .map(Rig::body).collect(Collectors.toList());
                Rig.same(List.of(group + 0, group + 1, group + 2, group + 3, group + 4), own);
            }
        }
    }

    /** The group allows two attempts. The Rust half looks for the dead letter. */
    static void deadLetter(Rig rig) throws Exception {
        List<Integer> attempts = Rig.list();
        rig.push(FilterExpression.SUB_ALL, message -> {
            attempts.add(message.getDeliveryAttempt());
            return ConsumeResult.FAILURE;
        });
        rig.producer(null).send(rig.message("poison").setKeys("k").build());
        Rig.eventually("two attempts", () -> attempts.size() == 2);
        Rig.same(List.of(1, 2), attempts);
    }

    /** The next message of the message group follows the dead letter. */
    static void fifoDeadLetter(Rig rig) throws Exception {
        List<String> received = Rig.list();
        rig.push(FilterExpression.SUB_ALL, message -> {
            received.add(Rig.body(message));
            return Rig.body(message).equals("poison") ? ConsumeResult.FAILURE : ConsumeResult.SUCCESS;
        });
        Producer producer = rig.producer(null);
        producer.send(rig.message("poison").setMessageGroup("g").build());
        producer.send(rig.message("next").setMessageGroup("g").build());
        Rig.eventually("the next message", () -> received.contains("next"));
        Rig.same(List.of("poison", "poison", "next"), received);
    }
}

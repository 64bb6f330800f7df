import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.impl.factory.MQClientInstance;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/** What push consumers observe. */
final class Consuming {
    private Consuming() {}

    /** Together the messages exceed a frame, unless they are compressed. */
    static void large(Scene scene) throws Exception {
        DefaultMQProducer producer = scene.producer();
        for (int number = 0; number < 20; number++) {
            producer.send(scene.message("{\"a\":1} ".repeat(1 << 17)), scene.queue(0));
        }
        List<MessageExt> received = scene.consumed(Scene.SECOND);
        Scene.until(() -> received.size() >= 20);
        scene.saw("whole messages", received.stream().filter(one -> one.getBody().length == 1 << 20).count());
    }

    /** One object is sent three times, so all messages have one id. An orderly consumer gives up the second. */
    static void giveUp(Scene scene) throws Exception {
        DefaultMQProducer producer = scene.producer();
        Message message = scene.message("");
        for (String body : List.of("first", "second", "third")) {
            message.setBody(body.getBytes());
            producer.send(message, scene.queue(0));
        }
        List<String> seen = new CopyOnWriteArrayList<>();
        DefaultMQPushConsumer consumer = scene.consumer(Scene.FIRST);
        consumer.setMaxReconsumeTimes(2);
        consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
            seen.add(Scene.body(messages.get(0)));
            context.setSuspendCurrentQueueTimeMillis(200);
            boolean fails = Scene.body(messages.get(0)).equals("second");
            return fails ? ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT : ConsumeOrderlyStatus.SUCCESS;
        });
        consumer.start();
        // After 3 s on a busy machine, the client would send its dead letter again.
        consumer.getDefaultMQPushConsumerImpl().getmQClientFactory().getDefaultMQProducer().setSendMsgTimeout(30_000);
        Scene.until(() -> seen.contains("third"));
        scene.saw("deliveries", seen.subList(0, Math.min(seen.size(), 8)));
        scene.saw("dead letters", Scene.bodies(scene.stored("%DLQ%" + scene.name, 1)));
    }

    /** A second orderly consumer joins at another gateway while the first is busy in every queue. */
    static void orderly(Scene scene) throws Exception {
        DefaultMQProducer producer = scene.producer();
        for (int number = 0; number < 8; number++) {
            producer.send(scene.message(String.valueOf(number)), scene.queue(number % 4));
        }
        Set<Integer> busy = ConcurrentHashMap.newKeySet();
        Set<String> done = ConcurrentHashMap.newKeySet();
        AtomicBoolean mayFinish = new AtomicBoolean();
        AtomicBoolean overlaps = new AtomicBoolean();
        for (int address : new int[] {Scene.FIRST, Scene.SECOND}) {
            DefaultMQPushConsumer consumer = scene.consumer(address);
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                overlaps.compareAndSet(false, !busy.add(messages.get(0).getQueueId()));
                try {
                    Scene.until(mayFinish::get);
                } catch (InterruptedException error) {
                    throw new IllegalStateException(error);
                }
                done.add(Scene.body(messages.get(0)));
                busy.remove(messages.get(0).getQueueId());
                return ConsumeOrderlyStatus.SUCCESS;
            });
            consumer.start();
            Scene.until(() -> busy.size() == 4);
            if (address == Scene.SECOND) {
                MQClientInstance client = consumer.getDefaultMQPushConsumerImpl().getmQClientFactory();
                Scene.until(() -> client.findConsumerIdList(scene.name, scene.name).size() == 2);
                client.doRebalance();
                scene.saw("queues of the second", consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl()
                    .getProcessQueueTable().keySet().stream().filter(queue -> queue.getTopic().equals(scene.name)).count());
            }
        }
        mayFinish.set(true);
        Scene.until(() -> done.size() == 8);
        scene.saw("consumed", done.size());
        scene.saw("two consumers in one queue", overlaps.get());
    }

    /** Consumers at two gateways divide the queues. */
    static void share(Scene scene) throws Exception {
        List<DefaultMQPushConsumer> both = List.of(scene.consumer(Scene.FIRST), scene.consumer(Scene.SECOND));
        for (DefaultMQPushConsumer consumer : both) {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> ConsumeConcurrentlyStatus.CONSUME_SUCCESS);
            consumer.start();
        }
        // A consumer gives its queues up one by one, so it can have two before it has the right ones.
        Scene.until(() -> {
            List<Integer> first = queues(scene, both.get(0));
            List<Integer> second = queues(scene, both.get(1));
            return first.size() == 2 && second.size() == 2 && first.stream().noneMatch(second::contains);
        });
        scene.saw("together", both.stream().map(consumer -> queues(scene, consumer).toString()).sorted().toList());
        both.get(0).shutdown();
        Scene.until(() -> queues(scene, both.get(1)).size() == 4);
        scene.saw("alone", queues(scene, both.get(1)));
    }

    private static List<Integer> queues(Scene scene, DefaultMQPushConsumer consumer) {
        return consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable().keySet().stream()
            .filter(queue -> queue.getTopic().equals(scene.name)).map(queue -> queue.getQueueId()).sorted().toList();
    }

    /** A tool at one gateway resets a group that consumes at the other. */
    static void reset(Scene scene) throws Exception {
        DefaultMQProducer producer = scene.producer();
        for (int number = 0; number < 3; number++) {
            producer.send(scene.message(String.valueOf(number)), scene.queue(0));
        }
        List<MessageExt> received = scene.consumed(Scene.SECOND);
        Scene.until(() -> received.size() >= 3);
        MQClientInstance tool = producer.getDefaultMQProducerImpl().getmQClientFactory();
        String broker = tool.findBrokerAddressInPublish("broker-a");
        tool.getMQClientAPIImpl().invokeBrokerToResetOffset(broker, scene.name, scene.name, 0, true, 30_000);
        Scene.until(() -> received.size() >= 6);
        scene.saw("consumed", Scene.bodies(received));
    }

    static void attempts(Scene scene, int maxReconsumeTimes) throws Exception {
        scene.producer().send(new Message(scene.name, "tag", "key", "poison".getBytes()));
        AtomicInteger deliveries = new AtomicInteger();
        DefaultMQPushConsumer consumer = scene.consumer(Scene.FIRST);
        consumer.setMaxReconsumeTimes(maxReconsumeTimes);
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            deliveries.set(messages.get(0).getReconsumeTimes() + 1);
            context.setDelayLevelWhenNextConsume(1);
            return ConsumeConcurrentlyStatus.RECONSUME_LATER;
        });
        consumer.start();
        MessageExt dead = scene.stored("%DLQ%" + scene.name, 1).get(0);
        scene.saw("deliveries", deliveries.get());
        scene.saw("dead letter", List.of(Scene.body(dead), dead.getTags(), dead.getKeys(), dead.getProperty("RETRY_TOPIC")));
        scene.saw("its reconsumeTimes", dead.getReconsumeTimes());
        scene.saw("it names its origin", dead.getProperty("ORIGIN_MESSAGE_ID") != null);
    }
}

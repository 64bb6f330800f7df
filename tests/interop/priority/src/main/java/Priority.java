import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageConst;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** For each name server in the input, prints a line with what clients observe of priorities in its cluster. */
public final class Priority {
    private static final int QUEUES = 5;

    private Priority() {}

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String names = input.readLine(); names != null; names = input.readLine()) {
            System.out.println("=" + observe(names));
        }
        Runtime.getRuntime().halt(0);
    }

    private static String observe(String names) throws Exception {
        DefaultMQAdminExt admin = new DefaultMQAdminExt(60_000);
        admin.setNamesrvAddr(names);
        admin.start();
        var broker = admin.examineBrokerClusterInfo().getBrokerAddrTable().values().iterator().next();
        for (String type : List.of("PRIORITY", "NORMAL")) {
            TopicConfig config = new TopicConfig(type, QUEUES, QUEUES, 6);
            config.setAttributes(new HashMap<>(Map.of("+message.type", type)));
            admin.createAndUpdateTopicConfig(broker.selectBrokerAddr(), config);
        }
        String type = admin.examineTopicConfig(broker.selectBrokerAddr(), "PRIORITY").getAttributes().get("message.type");
        admin.shutdown();

        DefaultMQProducer producer = new DefaultMQProducer("priority");
        producer.setNamesrvAddr(names);
        producer.setSendMsgTimeout(30_000);
        producer.start();
        List<Integer> queues = new ArrayList<>();
        int[] priorities = {0, 3, 7, 1, 4, 2, 0, 3, 1, 2};
        for (int priority : priorities) {
            queues.add(send(producer, new MessageQueue("PRIORITY", broker.getBrokerName(), 1), priority, message -> {}));
        }
        MessageQueue normal = new MessageQueue("NORMAL", broker.getBrokerName(), 1);
        List<Integer> others = List.of(
            send(producer, normal, 3, message -> {}),
            send(producer, normal, 3, message -> message.setDelayTimeLevel(18)),
            send(producer, normal, 3, message -> MessageAccessor.putProperty(message, MessageConst.PROPERTY_SHARDING_KEY, "k")));
        producer.shutdown();
        return "type " + type + "; queues " + queues + "; normal, delayed, ordered " + others + "; popped " + pop(names, priorities.length);
    }

    /** Returns the queue that has stored the message. */
    private static int send(DefaultMQProducer producer, MessageQueue queue, int priority, Consumer<Message> change) throws Exception {
        Message message = new Message(queue.getTopic(), new byte[1]);
        message.setPriority(priority);
        change.accept(message);
        return producer.send(message, queue).getMessageQueue().getQueueId();
    }

    private static List<Integer> pop(String names, int count) throws Exception {
        BlockingQueue<Integer> received = new LinkedBlockingQueue<>();
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("priority");
        consumer.setNamesrvAddr(names);
        consumer.setClientRebalance(false);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeThreadMin(1);
        consumer.setConsumeThreadMax(1);
        consumer.setPopBatchNums(1);
        consumer.subscribe("PRIORITY", "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> received.add(message.getPriority()));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        List<Integer> popped = new ArrayList<>();
        while (popped.size() < count && !popped.contains(null)) {
            popped.add(received.poll(60, TimeUnit.SECONDS));
        }
        consumer.shutdown();
        return popped;
    }
}

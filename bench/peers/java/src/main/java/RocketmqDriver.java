import java.util.function.Consumer;
import java.util.stream.Stream;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageQueue;

/** RocketMQ's Java client. The argument is the address of the name server. */
@SuppressWarnings("deprecation") // The producer's admin calls save a dependency on rocketmq-tools.
public final class RocketmqDriver implements Driver {
    private final DefaultMQProducer producer = new DefaultMQProducer("peers");

    private RocketmqDriver(String address) throws MQClientException {
        producer.setNamesrvAddr(address);
        producer.setSendMsgTimeout(30_000);
        producer.setRetryTimesWhenSendFailed(0);
        producer.start();
    }

    public static void main(String[] arguments) throws MQClientException {
        new Generator(new RocketmqDriver(arguments[0])).serve();
    }

    @Override
    public void create(String topic) throws Exception {
        // The broker may not have registered itself or the topic yet.
        for (int tries = 0;; tries++) {
            try {
                producer.createTopic(producer.getCreateTopicKey(), topic, QUEUES, null);
                producer.fetchPublishMessageQueues(topic);
                return;
            } catch (MQClientException error) {
                if (tries == 1200) {
                    throw error;
                }
                Thread.sleep(100);
            }
        }
    }

    /** Sends block: an asynchronous one would pass through two more thread pools. */
    @Override
    public int threads(int inFlight) {
        return inFlight;
    }

    @Override
    public void send(String topic, byte[] body, int batch, Runnable acknowledged) throws Exception {
        SendResult result = batch == 1
                ? producer.send(new Message(topic, body))
                : producer.send(Stream.generate(() -> new Message(topic, body)).limit(batch).toList());
        if (result.getSendStatus() != SendStatus.SEND_OK) {
            throw new IllegalStateException(result.toString());
        }
        acknowledged.run();
    }

    @Override
    public long stored(String topic) throws MQClientException {
        long messages = 0;
        for (MessageQueue queue : producer.fetchPublishMessageQueues(topic)) {
            messages += producer.maxOffset(queue);
        }
        return messages;
    }

    @Override
    public AutoCloseable consume(String topic, Consumer<byte[]> received) throws MQClientException {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(topic);
        consumer.setNamesrvAddr(producer.getNamesrvAddr());
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        consumer.setConsumeThreadMin(4);
        consumer.setConsumeThreadMax(4);
        // The defaults pull 32 messages at a time, and pause for 50 ms when 1 000 are waiting.
        consumer.setPullBatchSize(256);
        consumer.setConsumeMessageBatchMaxSize(256);
        consumer.setPullThresholdForQueue(10_000);
        consumer.setConsumeConcurrentlyMaxSpan(65_535);
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> received.accept(message.getBody()));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        return consumer::shutdown;
    }
}

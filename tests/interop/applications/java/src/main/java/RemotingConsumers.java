import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;

/** The push consumers of the remoting protocol. */
final class RemotingConsumers {
    private RemotingConsumers() {}

    static AutoCloseable start() throws MQClientException {
        var consumer = new DefaultMQPushConsumer(Instance.GROUP);
        consumer.setNamesrvAddr(Instance.ADDRESS);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeThreadMin(Instance.CONCURRENCY);
        consumer.setConsumeThreadMax(Instance.CONCURRENCY);
        consumer.subscribe(Instance.TOPIC, Instance.TAGS);
        if (!Instance.HAS_DEFAULTS) {
            consumer.setMaxReconsumeTimes(Instance.ATTEMPTS - 1);
            consumer.setPollNameServerInterval(3000);
            consumer.setHeartbeatBrokerInterval(3000);
            consumer.setAwaitTerminationMillisWhenShutdown(5000);
        }
        if (Instance.KIND.equals("JavaOrderly")) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> Instance.handle(messages.get(0).getBody()[0])
                ? ConsumeOrderlyStatus.SUCCESS : ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT);
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> Instance.handle(messages.get(0).getBody()[0])
                ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS : ConsumeConcurrentlyStatus.RECONSUME_LATER);
        }
        try {
            consumer.start();
        } catch (MQClientException error) {
            consumer.shutdown();
            throw error;
        }
        Instance.record("\"Subscribed\"");
        return consumer::shutdown;
    }
}

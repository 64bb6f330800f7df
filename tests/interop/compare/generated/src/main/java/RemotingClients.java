import java.util.Map;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.impl.MQClientAPIImpl;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.common.message.MessageRequestMode;
import org.apache.rocketmq.remoting.protocol.ResponseCode;
import org.apache.rocketmq.remoting.protocol.subscription.CustomizedRetryPolicy;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;

/** Administration, the producer of all scenarios and the consumer of each, with the remoting protocol. */
final class RemotingClients {
    private static final int TIMEOUT_MS = 30_000;

    private final DefaultMQProducer producer = new DefaultMQProducer("generated");
    private final MQClientAPIImpl admin;
    private final String broker;
    private final String ofConsumers;

    RemotingClients(String first, String second) throws Exception {
        ofConsumers = second;
        producer.setNamesrvAddr(first);
        producer.setSendMsgTimeout(TIMEOUT_MS);
        producer.setMqClientApiTimeout(TIMEOUT_MS);
        producer.setRetryTimesWhenSendFailed(0);
        producer.setPollNameServerInterval(Integer.MAX_VALUE);
        producer.start();
        admin = producer.getDefaultMQProducerImpl().getMqClientFactory().getMQClientAPIImpl();
        broker = admin.getTopicRouteInfoFromNameServer("default", TIMEOUT_MS).getBrokerDatas().get(0).selectBrokerAddr();
        // It keeps the consumers' connections open between scenarios.
        shared(new DefaultMQProducer("idle")).start();
    }

    /** Consumers share one client instance, which soon notices new groups and retry topics. */
    private <T extends ClientConfig> T shared(T client) {
        client.setNamesrvAddr(ofConsumers);
        client.setInstanceName("consumers");
        client.setEnableStreamRequestType(false);
        client.setHeartbeatBrokerInterval(2000);
        client.setPollNameServerInterval(10_000);
        client.setMqClientApiTimeout(TIMEOUT_MS);
        return client;
    }

    void create(Scenario scenario) throws Exception {
        SubscriptionGroupConfig group = new SubscriptionGroupConfig();
        group.setGroupName(scenario.name);
        group.setConsumeMessageOrderly(scenario.isOrderly);
        group.setRetryMaxTimes(scenario.retries);
        group.getGroupRetryPolicy().setCustomizedRetryPolicy(new CustomizedRetryPolicy(new long[] {scenario.backoffMs()}));
        admin.createSubscriptionGroup(broker, group, TIMEOUT_MS);
        for (String name : scenario.topics()) {
            Scenario.TopicType type = name.equals(scenario.name) ? scenario.type : scenario.secondType;
            TopicConfig topic = new TopicConfig(name, 1, 1, 6);
            topic.setAttributes(type == Scenario.TopicType.UNTYPED ? Map.of() : Map.of("+message.type", type.name()));
            admin.createTopic(broker, "TBW102", topic, TIMEOUT_MS);
            if (scenario.consumer == Scenario.ConsumerKind.POP) {
                admin.setMessageRequestMode(broker, name, scenario.name, MessageRequestMode.POP, 0, TIMEOUT_MS);
            }
            Compare.await(() -> hasRoute(name));
        }
    }

    private boolean hasRoute(String topic) throws Exception {
        try {
            return admin.getTopicRouteInfoFromNameServer(topic, TIMEOUT_MS) != null;
        } catch (MQClientException unknown) {
            return false;
        }
    }

    long deadLetters(Scenario scenario) throws Exception {
        try {
            var queues = admin.getTopicStatsInfo(broker, "%DLQ%" + scenario.name, TIMEOUT_MS).getOffsetTable().values();
            return queues.stream().mapToLong(queue -> queue.getMaxOffset()).sum();
        } catch (MQBrokerException error) {
            if (error.getResponseCode() != ResponseCode.TOPIC_NOT_EXIST) {
                throw error;
            }
            return 0;
        }
    }

    void send(Scenario scenario, Scenario.Item item) throws Exception {
        Message message = new Message(scenario.topicOf(item), item.tag(), new byte[] {(byte) item.number()});
        message.putUserProperty("amount", String.valueOf(item.amount()));
        if (item.group() != null) {
            MessageAccessor.putProperty(message, "__SHARDINGKEY", item.group());
        }
        item.delays().forEach((key, value) -> {
            long base = key.equals("TIMER_DELIVER_MS") ? System.currentTimeMillis() : 0;
            MessageAccessor.putProperty(message, key, String.valueOf(base + value));
        });
        // If its lock for routes is busy, the client would choose among the queues of the template topic.
        producer.send(message, new MessageQueue(message.getTopic(), "broker-a", 0));
    }

    AutoCloseable consume(Scenario scenario, Journal journal) throws Exception {
        var selector = scenario.hasSql() ? MessageSelector.bySql(scenario.expression()) : MessageSelector.byTag(scenario.expression());
        if (scenario.consumer == Scenario.ConsumerKind.LITE_PULL) {
            var consumer = shared(new DefaultLitePullConsumer(scenario.name));
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            for (String topic : scenario.topics()) {
                consumer.subscribe(topic, selector);
            }
            consumer.start();
            return Compare.polling(() -> consumer.poll(1000).forEach(message -> journal.consume(message.getBody()[0])), consumer::shutdown);
        }
        var consumer = shared(new DefaultMQPushConsumer(scenario.name));
        for (String topic : scenario.topics()) {
            consumer.subscribe(topic, selector);
        }
        boolean isLong = scenario.failure == Scenario.Failure.LONG_BACKOFF;
        consumer.setClientRebalance(scenario.consumer != Scenario.ConsumerKind.POP);
        // An orderly listener is suspended for 30 s at most.
        consumer.setMaxReconsumeTimes(isLong ? -1 : scenario.retries);
        consumer.setSuspendCurrentQueueTimeMillis(scenario.backoffMs());
        if (scenario.consumer == Scenario.ConsumerKind.ORDERLY) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> journal.consume(messages.get(0).getBody()[0])
                ? ConsumeOrderlyStatus.SUCCESS : ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT);
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                context.setDelayLevelWhenNextConsume(isLong ? Scenario.LONG_LEVEL : 1);
                return journal.consume(messages.get(0).getBody()[0])
                    ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS : ConsumeConcurrentlyStatus.RECONSUME_LATER;
            });
        }
        consumer.start();
        return consumer::shutdown;
    }
}

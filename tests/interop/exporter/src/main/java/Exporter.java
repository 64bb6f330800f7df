import java.util.Map;
import java.util.Set;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.PullStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.MixAll;
import org.apache.rocketmq.common.admin.ConsumeStats;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.common.protocol.ResponseCode;
import org.apache.rocketmq.common.protocol.body.Connection;
import org.apache.rocketmq.common.protocol.body.ConsumerConnection;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/**
 * One round of what rocketmq-exporter 0.0.3 collects, with the classes that it is built on:
 * {@code Exporter NAMESRV}. The exporter itself is in no registry. It logs most errors and leaves out
 * the figures; here, they end the program.
 */
public final class Exporter {
    private static final String TOPIC = "exported";
    private static final String GROUP = "exported-group";
    private static final int MESSAGES = 20;

    public static void main(String[] args) throws Exception {
        // Threads of the clients would keep the program alive after a failure.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        DefaultMQProducer producer = new DefaultMQProducer("exported-producer");
        producer.setNamesrvAddr(args[0]);
        producer.setSendMsgTimeout(30_000);
        producer.start();
        for (int number = 0; number < MESSAGES; number++) {
            producer.send(new Message(TOPIC, ("body " + number).getBytes()));
        }
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(GROUP);
        consumer.setNamesrvAddr(args[0]);
        consumer.subscribe(TOPIC, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) ->
            ConsumeConcurrentlyStatus.CONSUME_SUCCESS);
        consumer.start();

        DefaultMQAdminExt admin = new DefaultMQAdminExt(10_000);
        admin.setNamesrvAddr(args[0]);
        admin.setInstanceName("exporter");
        admin.start();
        // Offsets are committed every 5 s.
        while (behind(admin) != 0) {
            Thread.sleep(100);
        }
        int topics = collectTopics(admin);
        for (var broker : admin.examineBrokerClusterInfo().getBrokerAddrTable().values()) {
            String address = broker.getBrokerAddrs().get(MixAll.MASTER_ID);
            Map<String, String> figures = admin.fetchBrokerRuntimeStats(address).getTable();
            check(Long.parseLong(figures.get("msgPutTotalTodayNow")) >= MESSAGES, "messages in " + figures);
            var producers = admin.getAllProducerInfo(address).getData();
            check(producers.get("exported-producer").size() == 1, "the producer in " + producers.keySet());
        }
        admin.shutdown();
        consumer.shutdown();
        producer.shutdown();
        System.out.println("ok exporter (" + topics + " topics)");
        System.exit(0);
    }

    private static long behind(DefaultMQAdminExt admin) throws Exception {
        try {
            return admin.examineConsumeStats(GROUP, TOPIC).computeTotalDiff();
        } catch (org.apache.rocketmq.client.exception.MQClientException error) {
            // The consumer has not asked for a queue yet.
            check(error.getResponseCode() == 206, error.toString());
            return -1;
        }
    }

    private static int collectTopics(DefaultMQAdminExt admin) throws Exception {
        DefaultMQPullConsumer reader = new DefaultMQPullConsumer(MixAll.TOOLS_CONSUMER_GROUP);
        reader.setNamesrvAddr(admin.getNamesrvAddr());
        reader.start();
        Set<String> topics = admin.fetchAllTopicList().getTopicList();
        check(topics.contains(TOPIC) && topics.contains(MixAll.getRetryTopic(GROUP)), "topics in " + topics);
        for (String topic : topics) {
            check(!admin.examineTopicStats(topic).getOffsetTable().isEmpty(), "queues of " + topic);
            if (topic.startsWith(MixAll.RETRY_GROUP_TOPIC_PREFIX) || topic.startsWith(MixAll.DLQ_GROUP_TOPIC_PREFIX)) {
                continue;
            }
            String address = admin.examineTopicRouteInfo(topic).getBrokerDatas().get(0).selectBrokerAddr();
            for (String figure : new String[] {"TOPIC_PUT_NUMS", "TOPIC_PUT_SIZE"}) {
                count(admin, address, figure, topic);
            }
            for (String group : admin.queryTopicConsumeByWho(topic).getGroupList()) {
                for (String figure : new String[] {"GROUP_GET_NUMS", "GROUP_GET_SIZE", "SNDBCK_PUT_NUMS"}) {
                    count(admin, address, figure, topic + "@" + group);
                }
                collectGroup(admin, reader, topic, group);
            }
        }
        check(count(admin, admin.examineTopicRouteInfo(TOPIC).getBrokerDatas().get(0).selectBrokerAddr(),
            "TOPIC_PUT_NUMS", TOPIC) == MESSAGES, "messages of the last minute");
        reader.shutdown();
        return topics.size();
    }

    /** Without an answer, the exporter has no figure. */
    private static long count(DefaultMQAdminExt admin, String address, String figure, String key) throws Exception {
        try {
            return admin.viewBrokerStatsData(address, figure, key).getStatsMinute().getSum();
        } catch (MQClientException error) {
            check(error.getResponseCode() == ResponseCode.SYSTEM_ERROR, figure + ": " + error);
            return 0;
        }
    }

    private static void collectGroup(DefaultMQAdminExt admin, DefaultMQPullConsumer reader, String topic,
        String group) throws Exception {
        ConsumerConnection online = admin.examineConsumerConnectionInfo(group);
        check(online.getMessageModel() != null, "the model of " + group);
        for (Connection client : online.getConnectionSet()) {
            check(client.getClientAddr().contains(":"), "an address in " + client.getClientAddr());
            var info = admin.getConsumerRunningInfo(group, client.getClientId(), false);
            check(info.getStatusTable().containsKey(topic), topic + " in " + info.getStatusTable().keySet());
        }
        ConsumeStats stats = admin.examineConsumeStats(group, topic);
        for (var queue : stats.getOffsetTable().entrySet()) {
            MessageQueue place = queue.getKey();
            long last = queue.getValue().getConsumerOffset() - 1;
            if (last >= 0) {
                PullStatus pulled = reader.pull(place, "*", last, 1).getPullStatus();
                check(pulled == PullStatus.FOUND, place + " " + last + ": " + pulled);
            }
        }
    }

    private static void check(boolean holds, String what) {
        if (!holds) {
            throw new AssertionError(what);
        }
    }
}

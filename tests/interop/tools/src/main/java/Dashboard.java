import java.util.Set;
import java.util.concurrent.CountDownLatch;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.MixAll;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.protocol.body.CMResult;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/**
 * What the pages of rocketmq-dashboard 2.1 ask, with the classes that it is built on:
 * {@code Dashboard NAMESRV}. The dashboard itself is in no registry. It uses the port for clients with
 * {@code vipChannelEnabled}.
 */
public final class Dashboard {
    private static final String TOPIC = "shown";
    private static final String GROUP = "shown-group";
    private static final int MESSAGES = 10;

    public static void main(String[] args) throws Exception {
        DefaultMQAdminExt admin = new DefaultMQAdminExt(10_000);
        admin.setNamesrvAddr(args[0]);
        admin.setInstanceName("dashboard");
        admin.setVipChannelEnabled(true);
        admin.start();

        // The page of the cluster.
        var cluster = admin.examineBrokerClusterInfo();
        String address = cluster.getBrokerAddrTable().values().iterator().next().getBrokerAddrs().get(MixAll.MASTER_ID);
        for (String rate : admin.fetchBrokerRuntimeStats(address).getTable().get("getTotalTps").split(" ")) {
            Double.parseDouble(rate);
        }
        check(!admin.getBrokerConfig(address).isEmpty(), "settings");

        // The pages of topics and groups.
        admin.createAndUpdateTopicConfig(address, new TopicConfig(TOPIC, 4, 4));
        SubscriptionGroupConfig group = new SubscriptionGroupConfig();
        group.setGroupName(GROUP);
        admin.createAndUpdateSubscriptionGroupConfig(address, group);
        check(admin.examineTopicConfig(address, TOPIC).getWriteQueueNums() == 4, "queues of the topic");
        check(admin.getAllSubscriptionGroup(address, 10_000).getSubscriptionGroupTable().containsKey(GROUP), "the group");
        check(admin.getAllTopicConfig(address, 10_000).getTopicConfigTable().containsKey(TOPIC), "the topic");
        check(admin.fetchAllTopicList().getTopicList().contains(TOPIC), "the topic in the list");

        DefaultMQProducer producer = new DefaultMQProducer("shown-producer");
        producer.setNamesrvAddr(args[0]);
        producer.setSendMsgTimeout(30_000);
        producer.start();
        String id = null;
        for (int number = 0; number < MESSAGES; number++) {
            id = producer.send(new Message(TOPIC, "tag", "key-" + number, "body".getBytes())).getMsgId();
        }
        CountDownLatch consumed = new CountDownLatch(MESSAGES + 1);
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(GROUP);
        consumer.setNamesrvAddr(args[0]);
        consumer.subscribe(TOPIC, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> consumed.countDown());
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        while (consumed.getCount() > 1) {
            Thread.sleep(10);
        }
        check(admin.examineTopicStats(TOPIC).getOffsetTable().size() == 4, "queues with offsets");
        check(admin.queryTopicConsumeByWho(TOPIC).getGroupList().contains(GROUP), "the group of the topic");
        while (admin.examineConsumeStats(GROUP).computeTotalDiff() != 0) {
            Thread.sleep(100);
        }
        var connections = admin.examineConsumerConnectionInfo(GROUP);
        String client = connections.getConnectionSet().iterator().next().getClientId();
        check(connections.getSubscriptionTable().containsKey(TOPIC), "the subscription");
        check(!admin.getConsumerRunningInfo(GROUP, client, true).getMqTable().isEmpty(), "queues of the consumer");
        check(admin.examineProducerConnectionInfo("shown-producer", TOPIC).getConnectionSet().size() == 1, "the producer");

        // The page of messages.
        long end = System.currentTimeMillis() + 60_000;
        MessageExt found = admin.queryMessage(TOPIC, "key-3", 64, 0, end).getMessageList().get(0);
        check(found.getKeys().equals("key-3"), "a message by its key");
        MessageExt message = admin.viewMessage(TOPIC, id);
        check(message.getMsgId().equals(id), "a message by its id");
        check(!admin.messageTrackDetail(message).isEmpty(), "who consumed it");
        var again = admin.consumeMessageDirectly(GROUP, client, TOPIC, id);
        check(again.getConsumeResult() == CMResult.CR_SUCCESS && consumed.getCount() == 0, "consumed again: " + again);

        consumer.shutdown();
        admin.resetOffsetByTimestamp(TOPIC, GROUP, 0, true);
        check(admin.examineConsumeStats(GROUP, TOPIC).computeTotalDiff() == MESSAGES, "the group was moved");
        admin.deleteSubscriptionGroup(address, GROUP, true);
        admin.deleteTopicInBroker(Set.of(address), TOPIC);
        admin.deleteTopicInNameServer(Set.of(args[0]), TOPIC);
        check(!admin.fetchAllTopicList().getTopicList().contains(TOPIC), "the topic is deleted");
        producer.shutdown();
        admin.shutdown();
        System.out.println("ok dashboard");
        System.exit(0);
    }

    private static void check(boolean holds, String what) {
        if (!holds) {
            throw new AssertionError(what);
        }
    }
}

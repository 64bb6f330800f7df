import java.util.List;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageQueue;

/** What programs observe that choose their offsets themselves. */
final class Reading {
    private Reading() {}

    /** Sends five messages to queue 0. */
    private static DefaultMQPullConsumer filled(Scene scene) throws Exception {
        DefaultMQProducer producer = scene.producer();
        for (int number = 0; number < 5; number++) {
            Message message = scene.message(String.valueOf(number));
            message.setTags(number % 2 == 0 ? "even" : "odd");
            message.putUserProperty("number", String.valueOf(number));
            producer.send(message, scene.queue(0));
        }
        scene.stored(scene.name, 5);
        return scene.reader();
    }

    private static Object shown(PullResult pulled) {
        Object bodies = pulled.getMsgFoundList() == null ? List.of() : Scene.bodies(pulled.getMsgFoundList());
        return List.of(pulled.getPullStatus(), pulled.getNextBeginOffset(), pulled.getMinOffset(), pulled.getMaxOffset(), bodies);
    }

    static void offsets(Scene scene) throws Exception {
        DefaultMQPullConsumer reader = filled(scene);
        MessageQueue queue = scene.queue(0);
        scene.saw("bounds", List.of(reader.minOffset(queue), reader.maxOffset(queue), reader.maxOffset(scene.queue(1))));
        for (long offset : new long[] {3, 5, 6, 99}) {
            scene.tried("pull from " + offset, () -> shown(reader.pull(queue, "*", offset, 32)));
        }
        scene.tried("pull of two", () -> shown(reader.pull(queue, "*", 0, 2)));
        scene.tried("pull from an empty queue", () -> shown(reader.pull(scene.queue(1), "*", 0, 32)));
        scene.tried("pull beyond an empty queue", () -> shown(reader.pull(scene.queue(1), "*", 4, 32)));
        scene.tried("pull from a queue that the topic lacks", () -> shown(reader.pull(scene.queue(9), "*", 0, 32)));
        scene.tried("pull from no topic", () -> shown(reader.pull(new MessageQueue(scene.name + "-none", "broker-a", 0), "*", 0, 32)));
        scene.tried("offset of 1970", () -> reader.searchOffset(queue, 1));
        scene.tried("offset of tomorrow", () -> reader.searchOffset(queue, System.currentTimeMillis() + 86_400_000));
        scene.tried("offset of a new group", () -> reader.fetchConsumeOffset(queue, true));
    }

    static void rewind(Scene scene) throws Exception {
        DefaultMQPullConsumer reader = filled(scene);
        reader.pull(scene.queue(0), "*", 0, 1);
        for (long offset : new long[] {5, 2, 4}) {
            reader.getOffsetStore().updateConsumeOffsetToBroker(scene.queue(0), offset, false);
            scene.saw("after a commit of " + offset, scene.reader().fetchConsumeOffset(scene.queue(0), true));
        }
    }

    static void lookup(Scene scene) throws Exception {
        DefaultMQProducer producer = scene.producer();
        SendResult sent = producer.send(new Message(scene.name, "", "key", "found".getBytes()));
        Scene.until(() -> !producer.queryMessage(scene.name, "key", 8, 0, Long.MAX_VALUE).getMessageList().isEmpty());
        scene.tried("by id", () -> Scene.body(producer.viewMessage(scene.name, sent.getMsgId())));
        scene.tried("by offset id", () -> Scene.body(producer.viewMessage(scene.name, sent.getOffsetMsgId())));
        scene.tried("by another key", () -> producer.queryMessage(scene.name, "other", 8, 0, Long.MAX_VALUE).getMessageList());
        scene.tried("in another time", () -> producer.queryMessage(scene.name, "key", 8, 0, 1_000).getMessageList());
    }

    static void filters(Scene scene) throws Exception {
        DefaultMQPullConsumer reader = filled(scene);
        for (String tags : List.of("odd", "odd || other", "none")) {
            scene.tried("tags " + tags, () -> shown(reader.pull(scene.queue(0), tags, 0, 32)));
        }
        // A client sends SQL only to a broker whose version it knows from a heartbeat, which it skips during another.
        Scene.until(() -> {
            reader.getDefaultMQPullConsumerImpl().getRebalanceImpl().getmQClientFactory().sendHeartbeatToAllBrokerWithLock();
            return reader.pull(scene.queue(0), MessageSelector.bySql("number > 2"), 0, 32) != null;
        });
        for (String sql : List.of("number > 2", "TAGS = 'even' AND absent IS NULL", "absent = 'x'", "number >")) {
            scene.tried("SQL " + sql, () -> shown(reader.pull(scene.queue(0), MessageSelector.bySql(sql), 0, 32)));
        }
    }
}

import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;
import org.apache.rocketmq.client.QueryResult;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.RequestCallback;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.client.utils.MessageUtil;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.common.RemotingHelper;

/** What producers do. */
final class Producing {
    private Producing() {}

    /** The first lines that everybody writes. */
    static void snippet(String namesrv) throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer("DefaultProducer");
        producer.setNamesrvAddr(namesrv);
        Rig.raiseTimeouts(producer);
        producer.start();
        Message msg = new Message("BenchmarkTest", "TagA", "Hello RocketMQ".getBytes(RemotingHelper.DEFAULT_CHARSET));
        producer.sendOneway(msg);
        SendResult result = producer.send(msg);
        Rig.same(SendStatus.SEND_OK, result.getSendStatus());
        Rig.same(32, result.getOffsetMsgId().length());
        CountDownLatch called = new CountDownLatch(1);
        List<SendResult> results = Rig.list();
        producer.send(msg, new SendCallback() {
            @Override
            public void onSuccess(SendResult sent) {
                results.add(sent);
                called.countDown();
            }

            @Override
            public void onException(Throwable error) {
                error.printStackTrace();
                called.countDown();
            }
        });
        Rig.check(called.await(20, TimeUnit.SECONDS) && results.size() == 1, "the callback got no result");
        List<MessageExt> received = Rig.list();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "snippet");
        consumer.subscribe("BenchmarkTest", "*");
        consumer.registerMessageListener(Rig.into(received));
        consumer.start();
        Rig.eventually("one-way, waiting and callback", () -> received.size() >= 3);
        consumer.shutdown();
        producer.shutdown();
    }

    static void batch(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "batch");
        List<Message> messages = new ArrayList<>();
        for (int i = 0; i < 20; i++) {
            Message message = Rig.message("batch", "t" + i, "b" + i);
            message.setKeys("k" + i);
            messages.add(message);
        }
        SendResult result = producer.send(messages);
        Rig.same(20, result.getOffsetMsgId().split(",").length);
        Rig.same(20, result.getMsgId().split(",").length);
        List<MessageExt> received = Rig.list();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "batch");
        consumer.subscribe("batch", "*");
        consumer.registerMessageListener(Rig.into(received));
        consumer.start();
        Rig.eventually("the batch", () -> Rig.bodies(received).size() == 20);
        Set<Integer> queues = received.stream().map(MessageExt::getQueueId).collect(Collectors.toSet());
        Rig.same(1, queues.size());
        // Each of the returned ids finds its message.
        String[] ids = result.getOffsetMsgId().split(",");
        for (int i : new int[] {0, 7, 19}) {
            Rig.same("b" + i, Rig.body(view(producer, "batch", ids[i])));
        }
        consumer.shutdown();
        producer.shutdown();
    }

    @SuppressWarnings("deprecation")
    private static MessageExt view(DefaultMQProducer producer, String topic, String id) throws Exception {
        return producer.viewMessage(topic, id);
    }

    /** The client compresses large bodies by itself. */
    static void compressed(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "compressed");
        String body = "a line that repeats itself\n".repeat(4000);
        SendResult sent = producer.send(Rig.message("compressed", "", body));
        Rig.same(body, Rig.body(view(producer, "compressed", sent.getOffsetMsgId())));
        producer.shutdown();
    }

    static void delayed(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "delayed");
        Message message = Rig.message("delayed", "", "later");
        message.setDelayTimeLevel(1);
        producer.send(message);
        List<MessageExt> received = Rig.list();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "delayed");
        consumer.subscribe("delayed", "*");
        consumer.registerMessageListener(Rig.into(received));
        consumer.start();
        Rig.eventually("the delayed message", () -> !received.isEmpty());
        MessageExt first = received.get(0);
        Rig.check(first.getStoreTimestamp() - first.getBornTimestamp() >= 900, "it came too early");
        consumer.shutdown();
        producer.shutdown();
    }

    static void transaction(String namesrv) throws Exception {
        TransactionMQProducer producer = new TransactionMQProducer("transaction");
        producer.setNamesrvAddr(namesrv);
        Rig.raiseTimeouts(producer);
        Set<String> checked = ConcurrentHashMap.newKeySet();
        producer.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return (LocalTransactionState) argument;
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                checked.add(Rig.body(message));
                return LocalTransactionState.COMMIT_MESSAGE;
            }
        });
        producer.start();
        send(producer, "committed", LocalTransactionState.COMMIT_MESSAGE);
        send(producer, "dropped", LocalTransactionState.ROLLBACK_MESSAGE);
        send(producer, "asked for", LocalTransactionState.UNKNOW);
        List<MessageExt> received = Rig.list();
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "transaction");
        consumer.subscribe("transaction", "*");
        consumer.registerMessageListener(Rig.into(received));
        consumer.start();
        Rig.eventually("two committed messages", () -> Rig.bodies(received).size() == 2);
        Rig.same(List.of("asked for", "committed"), Rig.bodies(received));
        Rig.same(Set.of("asked for"), checked);
        consumer.shutdown();
        producer.shutdown();
    }

    private static void send(TransactionMQProducer producer, String body, LocalTransactionState end) throws Exception {
        Message message = Rig.message("transaction", "", body);
        message.putUserProperty("CHECK_IMMUNITY_TIME_IN_SECONDS", "1");
        Rig.same(end, producer.sendMessageInTransaction(message, end).getLocalTransactionState());
    }

    @SuppressWarnings("deprecation")
    static void lookup(String namesrv) throws Exception {
        DefaultMQProducer producer = Rig.producer(namesrv, "lookup");
        Message message = Rig.message("lookup", "tag", "find me");
        message.setKeys("order-17 customer-4");
        message.putUserProperty("region", "eu");
        message.setFlag(7);
        SendResult sent = producer.send(message);
        for (String id : List.of(sent.getOffsetMsgId(), sent.getMsgId())) {
            MessageExt found = producer.viewMessage("lookup", id);
            Rig.same("find me", new String(found.getBody(), StandardCharsets.UTF_8));
            Rig.same(sent.getMsgId(), found.getMsgId());
            Rig.same("eu", found.getUserProperty("region"));
            Rig.same("tag", found.getTags());
            Rig.same(7, found.getFlag());
        }
        long now = System.currentTimeMillis();
        QueryResult found = producer.queryMessage("lookup", "customer-4", 10, now - 3_600_000, now + 3_600_000);
        Rig.check(!found.getMessageList().isEmpty(), "no message has the key");
        producer.shutdown();
    }

    /** The consumer answers on the producer's own connection. */
    static void request(String namesrv) throws Exception {
        DefaultMQProducer replier = Rig.producer(namesrv, "request-replier");
        DefaultMQPushConsumer consumer = Rig.consumer(namesrv, "request");
        consumer.subscribe("request", "*");
        // The reply may be there before its sending has ended.
        consumer.setAwaitTerminationMillisWhenShutdown(10_000);
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            try {
                for (MessageExt question : messages) {
                    byte[] answer = (Rig.body(question) + "!").getBytes(StandardCharsets.UTF_8);
                    replier.send(MessageUtil.createReplyMessage(question, answer));
                }
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            } catch (Exception error) {
                error.printStackTrace();
                return ConsumeConcurrentlyStatus.RECONSUME_LATER;
            }
        });
        DefaultMQProducer producer = Rig.producer(namesrv, "request");
        List<String> replies = Rig.list();
        // The waiting form gives up too early in some releases, and this one first gets null.
        producer.request(Rig.message("request", "", "hello"), new RequestCallback() {
            @Override
            public void onSuccess(Message reply) {
                if (reply != null) {
                    replies.add(Rig.body(reply));
                }
            }

            @Override
            public void onException(Throwable error) {
                error.printStackTrace();
            }
        }, 60_000);
        // The topic exists now: before, the consumer would look for it every 30 s.
        consumer.start();
        Rig.eventually("the reply", () -> replies.size() == 1);
        Rig.same("hello!", replies.get(0));
        consumer.shutdown();
        replier.shutdown();
        producer.shutdown();
    }
}

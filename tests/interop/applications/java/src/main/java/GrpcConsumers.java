import java.time.Duration;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageView;

/** The push consumer and the simple consumer of gRPC. */
final class GrpcConsumers {
    private static final AtomicBoolean HAS_SUBSCRIBED = new AtomicBoolean();

    private GrpcConsumers() {}

    /** Starts a push consumer, or runs a simple consumer until the instance is to stop. */
    static AutoCloseable start() throws ClientException, InterruptedException {
        var provider = ClientServiceProvider.loadService();
        var configuration = ClientConfiguration.newBuilder().setEndpoints(Instance.ADDRESS).enableSsl(false).build();
        var filters = Map.of(Instance.TOPIC, new FilterExpression(Instance.TAGS));
        if (Instance.KIND.equals("GrpcPush")) {
            var consumer = provider.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(Instance.GROUP)
                .setSubscriptionExpressions(filters).setConsumptionThreadCount(Instance.CONCURRENCY)
                .setMessageListener(message -> {
                    recordSubscribed();
                    return Instance.handle(message.getBody().get(0)) ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE;
                })
                .build();
            Instance.record("\"Listening\"");
            return consumer;
        }
        var consumer = provider.newSimpleConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(Instance.GROUP)
            .setSubscriptionExpressions(filters).setAwaitDuration(Duration.ofSeconds(2)).build();
        Instance.record("\"Listening\"");
        while (Instance.STOP.getCount() > 0) {
            try {
                receive(consumer);
            } catch (ClientException | RuntimeException error) {
                Instance.recordError(error);
                Thread.sleep(500);
            }
        }
        return consumer;
    }

    private static void receive(SimpleConsumer consumer) throws ClientException {
        var messages = consumer.receive(Instance.number("APP_RECEIVE_MAX"), Duration.ofSeconds(Instance.HAS_DEFAULTS ? 30 : 10));
        recordSubscribed();
        for (MessageView message : messages) {
            int number = message.getBody().get(0);
            if (Instance.handle(number)) {
                consumer.ack(message);
                Instance.record("{\"Acked\":" + number + "}");
            } else if (Instance.hangsAt(number)) {
                return;
            } else {
                consumer.changeInvisibleDuration(message, Duration.ofMillis(Instance.number("APP_BACKOFF_MS")));
            }
        }
    }

    /** A response proves that the filter has reached the brokers. */
    private static void recordSubscribed() {
        if (!HAS_SUBSCRIBED.getAndSet(true)) {
            Instance.record("\"Subscribed\"");
        }
    }
}

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.FilterExpressionType;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/** The producer of all scenarios and the consumer of each, with gRPC. */
final class GrpcClients {
    private static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();

    private final Producer producer;
    private final ClientConfiguration ofConsumers;

    GrpcClients(String first, String second) throws Exception {
        producer = PROVIDER.newProducerBuilder().setClientConfiguration(at(first)).setMaxAttempts(1)
            .setTransactionChecker(half -> TransactionResolution.UNKNOWN).build();
        ofConsumers = at(second);
    }

    private static ClientConfiguration at(String address) {
        return ClientConfiguration.newBuilder().setEndpoints(address).enableSsl(false).setRequestTimeout(Duration.ofSeconds(30)).build();
    }

    void send(Scenario scenario, Scenario.Item item) throws Exception {
        var message = PROVIDER.newMessageBuilder().setTopic(scenario.topicOf(item)).setBody(new byte[] {(byte) item.number()})
            .setTag(item.tag()).addProperty("amount", String.valueOf(item.amount()));
        switch (item.inSecondTopic() ? scenario.secondType : scenario.type) {
            case FIFO -> producer.send(message.setMessageGroup(item.group()).build());
            case DELAY -> producer.send(message.setDeliveryTimestamp(System.currentTimeMillis() + item.delayMs()).build());
            case TRANSACTION -> {
                var transaction = producer.beginTransaction();
                producer.send(message.build(), transaction);
                transaction.commit();
            }
            default -> producer.send(message.build());
        }
    }

    AutoCloseable consume(Scenario scenario, Journal journal) throws Exception {
        var kind = scenario.hasSql() ? FilterExpressionType.SQL92 : FilterExpressionType.TAG;
        Map<String, FilterExpression> filters = new HashMap<>();
        scenario.topics().forEach(topic -> filters.put(topic, new FilterExpression(scenario.expression(), kind)));
        if (scenario.consumer == Scenario.ConsumerKind.GRPC_PUSH) {
            return PROVIDER.newPushConsumerBuilder().setClientConfiguration(ofConsumers).setConsumerGroup(scenario.name)
                .setSubscriptionExpressions(filters)
                .setMessageListener(message -> journal.consume(message.getBody().get(0)) ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE)
                .build();
        }
        var consumer = PROVIDER.newSimpleConsumerBuilder().setClientConfiguration(ofConsumers).setConsumerGroup(scenario.name)
            .setSubscriptionExpressions(filters).setAwaitDuration(Duration.ofSeconds(1)).build();
        return Compare.polling(() -> {
            for (var message : consumer.receive(1, Duration.ofMillis(Scenario.LONG_MS))) {
                if (journal.consume(message.getBody().get(0))) {
                    consumer.ack(message);
                } else {
                    consumer.changeInvisibleDuration(message, Duration.ofMillis(scenario.backoffMs()));
                }
            }
        }, consumer::close);
    }
}

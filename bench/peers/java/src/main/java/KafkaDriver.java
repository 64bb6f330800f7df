import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** Kafka's Java client. The arguments are the address of a broker, and the number of replicas. */
public final class KafkaDriver implements Driver {
    private final Admin admin;
    private final KafkaProducer<byte[], byte[]> producer;
    private final KafkaConsumer<byte[], byte[]> offsets;
    private final String address;
    private final short replicas;

    private KafkaDriver(String address, short replicas) {
        this.replicas = replicas;
        this.address = address;
        admin = Admin.create(Map.of("bootstrap.servers", address));
        // The defaults delay a lone message by 5 ms, and flush a durable log for every 16 KiB.
        // The other producers are not idempotent either.
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", address,
                "acks", "all",
                "enable.idempotence", false,
                "linger.ms", 0,
                "batch.size", 1_000_000,
                "send.buffer.bytes", -1);
        producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        offsets = consumer();
    }

    public static void main(String[] arguments) {
        new Generator(new KafkaDriver(arguments[0], Short.parseShort(arguments[1]))).serve();
    }

    @Override
    public void create(String topic) throws Exception {
        admin.createTopics(List.of(new NewTopic(topic, QUEUES, replicas))).all().get();
        // This waits until each partition has a leader.
        stored(topic);
        producer.partitionsFor(topic);
    }

    @Override
    public void delete(String topic) throws Exception {
        admin.deleteTopics(List.of(topic)).all().get();
    }

    @Override
    public int threads(int inFlight) {
        return 1;
    }

    @Override
    public void send(String topic, byte[] body, int batch, Runnable acknowledged) {
        AtomicInteger left = new AtomicInteger(batch);
        Callback callback = (metadata, error) -> {
            if (error != null) {
                Generator.fail(error);
            } else if (left.decrementAndGet() == 0) {
                acknowledged.run();
            }
        };
        for (int i = 0; i < batch; i++) {
            producer.send(new ProducerRecord<>(topic, body), callback);
        }
    }

    @Override
    public long stored(String topic) {
        return offsets.endOffsets(partitions(topic)).values().stream().mapToLong(end -> end).sum();
    }

    @Override
    public AutoCloseable consume(String topic, Consumer<byte[]> received) {
        AtomicBoolean closed = new AtomicBoolean();
        Thread polling = Generator.spawn(() -> {
            try (KafkaConsumer<byte[], byte[]> consumer = consumer()) {
                consumer.assign(partitions(topic));
                consumer.seekToBeginning(partitions(topic));
                while (!closed.get()) {
                    consumer.poll(Duration.ofMillis(100)).forEach(record -> received.accept(record.value()));
                }
            }
        });
        return () -> {
            closed.set(true);
            polling.join();
        };
    }

    private KafkaConsumer<byte[], byte[]> consumer() {
        // Near the end of a backlog, a fetch of finished partitions holds up the others for as
        // long as it may wait: 500 ms by default.
        Map<String, Object> settings =
                Map.of("bootstrap.servers", address, "receive.buffer.bytes", -1, "fetch.max.wait.ms", 10);
        return new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
    }

    private static List<TopicPartition> partitions(String topic) {
        return IntStream.range(0, QUEUES).mapToObj(number -> new TopicPartition(topic, number)).toList();
    }
}

import java.util.function.Consumer;

/** The official client of a broker, as {@link Generator} uses it. */
interface Driver {
    int QUEUES = 8;

    /** Returns when the topic accepts messages. */
    void create(String topic) throws Exception;

    default void delete(String topic) throws Exception {
        throw new UnsupportedOperationException("delete " + topic);
    }

    /** How many threads keep this many sends in flight. */
    int threads(int inFlight);

    /** Sends a batch of equal messages, and calls back once all are acknowledged. */
    void send(String topic, byte[] body, int batch, Runnable acknowledged) throws Exception;

    /** The number of messages that the broker reports for the topic. */
    long stored(String topic) throws Exception;

    /** Passes on each body, from the start of the topic until the result is closed. */
    AutoCloseable consume(String topic, Consumer<byte[]> received) throws Exception;
}

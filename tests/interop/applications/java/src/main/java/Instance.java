import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.concurrent.CountDownLatch;

/**
 * One instance of a generated application. It checks nothing, and writes what it sees to standard error, which is the
 * journal. `tests/applications/tests/programs.rs` starts it, and a line on standard input stops it.
 */
public final class Instance {
    static final String KIND = System.getenv("APP_KIND");
    static final String ADDRESS = System.getenv("APP_ADDRESS");
    static final String TOPIC = System.getenv("APP_NAME");
    static final String GROUP = System.getenv("APP_GROUP");
    static final String TAGS = System.getenv("APP_TAGS");
    static final int CONCURRENCY = number("APP_CONCURRENCY");
    static final int ATTEMPTS = number("APP_ATTEMPTS");
    static final boolean HAS_DEFAULTS = ATTEMPTS == 0;
    static final CountDownLatch STOP = new CountDownLatch(1);

    private static final int INDEX = number("APP_INDEX");
    private static final int POISON = number("APP_POISON");
    private static final String POISON_EFFECT = System.getenv("APP_POISON_EFFECT");
    private static final FileOutputStream JOURNAL = new FileOutputStream(FileDescriptor.err);

    private Instance() {}

    public static void main(String[] args) throws Exception {
        new Thread(Instance::readInput).start();
        AutoCloseable consumer = null;
        while (consumer == null && STOP.getCount() > 0) {
            try {
                consumer = KIND.startsWith("Grpc") ? GrpcConsumers.start() : RemotingConsumers.start();
            } catch (Exception error) {
                recordError(error);
                Thread.sleep(1000);
            }
        }
        STOP.await();
        record("\"Closing\"");
        if (consumer != null) {
            consumer.close();
        }
        System.exit(0);
    }

    static int number(String variable) {
        return Integer.parseInt(System.getenv(variable));
    }

    static boolean hangsAt(int number) {
        return number == POISON && POISON_EFFECT.equals("Hangs");
    }

    /** The application's work. Returns whether the message is processed. */
    static boolean handle(int number) {
        record("{\"Began\":[" + number + "]}");
        String outcome;
        try {
            outcome = work(number);
        } catch (InterruptedException interrupted) {
            outcome = "Cancelled";
        }
        record("{\"Ended\":[[" + number + "],\"" + outcome + "\"]}");
        return outcome.equals("Processed");
    }

    /** Appends an event, which is given as JSON, with one write. */
    static void record(String event) {
        long ms = System.currentTimeMillis();
        String time = ms / 60_000 % 60 + ":" + ms / 1000 % 60 + "." + String.valueOf(1000 + ms % 1000).substring(1);
        try {
            JOURNAL.write(("[\"" + time + "\"," + INDEX + "," + event + "]\n").getBytes(StandardCharsets.UTF_8));
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    static void recordError(Exception error) {
        record("{\"Failed\":\"" + error.toString().replaceAll("[\"\\\\\\p{Cntrl}]", " ") + "\"}");
    }

    private static String work(int number) throws InterruptedException {
        Thread.sleep(number("APP_WORK_MS"));
        if (hangsAt(number)) {
            STOP.await();
            return "Cancelled";
        }
        if (number == POISON && POISON_EFFECT.equals("Kills")) {
            record("\"Crashing\"");
            Runtime.getRuntime().halt(1);
        }
        return number == POISON || Files.exists(Path.of(System.getenv("APP_OUTAGE_FILE"))) ? "Failed" : "Processed";
    }

    /** The end of the input means that the test has gone. */
    private static void readInput() {
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8)).lines().forEach(line -> STOP.countDown());
        Runtime.getRuntime().halt(1);
    }
}

import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.LongStream;

/** Executes the requests of {@code bench/src/goals/peers/protocol.rs}. Any error ends the process. */
final class Generator {
    private static final int CALLERS = 64;
    private static final int TIMEOUT_SECONDS = 120;
    private static final byte[] BODY = body();
    private final Driver driver;
    private LongStream.Builder latencies;

    interface Task {
        void run() throws Exception;
    }

    private record Done(long messages, long nanos) {}

    Generator(Driver driver) {
        this.driver = driver;
    }

    static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    static Thread spawn(Task task) {
        Thread thread = new Thread(() -> {
            try {
                task.run();
            } catch (Throwable error) {
                fail(error);
            }
        });
        thread.start();
        return thread;
    }

    void serve() {
        Scanner requests = new Scanner(System.in);
        while (requests.hasNextLine()) {
            try {
                latencies = LongStream.builder();
                Done done = execute(requests.nextLine().split(" "));
                StringBuilder line = new StringBuilder("RESULT " + done.messages + " " + done.nanos);
                latencies.build().forEach(latency -> line.append(' ').append(latency));
                System.out.println(line);
            } catch (Throwable error) {
                fail(error);
            }
        }
        System.exit(0);
    }

    private Done execute(String[] words) throws Exception {
        String topic = words[1];
        int[] numbers = Arrays.stream(words).skip(2).mapToInt(Integer::parseInt).toArray();
        return switch (words[0]) {
            case "create" -> {
                driver.create(topic);
                yield new Done(0, 0);
            }
            case "delete" -> {
                driver.delete(topic);
                yield new Done(0, 0);
            }
            case "stored" -> new Done(driver.stored(topic), 0);
            case "send" -> send(topic, numbers[0], numbers[1], numbers[2], numbers[3]);
            case "read" -> read(topic, numbers[0]);
            case "e2e" -> endToEnd(topic, numbers[0], numbers[1]);
            default -> throw new IllegalArgumentException(words[0]);
        };
    }

    private Done send(String topic, int callers, int batch, int millis, int messagesMax)
            throws Exception {
        Semaphore window = new Semaphore(callers);
        AtomicLong taken = new AtomicLong();
        AtomicLong acknowledged = new AtomicLong();
        long begun = System.nanoTime();
        inThreads(callers, () -> {
            while (System.nanoTime() - begun < millis * 1_000_000L
                    && taken.addAndGet(batch) <= messagesMax) {
                window.acquire();
                long sent = System.nanoTime();
                driver.send(topic, BODY, batch, () -> {
                    if (callers == 1) {
                        note(System.nanoTime() - sent);
                    }
                    acknowledged.addAndGet(batch);
                    window.release();
                });
            }
        });
        window.acquire(callers);
        return new Done(acknowledged.get(), System.nanoTime() - begun);
    }

    private Done read(String topic, int messages) throws Exception {
        AtomicLong received = new AtomicLong();
        AtomicLong first = new AtomicLong();
        CountDownLatch all = new CountDownLatch(1);
        AutoCloseable consumer = driver.consume(topic, body -> {
            if (!Arrays.equals(body, BODY)) {
                fail(new IllegalStateException("a body is corrupt"));
            }
            long count = received.incrementAndGet();
            if (count == 1) {
                first.set(System.nanoTime());
            }
            if (count == messages) {
                all.countDown();
            }
        });
        await(all);
        long nanos = System.nanoTime() - first.get();
        consumer.close();
        return new Done(received.get(), nanos);
    }

    private Done endToEnd(String topic, int rate, int messages) throws Exception {
        CountDownLatch primed = new CountDownLatch(CALLERS);
        CountDownLatch all = new CountDownLatch(messages);
        AtomicLong received = new AtomicLong();
        AutoCloseable consumer = driver.consume(topic, body -> {
            if (Arrays.equals(body, BODY)) {
                primed.countDown();
            } else {
                note(System.nanoTime() - ByteBuffer.wrap(body).getLong());
                received.incrementAndGet();
                all.countDown();
            }
        });
        send(topic, CALLERS, 1, TIMEOUT_SECONDS * 1000, CALLERS);
        await(primed);
        Semaphore window = new Semaphore(CALLERS);
        AtomicLong next = new AtomicLong();
        // All threads have started before the first message is due.
        long begun = System.nanoTime() + 100_000_000L;
        inThreads(CALLERS, () -> {
            for (long number; (number = next.getAndIncrement()) < messages;) {
                long due = begun + number * 1_000_000_000L / rate;
                byte[] body = ByteBuffer.wrap(BODY.clone()).putLong(due).array();
                for (long left; (left = due - System.nanoTime()) > 0;) {
                    LockSupport.parkNanos(left);
                }
                window.acquire();
                driver.send(topic, body, 1, window::release);
            }
            // Threads that end would delay the last messages.
            await(all);
        });
        window.acquire(CALLERS);
        long nanos = System.nanoTime() - begun;
        consumer.close();
        return new Done(received.get(), nanos);
    }

    private synchronized void note(long latency) {
        latencies.add(latency);
    }

    private void inThreads(int inFlight, Task task) throws InterruptedException {
        List<Thread> threads = new ArrayList<>();
        while (threads.size() < driver.threads(inFlight)) {
            threads.add(spawn(task));
        }
        for (Thread thread : threads) {
            thread.join();
        }
    }

    private static void await(CountDownLatch latch) throws InterruptedException {
        if (!latch.await(TIMEOUT_SECONDS, TimeUnit.SECONDS)) {
            throw new IllegalStateException("messages are missing");
        }
    }

    private static byte[] body() {
        byte[] body = new byte[1024];
        for (int i = 0, state = 1; i < body.length; i++) {
            state = state * 1_664_525 + 1_013_904_223;
            body[i] = (byte) (state >>> 24);
        }
        return body;
    }
}

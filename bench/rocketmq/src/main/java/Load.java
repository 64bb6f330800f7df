import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/**
 * Measures a cluster with RocketMQ's client. Each line of its input is an order, {@code WAY TOPIC COUNT PARALLEL durable|written [BYTES]},
 * and is answered with {@code RATE}, messages a second, and the median time of a send in microseconds.
 */
public final class Load {
    private static final int BODY = 1024;
    private static int bodyBytes = BODY;
    private static final int BATCH = 100;
    private final String names;
    private final DefaultMQProducer producer;

    private Load(String names) throws Exception {
        this.names = names;
        producer = new DefaultMQProducer("load");
        producer.setNamesrvAddr(names);
        producer.setSendMsgTimeout(30_000);
        producer.setRetryTimesWhenSendFailed(0);
        producer.setCompressMsgBodyOverHowmuch(Integer.MAX_VALUE);
        producer.start();
    }

    public static void main(String[] arguments) throws Exception {
        // The client's threads would keep the process alive, and the benchmark waiting.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        Load load = new Load(arguments[0]);
        load.waitForBroker();
        Scanner orders = new Scanner(System.in);
        while (orders.hasNextLine()) {
            String[] order = orders.nextLine().split(" ");
            int count = Integer.parseInt(order[2]);
            int parallel = Integer.parseInt(order[3]);
            boolean durable = order[4].equals("durable");
            bodyBytes = order.length > 5 ? Integer.parseInt(order[5]) : BODY;
            long begun = System.nanoTime();
            double p50 = 0;
            long taken = 0;
            switch (order[0]) {
                case "sync" -> p50 = load.sync(order[1], count, parallel, durable);
                case "batch" -> p50 = load.batch(order[1], count, parallel, durable);
                case "async" -> load.async(order[1], count, parallel, durable);
                case "push" -> taken = load.push(order[1], count);
                default -> throw new IllegalArgumentException(order[0]);
            }
            double seconds = (taken == 0 ? System.nanoTime() - begun : taken) / 1e9;
            System.out.printf("RATE %.1f %.1f%n", count / seconds, p50);
            System.out.flush();
        }
        System.exit(0);
    }

    /** The first message creates its topic, once there is a broker. */
    private void waitForBroker() throws Exception {
        for (int tries = 0;; tries++) {
            try {
                check(producer.send(message("ready", true)));
                return;
            } catch (Exception error) {
                if (tries == 600) {
                    throw error;
                }
                Thread.sleep(100);
            }
        }
    }

    private static Message message(String topic, boolean durable) {
        byte[] body = new byte[bodyBytes];
        Arrays.fill(body, (byte) 'x');
        Message message = new Message(topic, "tag", body);
        message.setWaitStoreMsgOK(durable);
        return message;
    }

    private static void check(SendResult result) {
        if (result.getSendStatus() != SendStatus.SEND_OK) {
            throw new IllegalStateException(result.toString());
        }
    }

    private interface Sending {
        void run() throws Exception;
    }

    /** Does this in several threads. Returns the median time, in microseconds. */
    private static double each(int count, int threads, Sending sending) throws Exception {
        AtomicInteger left = new AtomicInteger(count);
        long[] times = new long[count];
        AtomicInteger failures = new AtomicInteger();
        Thread[] all = new Thread[threads];
        for (int i = 0; i < threads; i++) {
            all[i] = new Thread(() -> {
                for (int at; (at = left.decrementAndGet()) >= 0;) {
                    long begun = System.nanoTime();
                    try {
                        sending.run();
                    } catch (Exception error) {
                        error.printStackTrace();
                        failures.incrementAndGet();
                    }
                    times[at] = System.nanoTime() - begun;
                }
            });
            all[i].start();
        }
        for (Thread thread : all) {
            thread.join();
        }
        if (failures.get() > 0) {
            throw new IllegalStateException(failures + " sends failed");
        }
        Arrays.sort(times);
        return times[count / 2] / 1e3;
    }

    private double sync(String topic, int count, int threads, boolean durable) throws Exception {
        return each(count, threads, () -> check(producer.send(message(topic, durable))));
    }

    private double batch(String topic, int count, int threads, boolean durable) throws Exception {
        return each(count / BATCH, threads, () -> {
            List<Message> messages = new ArrayList<>(BATCH);
            for (int i = 0; i < BATCH; i++) {
                messages.add(message(topic, durable));
            }
            check(producer.send(messages));
        });
    }

    private void async(String topic, int count, int inFlight, boolean durable) throws Exception {
        Semaphore room = new Semaphore(inFlight);
        AtomicInteger failures = new AtomicInteger();
        for (int i = 0; i < count; i++) {
            room.acquire();
            producer.send(message(topic, durable), new SendCallback() {
                @Override
                public void onSuccess(SendResult result) {
                    room.release();
                }

                @Override
                public void onException(Throwable error) {
                    error.printStackTrace();
                    failures.incrementAndGet();
                    room.release();
                }
            });
        }
        room.acquire(inFlight);
        if (failures.get() > 0) {
            throw new IllegalStateException(failures + " sends failed");
        }
    }

    /** Consumes what is there. Returns the time from the first message to the last: how long a group takes to begin does not count. */
    private long push(String topic, int count) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("load-" + topic + "-" + System.nanoTime());
        consumer.setNamesrvAddr(names);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        consumer.setConsumeThreadMin(4);
        consumer.setConsumeThreadMax(4);
        consumer.setConsumeMessageBatchMaxSize(32);
        consumer.setPullBatchSize(32);
        CountDownLatch got = new CountDownLatch(count);
        AtomicLong first = new AtomicLong();
        AtomicLong last = new AtomicLong();
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            first.compareAndSet(0, System.nanoTime());
            for (int i = 0; i < messages.size(); i++) {
                got.countDown();
            }
            last.set(System.nanoTime());
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        if (!got.await(60, TimeUnit.SECONDS)) {
            throw new IllegalStateException(got.getCount() + " messages are missing");
        }
        consumer.shutdown();
        return last.get() - first.get();
    }
}

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;

/**
 * Prints what consumers observe in generated scenarios: {@code Compare PREFIX REMOTING REMOTING GRPC GRPC FIRST END}, for
 * the seeds from FIRST to before END. Producers use the first address of a protocol, and consumers the second.
 */
public final class Compare {
    /** Scenarios wait most of the time. */
    private static final int AT_A_TIME = 24;
    private static final long PATIENCE_MS = 90_000;
    /** A message that has not come after this time without any delivery counts as held back. */
    private static final long QUIET_MS = 5_000;

    public static void main(String[] args) throws Exception {
        // Locks have a fixed timeout of 1 s, which must not close the connection that all scenarios share.
        System.setProperty("com.rocketmq.remoting.client.closeSocketIfTimeout", "false");
        RemotingClients remoting = new RemotingClients(args[1], args[2]);
        GrpcClients grpc = new GrpcClients(args[3], args[4]);
        ExecutorService threads = Executors.newFixedThreadPool(AT_A_TIME);
        for (int seed = Integer.parseInt(args[5]); seed < Integer.parseInt(args[6]); seed++) {
            Scenario scenario = new Scenario(args[0], seed);
            String label = String.format("= %03d: ", seed);
            threads.execute(() -> {
                List<String> facts = new ArrayList<>(List.of(scenario.toString()));
                try {
                    facts.addAll(run(scenario, remoting, grpc));
                } catch (Exception error) {
                    facts.add("failed: " + error);
                    error.printStackTrace();
                }
                facts.forEach(fact -> System.out.println(label + fact));
            });
        }
        threads.shutdown();
        threads.awaitTermination(1, TimeUnit.DAYS);
        // A consumer would wait for its last request.
        Runtime.getRuntime().halt(0);
    }

    private static List<String> run(Scenario scenario, RemotingClients remoting, GrpcClients grpc) throws Exception {
        remoting.create(scenario);
        for (Scenario.Item item : scenario.items) {
            if (scenario.sendsWithGrpc) {
                grpc.send(scenario, item);
            } else {
                remoting.send(scenario, item);
            }
        }
        Journal journal = new Journal(scenario);
        AutoCloseable consumer = scenario.consumesWithGrpc() ? grpc.consume(scenario, journal) : remoting.consume(scenario, journal);
        await(() -> journal.isComplete() && (scenario.failure != Scenario.Failure.ALWAYS || remoting.deadLetters(scenario) > 0));
        for (int calls = -1; calls != journal.size() && calls < 100; Thread.sleep(QUIET_MS)) {
            calls = journal.size();
        }
        List<String> facts = journal.facts();
        if (scenario.failure != Scenario.Failure.NONE) {
            facts.add("dead letters: " + remoting.deadLetters(scenario));
        }
        background(consumer::close);
        return facts;
    }

    /** Gives up silently: the facts then show what is missing. */
    static void await(Callable<Boolean> condition) throws Exception {
        for (long end = System.currentTimeMillis() + PATIENCE_MS; !condition.call() && System.currentTimeMillis() < end;) {
            Thread.sleep(500);
        }
    }

    interface Task {
        void run() throws Exception;
    }

    static void background(Task task) {
        new Thread(() -> {
            try {
                task.run();
            } catch (Exception error) {
                error.printStackTrace();
            }
        }).start();
    }

    /** Polls in the background, and closes the consumer after the result was closed. */
    static AutoCloseable polling(Task poll, Task close) {
        var isClosed = new java.util.concurrent.atomic.AtomicBoolean();
        background(() -> {
            while (!isClosed.get()) {
                poll.run();
            }
            close.run();
        });
        return () -> isClosed.set(true);
    }
}

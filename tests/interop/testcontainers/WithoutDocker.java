import com.github.dockerjava.api.command.InspectContainerResponse;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.testcontainers.images.builder.Transferable;

/**
 * The manual's class, with the test in the place of Docker. Each line of input gets one line that
 * begins with "=". The working directory is the container's file system.
 */
public class WithoutDocker extends RingMQContainer {
    private static final Scanner INPUT = new Scanner(System.in);
    private final Map<Integer, Integer> mappedPorts = new HashMap<>();

    WithoutDocker(String image, Transferable cluster) {
        super(image, cluster);
    }

    public static void main(String[] args) throws Exception {
        System.setProperty("com.rocketmq.remoting.client.connect.timeout", "60000");
        // The manual's example goes here.
        System.exit(0);
    }

    /** Names the ports and the command, gets PORT=MAPPED for each port, and waits as the library does. */
    @Override
    public void start() {
        INPUT.nextLine();
        System.out.println("=" + getExposedPorts() + String.join(" ", getCommandParts()));
        for (String pair : INPUT.nextLine().split(" ")) {
            mappedPorts.put(Integer.valueOf(pair.split("=")[0]), Integer.valueOf(pair.split("=")[1]));
        }
        containerIsStarting(getContainerInfo());
        waitUntilContainerStarted();
    }

    /** Reports the message that the example has sent, as a push consumer gets it. */
    @Override
    public void stop() {
        try {
            var received = new CompletableFuture<MessageExt>();
            var consumer = new DefaultMQPushConsumer("billing");
            consumer.setNamesrvAddr(getNamesrvAddr());
            consumer.setMqClientApiTimeout(60_000);
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            consumer.subscribe("orders", "*");
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                received.complete(messages.get(0));
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
            consumer.start();
            var message = received.get(120, TimeUnit.SECONDS);
            consumer.shutdown();
            var body = new String(message.getBody());
            System.out.println("=" + getNamesrvAddr() + " " + body + " from " + message.getStoreHost());
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    @Override
    public String getHost() {
        return "localhost";
    }

    @Override
    public Integer getMappedPort(int port) {
        return mappedPorts.get(port);
    }

    @Override
    public InspectContainerResponse getContainerInfo() {
        return new InspectContainerResponse();
    }

    @Override
    public java.util.Set<Integer> getLivenessCheckPortNumbers() {
        return java.util.Set.copyOf(mappedPorts.values());
    }

    @Override
    public RingMQContainer withCopyToContainer(Transferable content, String path) {
        copyFileToContainer(content, path);
        return this;
    }

    @Override
    public void copyFileToContainer(Transferable content, String path) {
        try {
            Path file = Path.of("." + path);
            Files.createDirectories(file.getParent());
            Files.write(file, content.getBytes());
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}

import org.apache.activemq.artemis.api.core.QueueConfiguration;
import org.apache.activemq.artemis.api.core.RoutingType;
import org.apache.activemq.artemis.api.core.SimpleString;
import org.apache.activemq.artemis.core.config.impl.ConfigurationImpl;
import org.apache.activemq.artemis.core.server.embedded.EmbeddedActiveMQ;
import org.apache.activemq.artemis.core.server.plugin.ActiveMQServerPlugin;
import org.apache.activemq.artemis.core.settings.impl.AddressSettings;

/** Runs ActiveMQ Artemis in memory, with one acceptor for AMQP: Server ADDRESS. */
public final class Server {
    /** The default of a consumer group in RingMQ. That of Artemis is 10. */
    private static final int ATTEMPTS_MAX = 16;
    private static final String DEAD = "%DLQ%";

    private Server() {}

    public static void main(String[] args) throws Exception {
        var settings = new AddressSettings()
            .setMaxDeliveryAttempts(ATTEMPTS_MAX)
            .setAutoDeleteQueues(false)
            .setAutoDeleteAddresses(false);
        var configuration = new ConfigurationImpl()
            .setPersistenceEnabled(false)
            .setSecurityEnabled(false)
            .setJMXManagementEnabled(false)
            .setMaxDiskUsage(-1)
            .addAddressSetting("#", settings)
            .addAcceptorConfiguration("amqp", "tcp://" + args[0] + "?protocols=AMQP");
        var server = new EmbeddedActiveMQ().setConfiguration(configuration).start().getActiveMQServer();
        // Each queue gets the dead-letter queue %DLQ%NAME, as in RingMQ.
        server.registerBrokerPlugin(new ActiveMQServerPlugin() {
            @Override
            public void beforeCreateQueue(QueueConfiguration queue) {
                String name = queue.getName().toString();
                if (queue.getRoutingType() != RoutingType.ANYCAST || queue.isTemporary() || name.startsWith(DEAD)) {
                    return;
                }
                var own = new AddressSettings().setDeadLetterAddress(SimpleString.of(DEAD + name));
                server.getAddressSettingsRepository().addMatch(name, own);
                try {
                    server.createQueue(QueueConfiguration.of(DEAD + name).setRoutingType(RoutingType.ANYCAST), true);
                } catch (Exception error) {
                    throw new IllegalStateException(error);
                }
            }
        });
        System.out.println("ready artemis amqp=" + args[0]);
        Thread.currentThread().join();
    }
}

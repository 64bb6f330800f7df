import org.apache.rocketmq.store.ha.DefaultHAService;

/**
 * Keeps the replication port closed: RocketMQ opens it on all interfaces, whatever its
 * {@code bindAddress}. The broker finds this class through {@code META-INF/service}.
 */
public final class RocketmqWithoutSlaves extends DefaultHAService {
    @Override
    public void start() {}
}

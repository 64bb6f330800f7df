import java.lang.reflect.Field;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.util.Arrays;

/**
 * Runs a server with a loopback address in place of the wildcard: {@code Loopback ADDRESS CLASS ARGUMENTS}. RocketMQ
 * 4.x has no setting for the address that it listens on, and 5.x none for its replication port.
 */
public final class Loopback {
    private Loopback() {}

    public static void main(String[] arguments) throws Exception {
        Field implementation = InetAddress.class.getDeclaredField("impl");
        implementation.setAccessible(true);
        Field wildcard = implementation.get(null).getClass().getDeclaredField("anyLocalAddress");
        wildcard.setAccessible(true);
        wildcard.set(implementation.get(null), InetAddress.getByName(arguments[0]));
        if (!new InetSocketAddress(0).getAddress().isLoopbackAddress()) {
            throw new IllegalStateException("the server would listen on all interfaces");
        }
        Object rest = Arrays.copyOfRange(arguments, 2, arguments.length);
        Class.forName(arguments[1]).getMethod("main", String[].class).invoke(null, rest);
    }
}

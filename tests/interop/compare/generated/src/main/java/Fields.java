import java.io.File;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.List;
import java.util.jar.JarFile;
import org.apache.rocketmq.common.SubscriptionGroupAttributes;
import org.apache.rocketmq.common.TopicAttributes;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.action.RocketMQAction;
import org.apache.rocketmq.common.message.MessageConst;
import org.apache.rocketmq.remoting.CommandCustomHeader;
import org.apache.rocketmq.remoting.protocol.header.GetAllSubscriptionGroupRequestHeader;
import org.apache.rocketmq.remoting.protocol.header.GetAllTopicConfigRequestHeader;
import org.apache.rocketmq.remoting.protocol.subscription.GroupRetryPolicy;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;

/** Prints {@code = CLASS FIELD} for all that the clients can send. The arguments are the served request codes and RPCs. */
public final class Fields {
    public static void main(String[] args) throws Exception {
        List<String> served = List.of(args);
        try (JarFile jar = new JarFile(new File(CommandCustomHeader.class.getProtectionDomain().getCodeSource().getLocation().toURI()))) {
            for (String file : jar.stream().map(Object::toString).filter(name -> name.matches(".*/header/.*\\.class")).toList()) {
                Class<?> header = Class.forName(file.replace(".class", "").replace('/', '.'), false, Fields.class.getClassLoader());
                RocketMQAction action = header.getAnnotation(RocketMQAction.class);
                if (action != null && served.contains(String.valueOf(action.value())) && !file.contains("Response")) {
                    print(header);
                }
            }
        }
        // No annotation names the requests of these two.
        List.of(GetAllSubscriptionGroupRequestHeader.class, GetAllTopicConfigRequestHeader.class).forEach(Fields::print);
        List.of(TopicConfig.class, SubscriptionGroupConfig.class, GroupRetryPolicy.class).forEach(Fields::print);
        TopicAttributes.ALL.keySet().forEach(name -> print("TopicAttributes", name));
        SubscriptionGroupAttributes.ALL.keySet().forEach(name -> print("SubscriptionGroupAttributes", name));
        for (Field constant : MessageConst.class.getFields()) {
            if (constant.getName().startsWith("PROPERTY_")) {
                print("MessageConst", constant.get(null));
            }
        }
        apache.rocketmq.v2.SystemProperties.getDescriptor().getFields().forEach(field -> print("SystemProperties", field.getName()));
        for (var method : apache.rocketmq.v2.MQService.getDescriptor().getServices().get(0).getMethods()) {
            if (served.contains(method.getName())) {
                var request = method.isClientStreaming() ? apache.rocketmq.v2.Settings.getDescriptor() : method.getInputType();
                request.getFields().forEach(field -> print(request.getName(), field.getName()));
            }
        }
    }

    private static void print(Class<?> type) {
        for (Class<?> owner = type; owner != null; owner = owner.getSuperclass()) {
            for (Field field : owner.getDeclaredFields()) {
                if (!Modifier.isStatic(field.getModifiers())) {
                    print(owner.getSimpleName(), field.getName());
                }
            }
        }
    }

    private static void print(String owner, Object field) {
        System.out.println("= " + owner + " " + field);
    }
}

"""Prints what Eclipse Paho observes: mqtt_client.py VERSION PREFIX FIRST SECOND [WEBSOCKET].

Publishers use the first address, and subscribers the second. Each scenario has the topics below PREFIX-NAME.
"""

import sys
import threading
import time
import uuid

import scenes
from paho.mqtt import client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.subscribeoptions import SubscribeOptions

VERSION, PREFIX, FIRST, SECOND, *WEBSOCKET = sys.argv[1:]
IS_5 = VERSION == "5"
PATIENCE = 60


def properties(kind, values):
    made = Properties(kind)
    for name, value in values.items():
        setattr(made, name, value)
    return made if IS_5 else None


class Device:
    """A connection. With `expiry`, its session is persistent."""

    def __init__(self, address=SECOND, name=None, expiry=0, clean=None, will=None, acks=True, keepalive=0, **connect):
        self.changed = threading.Condition()
        self.messages, self.acks, self.connack, self.closed = [], {}, None, None
        clean = not expiry if clean is None else clean
        self.paho = paho = mqtt.Client(
            mqtt.CallbackAPIVersion.VERSION2,
            uuid.uuid4().hex if name is None else name,
            clean_session=None if IS_5 else clean,
            protocol=mqtt.MQTTv5 if IS_5 else mqtt.MQTTv311,
            transport=connect.pop("transport", "tcp"),
            reconnect_on_failure=False,
            manual_ack=not acks,
        )
        paho.on_connect = self.noting(lambda *connack: setattr(self, "connack", connack))
        paho.on_disconnect = self.noting(self.on_disconnect)
        paho.on_message = self.noting(self.messages.append)
        paho.on_publish = paho.on_subscribe = paho.on_unsubscribe = self.noting(
            lambda mid, codes, _: self.acks.update({mid: codes})
        )
        if will:
            paho.will_set(**will)
        host, port = address.split(":")
        more = {"clean_start": clean} if IS_5 else {}
        connect = properties(PacketTypes.CONNECT, {"SessionExpiryInterval": expiry, **connect})
        paho.connect(host, int(port), keepalive or 600, properties=connect, **more)
        paho.loop_start()
        self.wait(lambda: self.connack)
        self.is_resumed = self.connack and self.connack[0].session_present

    def noting(self, note):
        def callback(_client, _userdata, *arguments):
            with self.changed:
                note(*arguments)
                self.changed.notify_all()

        return callback

    def on_disconnect(self, flags, code, _):
        self.closed = self.closed or (f"DISCONNECT {code.value:#x}" if flags.is_disconnect_packet_from_server else "closed")

    def wait(self, condition):
        """Waits until the condition holds or the connection ends."""
        with self.changed:
            if not self.changed.wait_for(lambda: condition() or self.closed, PATIENCE):
                raise TimeoutError(f"with {len(self.messages)} messages")

    def response(self, mid):
        """The reason codes of an acknowledgement, or how the connection ended without one."""
        self.wait(lambda: mid in self.acks)
        if mid not in self.acks:
            return self.closed
        codes = self.acks.pop(mid)
        return [code.value for code in codes] if isinstance(codes, list) else codes.value

    def subscribe(self, topic, qos=1, identifier=None, **options):
        more = properties(PacketTypes.SUBSCRIBE, {"SubscriptionIdentifier": identifier} if identifier else {})
        wanted = {"options": SubscribeOptions(qos, **options)} if IS_5 else {"qos": qos}
        return self.response(self.paho.subscribe(topic, properties=more, **wanted)[1])

    def unsubscribe(self, topic):
        return self.response(self.paho.unsubscribe(topic)[1])

    def start(self, topic, body, qos=1, retain=False, **more):
        return self.paho.publish(topic, body, qos, retain, properties(PacketTypes.PUBLISH, more)).mid

    def publish(self, *arguments, **more):
        response = self.response(self.start(*arguments, **more))
        # 0x10 is success too: a server may say that nobody has subscribed.
        return "accepted" if response in (0, 0x10) else f"refused with {response:#x}" if isinstance(response, int) else response

    def publish_all(self, messages, **more):
        for mid in [self.start(topic, body, **more) for topic, body in messages]:
            assert self.response(mid) in (0, 0x10)

    def take(self, count=0):
        """Waits for so many messages. Returns them with all others that come before a marker."""
        self.wait(lambda: len(self.messages) >= count)
        marker = f"marker/{uuid.uuid4().hex}"
        self.subscribe(marker, 2)
        self.publish(marker, "", 2)
        self.wait(lambda: any(message.topic == marker for message in self.messages))
        self.unsubscribe(marker)
        assert not self.closed, self.closed
        with self.changed:
            taken = [message for message in self.messages if message.topic != marker]
            self.messages.clear()
        return taken

    def bodies(self, count=0):
        return [message.payload.decode() for message in self.take(count)]

    def ending(self):
        self.wait(lambda: False)
        return self.closed

    def disconnect(self, **more):
        self.paho.disconnect(**more)
        self.ending()

    def cut(self):
        """Ends the connection without DISCONNECT."""
        self.paho.socket().shutdown(2)
        self.ending()


def subscriber(topic, qos=1, **more):
    device = Device(**more)
    assert device.subscribe(topic, qos) == [qos]
    return device


def flags(messages):
    return sorted((message.payload.decode(), message.qos, bool(message.retain)) for message in messages)


def numbers(count):
    return [str(number) for number in range(count)]


def will_of(name, **more):
    return {"topic": f"{name}/will", "payload": "gone", "qos": 1, "properties": properties(PacketTypes.WILLMESSAGE, more)}


def qos(name, saw):
    subscribers, publisher = [subscriber(name, level) for level in range(3)], Device(FIRST)
    for level in range(3):
        publisher.publish(name, f"sent with {level}", level)
    for level, device in enumerate(subscribers):
        saw(f"subscribed with {level}", flags(device.take(3)))


def payloads(name, saw):
    device, publisher = subscriber(name), Device(FIRST)
    sent = [b"", bytes(range(256)), bytes(1_000_000)]
    publisher.publish_all((name, body) for body in sent)
    saw("empty, binary and large arrive unchanged", [message.payload for message in device.take(3)] == sent)


def filters(name, saw):
    devices = {pattern: subscriber(f"{name}/{pattern}") for pattern in ("#", "+", "a/#", "a/+", "+/b", "+/+/c", "a", "é ü/+")}
    topics = ["a", "A", "a/", "a/b", "a/b/c", "/b", "a//c", "é ü/$x"]
    Device(FIRST).publish_all((f"{name}/{topic}", topic) for topic in topics)
    for pattern, device in devices.items():
        saw(pattern, device.bodies())


def subscriptions(name, saw):
    device, publisher = subscriber(name, 0), Device(FIRST)
    saw("again with another QoS", device.subscribe(name, 2))
    publisher.publish(name, "once", 2)
    saw("received", flags(device.take(1)))
    saw("unsubscribe", [device.unsubscribe(name), device.unsubscribe(name)])
    publisher.publish(name, "too late")
    saw("afterwards", device.bodies())


def many_subscriptions(name, saw):
    device, topics = Device(), [f"{name}/{number}" for number in range(500)]
    saw("granted of 500", device.response(device.paho.subscribe([(topic, 1) for topic in topics])[1]).count(1))
    Device(FIRST).publish_all((topic, "") for topic in topics)
    saw("received", len(device.take(500)))


def order(name, saw):
    """As in Sparkplug, each node sends its birth and then its data, under different topics."""
    device = subscriber(f"{name}/#")
    topics = [f"{name}/{kind}/{node}" for node in range(50) for kind in ("NBIRTH", "NDATA")]
    Device(FIRST).publish_all((topic, "") for topic in topics)
    saw("births and data are in order", [message.topic for message in device.take(100)] == topics)
    subscriber(f"{name}-commands/#", name=name, expiry=600).disconnect()
    Device(FIRST).publish_all((f"{name}-commands/{command}", command) for command in numbers(6))
    saw("commands for an offline device", Device(name=name, expiry=600).bodies(6))


def retained(name, saw):
    live, publisher = subscriber(f"{name}/live"), Device(FIRST)
    publisher.publish(f"{name}/live", "live", retain=True)
    saw("to an existing subscription", flags(live.take(1)))
    for topic, body, level in (("0", "qos 0", 0), ("1", "old", 1), ("1", "qos 1", 1), ("2", "qos 2", 2), ("live", "", 1)):
        publisher.publish(f"{name}/{topic}", body, level, True)
    publisher.publish(f"{name}/1", "not retained")
    device = subscriber(f"{name}/+", 2)
    saw("to a new subscription", flags(device.take(3)))
    device.subscribe(f"{name}/+", 0)
    saw("to the same one again, with QoS 0", flags(device.take(3)))
    saw("to a persistent session", flags(subscriber(f"{name}/+", 2, name=name, expiry=600).take(3)))


def many_retained(name, saw):
    Device(FIRST).publish_all(((f"{name}/{number}/state", number) for number in numbers(1000)), retain=True)
    saw("all 1000 arrive once", sorted(subscriber(f"{name}/+/state").bodies(1000)) == sorted(numbers(1000)))
    saw("one of them", subscriber(f"{name}/17/#").bodies(1))


def large_retained(name, saw):
    saw("1.2 MB", Device(FIRST).publish(name, bytes(1_200_000), retain=True))
    saw("received", [len(message.payload) for message in subscriber(name).take(1)])


def wills(name, saw):
    watcher = subscriber(f"{name}/will", 2)
    Device(FIRST, will=will_of(name)).disconnect()
    saw("after DISCONNECT", watcher.bodies())
    Device(FIRST, will={**will_of(name), "qos": 2, "retain": True}).cut()
    saw("after a lost connection", flags(watcher.take(1)))
    saw("retained", flags(subscriber(f"{name}/will").take(1)))


def keep_alive(name, saw):
    watcher = subscriber(f"{name}/will")
    silent = Device(FIRST, will=will_of(name), keepalive=3)
    silent.paho.loop_stop()
    saw("will of a silent client", watcher.bodies(1))


def sessions(name, saw):
    device, publisher = subscriber(name, 2, name=name, expiry=600), Device(FIRST)
    saw("present at first", device.is_resumed)
    device.disconnect()
    for level in range(3):
        publisher.publish(name, f"qos {level}", level)
    device = Device(FIRST, name, expiry=600)
    saw("present on return", device.is_resumed)
    saw("missed", flags(device.take(2)))
    device.disconnect()
    device = Device(SECOND, name, expiry=600)
    saw("on the next return", device.bodies())
    device.disconnect()
    publisher.publish(name, "discarded")
    device = Device(SECOND, name)
    saw("after a clean start", [device.is_resumed, device.bodies()])
    device.disconnect()
    saw("present after a clean session", Device(FIRST, name, expiry=600).is_resumed)


def new_subscription(name, saw):
    """A session returns to a backlog, and subscribes to a topic that had messages meanwhile."""
    subscriber(f"{name}/old", name=name, expiry=600).disconnect()
    publisher = Device(FIRST)
    publisher.publish_all((f"{name}/{topic}", topic) for _ in range(300) for topic in ("old", "new"))
    device = subscriber(f"{name}/new", name=name, expiry=600)
    publisher.publish(f"{name}/new", "later")
    bodies = device.bodies(301)
    saw("received", {body: bodies.count(body) for body in ("old", "new", "later")})


def unacknowledged(name, saw):
    device = subscriber(name, name=name, expiry=600, acks=False)
    Device(FIRST).publish_all((name, number) for number in numbers(4))
    device.wait(lambda: len(device.messages) == 4)
    device.paho.ack(device.messages.pop(0).mid, 1)
    device.unsubscribe(f"{name}/round-trip")
    device.cut()
    again = Device(FIRST, name, expiry=600).take(3)
    # QoS 1 allows that the acknowledged one comes again, too.
    again = [message for message in again if message.payload != b"0"]
    saw("redelivered, with DUP", [(message.payload.decode(), bool(message.dup)) for message in again])
    saw("same packet IDs", [message.mid for message in again] == [message.mid for message in device.messages])


def takeover(name, saw):
    watcher = subscriber(f"{name}/will")
    old = subscriber(name, name=name, expiry=600, will=will_of(name))
    new = Device(FIRST, name, expiry=600, will={**will_of(name), "payload": "replaced"})
    saw("the old connection", old.ending())
    saw("session present", new.is_resumed)
    Device().publish(name, "for the new one")
    saw("received", new.bodies(1))
    saw("will", watcher.bodies())
    saw("present with a clean start", Device(SECOND, name).is_resumed)
    saw("will at a clean start", watcher.bodies(1))


def client_ids(name, saw):
    for what, client_id in (("empty", ""), ("200 characters", name.ljust(200, "x")), ("not ASCII", f"{name} é/#")):
        saw(what, Device(name=client_id).connack[1].value)


def shared(name, saw):
    publisher = Device(FIRST)
    members = [subscriber(f"$share/{name}/{name}", address=address) for address in (FIRST, SECOND)]
    other = subscriber(f"$share/{name}-other/{name}")
    publisher.publish_all((name, number) for number in numbers(40))
    saw("another group gets all", sorted(other.bodies(40), key=int) == numbers(40))
    bodies, deadline = [], time.monotonic() + PATIENCE
    while len(bodies) < 40 and time.monotonic() < deadline:
        bodies += members[0].bodies() + members[1].bodies()
    saw("two members get each message once", sorted(bodies, key=int) == numbers(40))
    publisher.publish(f"{name}/kept", "retained", retain=True)
    saw("retained messages", subscriber(f"$share/{name}-late/{name}/kept").bodies())
    saw("QoS 2 is granted as", Device().subscribe(f"$share/{name}-exact/{name}", 2))


def abandoned_group(name, saw):
    publisher = Device(FIRST)
    for level in (0, 1):
        topic = f"{name}/{level}"
        member = subscriber(f"$share/{name}-{level}/{topic}", level)
        member.unsubscribe(f"$share/{name}-{level}/{topic}")
        member.disconnect()
        publisher.publish(topic, "old")
        member = subscriber(f"$share/{name}-{level}/{topic}", level)
        publisher.publish(topic, "new")
        member.wait(lambda member=member: any(message.payload == b"new" for message in member.messages))
        saw(f"the next member with QoS {level}", sorted(member.bodies()))


def system_topics(_, saw):
    (code,) = Device().subscribe("$SYS/broker/version", 0)
    saw("subscription", "refused" if code >= 0x80 else "granted")


def control_characters(name, saw):
    device = subscriber(f"{name}/#")
    saw("a newline in a topic", Device(FIRST).publish(f"{name}/a\nb", "invalid", retain=True))
    if IS_5:
        saw("a newline in a property", Device(FIRST).publish(f"{name}/a", "invalid", UserProperty=[("k", "a\nb")]))
    Device(FIRST).publish(f"{name}/a", "valid")
    saw("a subscriber gets", device.bodies(1))
    saw("a later subscriber gets", subscriber(f"{name}/#").bodies())


def websocket(name, saw):
    """Clients must get the same as over TCP, which they use with a server that has no WebSocket."""
    device = subscriber(name, 2, **({"address": WEBSOCKET[0], "transport": "websockets"} if WEBSOCKET else {}))
    for level in range(3):
        device.publish(name, bytes(1 + level * 50_000), level)
    saw("received", [(len(message.payload), message.qos) for message in device.take(3)])


def message_properties(name, saw):
    device, publisher = subscriber(f"{name}/#"), Device(FIRST)
    sent = {
        "ContentType": "text/plain", "ResponseTopic": "replies/1", "CorrelationData": b"\x00\xff", "PayloadFormatIndicator": 1,
        "UserProperty": [("z", "1"), ("k", "2"), ("k#2", "3"), ("k", "4"), ("a", ""), ("é", "ü")],
    }
    publisher.publish(f"{name}/a", "", retain=True, **sent)
    publisher.publish(f"{name}/b", "body", retain=True, **sent)
    watcher = subscriber(f"{name}-of/will")
    Device(FIRST, will=will_of(f"{name}-of", **sent)).cut()
    for what, message in (("live", device.take(2)[0]), ("retained", subscriber(f"{name}/b").take(1)[0]), ("will", watcher.take(1)[0])):
        saw(what, {key: getattr(message.properties, key, None) for key in sent})


def many_properties(name, saw):
    device, publisher = subscriber(name), Device(FIRST)
    publisher.publish(name, "", UserProperty=[("k", number) for number in numbers(100)])
    saw("100 of one name arrive in order", [value for _, value in device.take(1)[0].properties.UserProperty] == numbers(100))
    saw("20000 of one name", publisher.publish(f"{name}-unread", "", UserProperty=[("k", "v")] * 20_000))
    saw("the next message", [publisher.publish(name, "next"), device.bodies(1)])


def options(name, saw):
    device, publisher = Device(), Device(FIRST)
    device.subscribe(f"{name}/local", noLocal=True)
    device.publish(f"{name}/local", "own")
    publisher.publish(f"{name}/local", "other")
    saw("no local", device.bodies(1))
    device.subscribe(f"{name}/kept", identifier=7, retainAsPublished=True)
    publisher.publish(f"{name}/kept", "kept", retain=True)
    (message,) = device.take(1)
    saw("retain as published", bool(message.retain))
    saw("subscription identifier", message.properties.SubscriptionIdentifier)
    for handling in range(3):
        device, counts = Device(), []
        for is_new in (True, False):
            device.subscribe(f"{name}/kept", retainHandling=handling)
            counts.append(len(device.take(int(handling == 0 or handling == 1 and is_new))))
        saw(f"retain handling {handling}, first and second time", counts)


def expiry(name, saw):
    watcher, publisher = subscriber(f"{name}/will"), Device(FIRST)
    subscriber(name, name=name, expiry=600).disconnect()
    subscriber(name, name=f"{name}-brief", expiry=1).disconnect()
    publisher.publish(name, "lasting", MessageExpiryInterval=600)
    publisher.publish(name, "brief", retain=True, MessageExpiryInterval=1)
    # A delayed will is the clock of this scenario.
    begun = time.monotonic()
    Device(FIRST, expiry=600, will=will_of(name, WillDelayInterval=4)).cut()
    saw("a delayed will", [watcher.bodies(1), time.monotonic() - begun > 2.5])
    missed = Device(name=name, expiry=600).take(1)
    saw("missed, with less time left", [(it.payload.decode(), it.properties.MessageExpiryInterval < 600) for it in missed])
    saw("an expired retained message", subscriber(name).bodies())
    saw("an expired session is present", Device(name=f"{name}-brief", expiry=1).is_resumed)


def will_options(name, saw):
    watcher = subscriber(f"{name}/will")
    Device(FIRST, will=will_of(name)).disconnect(reasoncode=mqtt.ReasonCode(PacketTypes.DISCONNECT, identifier=4))
    saw("DISCONNECT with will", watcher.bodies(1))
    Device(FIRST, name, expiry=600, will=will_of(name, WillDelayInterval=5)).cut()
    Device(SECOND, name, expiry=600)
    Device(FIRST, expiry=600, will={**will_of(name, WillDelayInterval=7), "payload": "later"}).cut()
    saw("a client returns within the delay, and another does not", watcher.bodies(1))


def topic_alias(name, saw):
    device, publisher = subscriber(name), Device(FIRST)
    publisher.publish(name, "named", TopicAlias=1)
    publisher.publish("", "by alias", TopicAlias=1)
    saw("received", device.bodies(2))


def limits_of_clients(name, saw):
    small, publisher = subscriber(name, MaximumPacketSize=200), Device(FIRST)
    slow = subscriber(name, acks=False, ReceiveMaximum=2)
    publisher.publish_all((name, body) for body in ("a", "b" * 500, "c"))
    saw("beyond Maximum Packet Size", small.bodies(2))
    slow.wait(lambda: len(slow.messages) >= 2)
    slow.unsubscribe(f"{name}/round-trip")
    saw("in flight with Receive Maximum 2", len(slow.messages))
    slow.paho.ack(slow.messages[0].mid, 1)
    slow.wait(lambda: len(slow.messages) == 3)
    saw("after one PUBACK", len(slow.messages))


def receive_maximum(name, saw):
    """The client sends more QoS 2 messages than the server allows, and releases none."""
    device, codes = Device(FIRST), []
    allowed = device.connack[2].ReceiveMaximum
    # Paho has no option to break the rule.
    device.paho._max_inflight_messages = 0
    device.paho._handle_pubrec = lambda: device.noting(codes.append)(None, None, device.paho._in_packet["packet"][2:3]) or 0
    for _ in range(allowed):
        device.start(name, "", 2)
    device.wait(lambda: len(codes) == allowed)
    device.start(name, "", 2)
    device.wait(lambda: len(codes) > allowed)
    saw("one more", device.closed or f"PUBREC 0x{codes[-1].hex() or 0}")


BOTH = [
    qos, payloads, filters, subscriptions, many_subscriptions, order, retained, many_retained, large_retained, wills,
    keep_alive, sessions, new_subscription, unacknowledged, takeover, client_ids, shared, abandoned_group, system_topics,
    control_characters, websocket,
]
ONLY_5 = [message_properties, many_properties, options, expiry, will_options, topic_alias, limits_of_clients, receive_maximum]
scenes.run(PREFIX, BOTH + ONLY_5 * IS_5)

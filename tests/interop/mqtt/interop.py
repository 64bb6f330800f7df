"""Runs scenarios with Eclipse Paho: python3 interop.py PORT,OTHER_PORT [SCENARIO...].

Each runs with both versions of MQTT. The Rust half is in tests/tests/interop/devices.rs.
"""

import queue
import sys

import paho.mqtt.client as mqtt
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

PATIENCE = 60
# Of two gateways.
PORTS = [int(port) for port in sys.argv[1].split(",")]
VERSIONS = {"3.1.1": mqtt.MQTTv311, "5": mqtt.MQTTv5}


class Device:
    """A client with a thread of its own."""

    def __init__(self, version, name, will=None, lasting=False, port=PORTS[0], transport="tcp"):
        self.version = version
        self.messages, self.connected, self.subscribed = queue.Queue(), queue.Queue(), queue.Queue()
        self.disconnected = queue.Queue()
        clean = None if version == "5" else not lasting
        name = f"{name}-{version}"
        self.client = mqtt.Client(CallbackAPIVersion.VERSION2, name, clean, protocol=VERSIONS[version], transport=transport)
        # At most as many as the gateway allows (mqtt_receive_max): this client does not look at that.
        self.client.max_inflight_messages_set(64)
        if will:
            self.client.will_set(will, b"gone", qos=1)
        self.client.on_connect = lambda client, data, flags, reason, properties: self.connected.put((flags, reason))
        self.client.on_subscribe = lambda client, data, mid, reasons, properties: self.subscribed.put(reasons)
        self.client.on_message = lambda client, data, message: self.messages.put(message)
        self.client.on_disconnect = lambda client, data, flags, reason, properties: self.disconnected.put(reason)
        self.client.reconnect_delay_set(0.1, 1)
        self.more = more = {}
        if lasting and version == "5":
            more.update(clean_start=False, properties=Properties(PacketTypes.CONNECT))
            more["properties"].SessionExpiryInterval = 600
        self.client.connect("127.0.0.1", port, **more)
        self.client.loop_start()
        flags, reason = self.connected.get(timeout=PATIENCE)
        assert not reason.is_failure, reason
        self.had_session = flags.session_present

    def subscribe(self, topic, qos=1):
        self.client.subscribe(topic, qos)
        return [reason.value for reason in self.subscribed.get(timeout=PATIENCE)]

    def publish(self, topic, body, qos=1, properties=None):
        return self.client.publish(topic, body, qos, properties=properties)

    def next(self):
        return self.messages.get(timeout=PATIENCE)

    def move_when_lost(self):
        """It connects to the other gateway then, as it would behind a load balancer."""
        self.client.on_disconnect = lambda *_: self.client.connect_async("127.0.0.1", PORTS[1], **self.more)

    def leave(self):
        self.client.on_disconnect = None
        self.client.disconnect()
        self.client.loop_stop()


def order(version):
    watcher, device = Device(version, "watcher"), Device(version, "device")
    assert watcher.subscribe("order/+/temperature", 2) == [2]
    sent = [device.publish(f"order/{version}/temperature", str(number)) for number in range(500)]
    for message in sent:
        message.wait_for_publish(PATIENCE)
    assert [int(watcher.next().payload) for _ in range(500)] == list(range(500))
    watcher.leave()
    device.leave()


def sizes(version):
    watcher, device = Device(version, "watcher"), Device(version, "device")
    assert watcher.subscribe("#", 1) == [1]
    for qos, body in ((1, bytes(range(256)) * 4096), (0, b""), (1, b"x")):
        device.publish("sizes", body, qos)
        came = watcher.next()
        assert (came.topic, came.qos, came.payload == body) == ("sizes", qos, True), came
    watcher.leave()
    device.leave()


def properties(version):
    if version != "5":
        return
    watcher, device = Device(version, "watcher"), Device(version, "device")
    assert watcher.subscribe("properties") == [1]
    sent = Properties(PacketTypes.PUBLISH)
    sent.UserProperty = [("k", "1"), ("k", "2"), ("region", "eu")]
    sent.ContentType, sent.ResponseTopic, sent.CorrelationData = "text/plain", "answers", b"\x00\xff"
    sent.MessageExpiryInterval, sent.PayloadFormatIndicator = 60, 1
    device.publish("properties", "x", properties=sent)
    came = watcher.next().properties
    for name in ("UserProperty", "ContentType", "ResponseTopic", "CorrelationData", "PayloadFormatIndicator"):
        assert getattr(came, name) == getattr(sent, name), (name, came)
    assert 0 < came.MessageExpiryInterval <= 60, came
    watcher.leave()
    device.leave()


def will(version):
    watcher = Device(version, "watcher")
    assert watcher.subscribe("will/+") == [1]
    lost = Device(version, "lost", will=f"will/{version}")
    lost.client._sock_close()
    came = watcher.next()
    assert (came.topic, came.payload) == (f"will/{version}", b"gone"), came
    lost.leave()
    watcher.leave()


def retained(version):
    device = Device(version, "device")
    for name, body in (("a", "old"), ("a", "new"), ("b", "gone"), ("b", "")):
        message = device.client.publish(f"retained/{version}/{name}", body, 2, retain=True)
        message.wait_for_publish(PATIENCE)
    late = Device(version, "late")
    assert late.subscribe(f"retained/{version}/+", 2) == [2]
    came = late.next()
    assert (came.topic, came.payload, came.retain, came.qos) == (f"retained/{version}/a", b"new", True, 2), came
    device.publish(f"retained/{version}/b", "now")
    came = late.next()
    assert (came.payload, came.retain) == (b"now", False), came
    late.leave()
    device.leave()


def sessions(version):
    """A client gets what it missed, once with quality of service 2."""
    device = Device(version, "lasting", lasting=True)
    assert not device.had_session
    assert device.subscribe(f"sessions/{version}/+", 2) == [2]
    device.leave()
    service = Device(version, "service")
    sent = [service.publish(f"sessions/{version}/{qos}", str(number), qos) for number in range(50) for qos in (1, 2)]
    for message in sent:
        message.wait_for_publish(PATIENCE)
    service.leave()
    device = Device(version, "lasting", lasting=True)
    assert device.had_session
    came = [device.next() for _ in sent]
    for qos in (1, 2):
        bodies = [int(message.payload) for message in came if message.qos == qos]
        assert bodies == list(range(50)), (qos, bodies)
    device.leave()


def shared(version):
    """Workers at two gateways share the messages. The group keeps its position without them."""
    topic = f"jobs/{version}"
    workers = [Device(version, f"worker-{port}", port=port) for port in PORTS]
    workers[1].messages = workers[0].messages
    for worker in workers:
        assert worker.subscribe(f"$share/workers/{topic}", 2) == [1]
    service = Device(version, "service")
    for number in range(100):
        service.publish(topic, str(number))
    assert sorted(int(workers[0].next().payload) for _ in range(100)) == list(range(100))
    for worker in workers:
        worker.leave()
    service.publish(topic, "later").wait_for_publish(PATIENCE)
    worker = Device(version, "worker")
    worker.subscribe(f"$share/workers/{topic}")
    # The last acknowledgement of a worker may have been lost when it left.
    while worker.next().payload != b"later":
        pass
    worker.leave()
    service.leave()


def same_id(version):
    """A connection at another gateway ends the older one."""
    older = Device(version, "twin")
    older.client.reconnect_delay_set(PATIENCE, PATIENCE)
    newer = Device(version, "twin", port=PORTS[1])
    older.disconnected.get(timeout=PATIENCE)
    older.leave()
    newer.publish("twin", "x").wait_for_publish(PATIENCE)
    assert newer.disconnected.empty()
    newer.leave()


def reserved(version):
    """Nothing is published to names that begin with $."""
    watcher, device = Device(version, "watcher"), Device(version, "device")
    watcher.subscribe("$SYS/#")
    assert watcher.subscribe("#") == [1]
    device.publish("$SYS/x", "refused", 0)
    device.publish("reserved", "taken")
    came = watcher.next()
    while came.retain:
        came = watcher.next()
    assert came.payload == b"taken", came.topic
    watcher.leave()
    device.leave()


def unsupported(version):
    """Enhanced authentication is refused at once, and MQTT 3.1 is not."""
    if version != "5":
        return
    method = Properties(PacketTypes.CONNECT)
    method.AuthenticationMethod = "SCRAM-SHA-256"
    for protocol, more, expected in ((mqtt.MQTTv31, {}, 0), (mqtt.MQTTv5, {"properties": method}, 0x8C)):
        reasons = queue.Queue()
        client = mqtt.Client(CallbackAPIVersion.VERSION2, "old", protocol=protocol)
        client.on_connect = lambda client, data, flags, reason, properties: reasons.put(reason.value)
        client.connect("127.0.0.1", PORTS[0], **more)
        client.loop_start()
        assert reasons.get(timeout=PATIENCE) == expected, protocol
        client.loop_stop()


def websocket(version):
    device = Device(version, "device", transport="websockets")
    assert device.subscribe("websocket") == [1]
    device.publish("websocket", b"x" * 100_000)
    assert device.next().payload == b"x" * 100_000
    device.leave()


def take_over(version):
    """The first gateway is killed after the line `half`. Sessions go on at the other one."""
    count = 1000
    watcher, device = (Device(version, name, lasting=True) for name in ("watcher", "device"))
    assert watcher.subscribe("numbers/+", 2) == [2]
    for client in (watcher, device):
        client.move_when_lost()
    sent, came = [], {1: [], 2: []}
    for number in range(count):
        sent += [device.publish(f"numbers/{qos}", str(number), qos) for qos in (1, 2)]
    # Many others are on their way. What Paho is given while it reconnects, it would send before those.
    sent[count // 2].wait_for_publish(PATIENCE)
    print("half", flush=True)
    for client in (watcher, device):
        flags, _ = client.connected.get(timeout=PATIENCE)
        assert flags.session_present
    sent[-1].wait_for_publish(PATIENCE)
    for qos in (1, 2):
        device.publish(f"numbers/{qos}", str(count), qos)
    while not all(count in numbers[-1:] for numbers in came.values()):
        message = watcher.next()
        came[message.qos].append(int(message.payload))
    assert set(came[1]) == set(range(count + 1)), set(range(count + 1)) - set(came[1])
    assert came[2] == list(range(count + 1)), came[2]
    print(f"{count + 1} sent with each quality; {len(came[1])} came with 1, and {len(came[2])} with 2", flush=True)
    watcher.leave()
    device.leave()


def restart(version):
    """The broker is killed, and started again, after the line `half`."""
    watcher, device = Device(version, "watcher"), Device(version, "device")
    assert watcher.subscribe(f"restart/{version}") == [1]
    sent = []
    for number in range(400):
        sent.append(device.publish(f"restart/{version}", str(number)))
        if number == 200:
            print("half", flush=True)
    for message in sent:
        message.wait_for_publish(PATIENCE)
        assert message.is_published(), message.mid
    came = {int(watcher.next().payload) for _ in range(400)}
    assert came == set(range(400)), set(range(400)) - came
    watcher.leave()
    device.leave()


def main():
    usual = (order, sizes, properties, will, retained, sessions, shared, same_id, reserved, unsupported, websocket)
    known = {scenario.__name__: scenario for scenario in (*usual, restart, take_over)}
    # NAME:VERSION runs with one version.
    for word in sys.argv[2:] or [scenario.__name__ for scenario in usual]:
        name, _, only = word.partition(":")
        for version in [only] if only else VERSIONS:
            known[name](version)
            print(f"passed {name} {version}", flush=True)


main()

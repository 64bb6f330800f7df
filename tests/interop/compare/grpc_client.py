"""Prints what the official client for Python observes: grpc_client.py PREFIX FIRST SECOND.

Producers use the first endpoint, and consumers the second. Each scenario has the topic and the group PREFIX-NAME.
"""

import os
import sys
import threading
import time

from rocketmq import ClientConfiguration, Credentials, FilterExpression, Message, Producer, SimpleConsumer

PREFIX, FIRST, SECOND = sys.argv[1:]
INVISIBLE = 120


def producer(name):
    started = Producer(ClientConfiguration(FIRST, Credentials(), request_timeout=20), (name,))
    started.startup()
    return started


def consumer(name):
    configuration = ClientConfiguration(SECOND, Credentials(), request_timeout=20)
    started = SimpleConsumer(configuration, name, {name: FilterExpression("*")}, await_duration=6)
    started.startup()
    return started


def message(name, properties):
    made = Message()
    made.topic, made.body, made.tag, made.keys = name, b"body", "tag", "key"
    for key in properties:
        made.add_property(key, "v")
    return made


def poll(receiver, count):
    """RocketMQ fails a request that overtakes the client's settings, which travel on another stream."""
    for _ in range(20):
        try:
            return receiver.receive(count, INVISIBLE)
        except Exception as error:
            if '"settings" is null' not in repr(error):
                raise
            time.sleep(0.5)
    raise TimeoutError("the server has no settings of this client")


def receive(receiver):
    for _ in range(15):
        if received := poll(receiver, 8):
            return received[0]
    raise TimeoutError("no message came")


def fields(name):
    sent = producer(name).send(message(name, ["region"]))
    got = receive(consumer(name))
    yield "read", [got.body, got.tag, sorted(got.keys), got.properties.get("region"), got.delivery_attempt]
    yield "same id", got.message_id == sent.message_id


def counts(name):
    producer(name).send(message(name, [f"p{number}" for number in range(128)]))
    yield "read", receive(consumer(name)).properties["p127"]


def idle(name):
    receiver, begun = consumer(name), time.monotonic()
    yield "received", poll(receiver, 1)
    yield "it waited for its await duration only", time.monotonic() - begun < 20


def receipts(name):
    producer(name).send(message(name, []))
    receiver = consumer(name)
    receiver.change_invisible_duration(receive(receiver), 1)
    again = receive(receiver)
    receiver.ack(again)
    yield "attempt", again.delivery_attempt


def run(scenario):
    try:
        for what, value in scenario(f"{PREFIX}-{scenario.__name__}"):
            os.write(1, f"= {scenario.__name__}: {what}: {value}\n".encode())
    except Exception as error:  # noqa: BLE001 - any failure is an observation
        os.write(1, f"= {scenario.__name__}: failed: {error!r}\n".encode())


threads = [threading.Thread(target=run, args=(scenario,)) for scenario in (fields, counts, idle, receipts)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
# A consumer would wait for its last request.
os._exit(0)

"""Runs scenarios with the official client for Python: python3 interop.py ENDPOINT [SCENARIO...].

They run at the same time. Each has a topic and a group with its name, which the Rust half in
tests/tests/interop/main.rs creates.
"""

import os
import sys
import threading
import time
import traceback

from rocketmq import (ClientConfiguration, ConsumeResult, Credentials, FilterExpression, Message,
                      MessageListener, Producer, PushConsumer, SimpleConsumer, TransactionChecker,
                      TransactionResolution)
from rocketmq.grpc_protocol import FilterType

PATIENCE = 60


class Listener(MessageListener):
    """Keeps what comes. Messages with the body `again` are taken at the second attempt, and `poison` never."""

    def __init__(self):
        self.received = []

    def consume(self, message):
        self.received.append(message)
        is_refused = (message.body == b"again" and message.delivery_attempt == 1
                      or message.body == b"poison")
        return ConsumeResult.FAILURE if is_refused else ConsumeResult.SUCCESS


class Checker(TransactionChecker):
    def check(self, message):
        return TransactionResolution.COMMIT


def configuration():
    key, secret = (os.environ.get(name, "") for name in ("INTEROP_ACCESS_KEY", "INTEROP_SECRET"))
    return ClientConfiguration(sys.argv[1], Credentials(key, secret), request_timeout=10)


def producer(topic, checker=None):
    started = Producer(configuration(), (topic,), checker=checker)
    started.startup()
    return started


def message(topic, body, tag=None):
    made = Message()
    made.topic, made.body, made.keys = topic, body.encode(), "k"
    if tag:
        made.tag = tag
    made.add_property("amount", "150")
    return made


def pushed(topic, expression="*"):
    listener = Listener()
    consumer = PushConsumer(configuration(), topic, listener, {topic: FilterExpression(expression)})
    consumer.startup()
    return consumer, listener


def eventually(what, condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"not within {PATIENCE} s: {what}"
        time.sleep(0.01)


def push():
    consumer, listener = pushed("push", "paid")
    sending = producer("push")
    sent = sending.send(message("push", "first", "paid"))
    sending.send(message("push", "not wanted", "open"))
    sending.send(message("push", "again", "paid"))
    eventually("three deliveries", lambda: len(listener.received) == 3)
    first = next(one for one in listener.received if one.body == b"first")
    assert (first.message_id, first.tag, set(first.keys)) == (sent.message_id, "paid", {"k"}), first
    assert first.properties == {"amount": "150"} and not first.corrupted, first.properties
    return consumer, sending


def simple():
    sending = producer("simple")
    sending.send(message("simple", "wanted"))
    filters = {"simple": FilterExpression("amount > 100", FilterType.SQL)}
    consumer = SimpleConsumer(configuration(), "simple", filters, await_duration=5)
    consumer.startup()
    received = []
    while not received:
        received = consumer.receive(8, 15)
    assert [one.body for one in received] == [b"wanted"], received
    consumer.change_invisible_duration(received[0], 20)
    consumer.ack(received[0])
    return consumer, sending


def simple_tag():
    sending = producer("simple-tag")
    for tag in ("open", "paid"):
        sending.send(message("simple-tag", tag, tag))
    consumer = SimpleConsumer(configuration(), "simple-tag", {"simple-tag": FilterExpression("paid")}, await_duration=5)
    consumer.startup()
    received = []
    while not received:
        received = consumer.receive(8, 15)
    assert [one.body for one in received] == [b"paid"], received
    consumer.ack(received[0])
    return consumer, sending


def fifo():
    """Messages of a group come one after the other."""
    sending = producer("fifo")
    bodies = [str(number).encode() for number in range(10)]
    for body in bodies:
        made = message("fifo", body.decode())
        made.message_group = "group"
        sending.send(made)
    consumer, listener = pushed("fifo")
    eventually("ten messages", lambda: len(listener.received) >= 10)
    assert [one.body for one in listener.received] == bodies, listener.received
    return consumer, sending


def dead_letter():
    """The group allows two attempts. The Rust half looks for the dead letter."""
    consumer, listener = pushed("dead-letter")
    sending = producer("dead-letter")
    sending.send(message("dead-letter", "poison"))
    eventually("two attempts", lambda: len(listener.received) == 2)
    assert [one.delivery_attempt for one in listener.received] == [1, 2], listener.received
    return consumer, sending


def delayed():
    consumer, listener = pushed("delayed")
    sending, late = producer("delayed"), message("delayed", "late")
    due = int(time.time()) + 2
    late.delivery_timestamp = due
    sending.send(late)
    eventually("the message that is due", lambda: listener.received)
    assert time.time() >= due, "it came too early"
    return consumer, sending


def transaction():
    """One is committed, and the other one is found by the broker."""
    consumer, listener = pushed("transaction")
    sending = producer("transaction", Checker())
    for body in ["committed", "found"]:
        begun = sending.begin_transaction()
        sending.send(message("transaction", body), begun)
        if body == "committed":
            begun.commit()
    eventually("both messages", lambda: len(listener.received) == 2)
    return consumer, sending


def restart():
    """The broker is killed and started again when half of the messages are sent."""
    consumer, listener = pushed("restart")
    sending = producer("restart")

    def is_sent(body):
        try:
            return sending.send(message("restart", body))
        except Exception:  # The broker is away.
            return None

    bodies = [f"{number:03}" for number in range(200)]
    for body in bodies:
        eventually("a message is sent", lambda: is_sent(body))
        if body == "100":
            print("half", flush=True)
    eventually("all are received",
               lambda: {one.body.decode() for one in list(listener.received)} == set(bodies))
    return consumer, sending


def run(scenario, failed):
    begun = time.monotonic()
    try:
        for client in scenario():
            client.shutdown()
        print(f"ok {scenario.__name__} ({1000 * (time.monotonic() - begun):.0f} ms)", flush=True)
    except BaseException:
        failed.append(scenario)
        print(f"FAILED {scenario.__name__}: {traceback.format_exc()}", flush=True)


def main():
    failed = []
    usual = (push, simple, simple_tag, fifo, dead_letter, delayed, transaction)
    named = [scenario for scenario in (*usual, restart) if scenario.__name__ in sys.argv[2:]]
    threads = [threading.Thread(target=run, args=(scenario, failed)) for scenario in named or usual]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    sys.exit(1 if failed else 0)


main()

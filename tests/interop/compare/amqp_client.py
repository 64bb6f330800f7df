"""Prints what Qpid Proton observes: amqp_client.py PREFIX FIRST SECOND.

Senders use the first address, and receivers the second. Each scenario has the queue PREFIX-NAME.
"""

import socket
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import scenes
from proton import (
    Delivery,
    Described,
    Message,
    Timeout,
    char,
    decimal32,
    float32,
    int32,
    symbol,
    timestamp,
    ubyte,
    uint,
    ulong,
    ushort,
)
from proton.reactor import AtMostOnce, Copy, Filter, LinkOption, Selector
from proton.utils import BlockingConnection, LinkDetached, SyncRequestResponse

PREFIX, FIRST, SECOND = sys.argv[1:]
PATIENCE = 60
FIELDS = {
    "id": uuid.UUID(int=1), "address": "elsewhere", "subject": "paid", "reply_to": "replies", "correlation_id": ulong(7),
    "content_type": "text/plain", "content_encoding": "identity", "expiry_time": 4_000_000_000, "creation_time": 1_700_000_000,
    "group_id": "g", "group_sequence": 3, "reply_to_group_id": "r", "durable": True, "priority": 7,
}
VALUES = [
    None, True, "text", b"\x00\xff", -7, int32(3), ubyte(1), ushort(2), uint(3), ulong(2**64 - 1), 0.1, float32(0.5),
    timestamp(1_700_000_000_123), uuid.UUID(int=9), symbol("s"), char("c"), decimal32(5),
]


class Kind(LinkOption):
    """Says whether the address is a queue or a topic."""

    def __init__(self, kind):
        self.kind = kind

    def apply(self, link):
        (link.target if link.is_sender else link.source).capabilities.put_object(symbol(self.kind))


def connect(address):
    return BlockingConnection(address, timeout=PATIENCE, allowed_mechs="ANONYMOUS")


def sender(name, *options, kind="queue"):
    return connect(FIRST).create_sender(name, options=[Kind(kind), *options])


def receiver(name, *options, kind="queue", credit=None):
    """Without `credit`, it asks for one message at a time."""
    return connect(SECOND).create_receiver(name, credit=credit, options=[Kind(kind), *options])


def fill(name, bodies, kind="queue"):
    link = sender(name, kind=kind)
    for body in bodies:
        link.send(Message(body=body, durable=True))


def take(link):
    message = link.receive()
    link.accept()
    return message


def flush(link):
    """Closes the connection, so that the server has seen all outcomes."""
    link.close()
    link.connection.close()


def until_end(link):
    return list(iter(lambda: take(link).body, "end"))


def dead_letter(name):
    """A dead-letter queue may be created with its first message."""
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            return take(receiver(f"%DLQ%{name}")).body
        except LinkDetached:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def typed(value):
    if isinstance(value, dict):
        return {str(key): typed(inner) for key, inner in value.items()}
    return repr(bytes(value)) if isinstance(value, memoryview) else f"{type(value).__name__} {value}"


def attach(create):
    try:
        link = create()
        # A refusal is a detach that follows the attach.
        link.connection.create_sender(f"{PREFIX}-round-trip", options=Kind("queue"))
    except LinkDetached as error:
        return f"refused with {error.condition}"
    return "attached"


def fifo(name, saw):
    fill(name, range(50))
    link = receiver(name, credit=10)
    saw("50 are in order", [take(link).body for _ in range(50)] == list(range(50)))
    presettled = sender(name, AtMostOnce())
    presettled.send(Message(body="presettled"))
    flush(presettled)
    saw("sent without an outcome", take(link).body)


def bare_message(name, saw):
    producer, link = sender(name), receiver(name)
    properties = {f"p{number}": value for number, value in enumerate(VALUES)}
    producer.send(Message(body="", properties=properties, annotations={symbol("x-opt-mine"): uint(1)}, **FIELDS))
    came = take(link)
    saw("fields", {field: getattr(came, field) for field in FIELDS})
    saw("properties", typed(came.properties))
    saw("annotation", typed(came.annotations["x-opt-mine"]))
    producer.send(Message(body="little"))
    came = take(link)
    saw("added to an empty message", [field for field in [*FIELDS, "properties"] if getattr(came, field) != getattr(Message(), field)])


def bodies(name, saw):
    producer, link = sender(name), receiver(name)
    for what, body, inferred in (
        ("none", None, False), ("string", "é", False), ("empty string", "", False), ("binary value", b"\xff", False),
        ("data", b"text", True), ("number", uint(7), False), ("list", [1, "a"], False), ("sequence", [1, "a"], True),
        ("map", {"a": symbol("b")}, False), ("described", Described(symbol("mine"), "a"), False),
    ):
        producer.send(Message(body=body, inferred=inferred))
        came = take(link)
        saw(what, [typed(came.body), came.inferred])
    large = bytes(range(256)) * 4000
    producer.send(Message(body=large, inferred=True))
    came = take(link)
    saw("1 MB is unchanged", bytes(came.body) == large)


def selectors(name, saw):
    link, producer = receiver(name, Selector("amount > 1 AND region = 'eu'")), sender(name)
    for amount, region in ((1, "eu"), (2, "us"), (3, "eu")):
        producer.send(Message(body=amount, properties={"amount": amount, "region": region}))
    saw("selected", take(link).body)
    others = receiver(name)
    saw("left for others", [take(others).body, take(others).body])


def outcomes(name, saw):
    for what, state, failed in (
        ("released", Delivery.RELEASED, False), ("modified", Delivery.MODIFIED, False), ("failed", Delivery.MODIFIED, True),
    ):
        fill(f"{name}-{what}", ["first"])
        link = receiver(f"{name}-{what}")
        link.receive()
        link.fetcher.unsettled[0].local.failed = failed
        link.settle(state)
        saw(f"delivery count when {what}", take(link).delivery_count)
    fill(name, ["rejected", "accepted"])
    link = receiver(name)
    link.receive()
    link.reject()
    saw("after a rejected one", take(link).body)
    flush(link)
    fill(name, ["end"])
    saw("left", until_end(receiver(name)))
    saw("dead letter", dead_letter(name))


def undeliverable_here(name, saw):
    fill(name, ["not here"])
    link = receiver(name)
    link.receive()
    other = receiver(name)
    link.fetcher.unsettled[0].local.undeliverable = True
    link.settle(Delivery.MODIFIED)
    fill(name, ["next"])
    saw("the same link gets", take(link).body)
    saw("another link gets", take(other).body)


def lost_connection(name, saw):
    """A consumer receives a message and crashes, until the message is a dead letter."""
    fill(name, ["poison"])
    dead, counts, link = ThreadPoolExecutor().submit(dead_letter, name), set(), receiver(name)
    while not dead.done():
        try:
            counts.add(link.receive(0.2).delivery_count)
        except Timeout:
            continue
        link.connection.conn.transport._selectable._delegate.shutdown(socket.SHUT_RDWR)
        link = receiver(name)
    # Artemis does not count every lost connection, so it may repeat a number.
    saw("delivery counts", sorted(counts))
    saw("dead letter", dead.result())


def request_reply(name, saw):
    requests, client = receiver(name), SyncRequestResponse(connect(FIRST), name)
    client.sender.send(Message(body="ping", reply_to=client.reply_to, correlation_id="1"))
    request = take(requests)
    reply = Message(address=request.reply_to, body="pong", correlation_id=request.correlation_id)
    requests.connection.create_sender(None).send(reply)
    client.connection.wait(lambda: client.response is not None)
    saw("reply", [client.response.body, client.response.correlation_id])


def topics(name, saw):
    fill(name, ["too early"], "topic")
    links = [receiver(name, kind="topic") for _ in range(2)]
    fill(name, ["a", "b", "end"], "topic")
    saw("two subscribers get", [until_end(link) for link in links])


def browse(name, saw):
    fill(name, ["a", "b", "end"])
    saw("copies", until_end(receiver(name, Copy())))
    saw("still there", until_end(receiver(name)))


def aborted(name, saw):
    """More transfers are aborted than the sender has credit for."""
    producer = sender(name)
    link, connection = producer.link, producer.connection
    for number in range(1100):
        connection.wait(lambda: link.credit > 0)
        delivery = link.delivery(f"aborted-{number}")
        link.stream(Message(body="aborted").encode()[:10])
        connection.wait(lambda delivery=delivery: delivery.pending == 0)
        delivery.abort()
    producer.send(Message(body="end"))
    saw("received before the next message", until_end(receiver(name)))


def refusals(name, saw):
    unknown = Filter({symbol("mine"): Described(symbol("example.com:unknown-filter"), "a")})
    saw("an invalid selector", attach(lambda: receiver(name, Selector("amount >"))))
    saw("an unknown filter", attach(lambda: receiver(name, unknown)))
    fill(name, ["creates the queue"])
    take(receiver(name))
    saw("the dead-letter queue, before its first message", attach(lambda: receiver(f"%DLQ%{name}")))
    saw("a source without an address", attach(lambda: receiver(None)))


scenes.run(PREFIX, [
    fifo, bare_message, bodies, selectors, outcomes, undeliverable_here, lost_connection, request_reply, topics, browse,
    aborted, refusals,
])

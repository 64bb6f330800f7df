"""Runs scenarios with Qpid Proton: python3 proton_client.py ADDRESS OTHER_ADDRESS.

Producers use one gateway and consumers the other. The Rust half is in tests/tests/interop/jms.rs.
"""

import sys
import uuid

from proton import Message, char, decimal32, float32, int32, symbol, timestamp, ubyte, uint, ulong, ushort
from proton.handlers import TransactionHandler
from proton.reactor import Selector
from proton.utils import BlockingConnection, SyncRequestResponse

PATIENCE = 60
FIELDS = [
    "id", "address", "subject", "reply_to", "correlation_id", "content_type", "content_encoding",
    "expiry_time", "creation_time", "group_id", "group_sequence", "reply_to_group_id", "body",
]


def take(receiver):
    message = receiver.receive(PATIENCE)
    receiver.accept()
    return message


def typed(properties):
    plain = {name: bytes(value) if isinstance(value, memoryview) else value for name, value in (properties or {}).items()}
    return {name: (type(value), value) for name, value in plain.items()}


def bare_message(producing, consuming):
    """Fields and properties arrive with their types, and none is added."""
    values = [
        None, True, "text", b"\x00\xff", -7, int32(3), ubyte(1), ushort(2), uint(3), ulong(2**64 - 1), 0.1,
        float32(0.5), timestamp(1_700_000_000_123), uuid.UUID(int=9), symbol("s"), char("c"), decimal32(5),
    ]
    full = Message(
        id=uuid.UUID(int=1), address="elsewhere", subject="paid", reply_to="answers", correlation_id=ulong(7),
        content_type="text/plain", content_encoding="identity", expiry_time=4_000_000_000, creation_time=1_700_000_000,
        group_id="g", group_sequence=3, reply_to_group_id="r", body={"a": [1, 2]},
        properties={f"value {number}": value for number, value in enumerate(values)},
    )
    sender, receiver = producing.create_sender("bare"), consuming.create_receiver("bare")
    for sent in (full, Message(body="little", ttl=600)):
        sender.send(sent)
        came = take(receiver)
        for field in FIELDS:
            assert getattr(came, field) == getattr(sent, field), (field, came)
        assert typed(came.properties) == typed(sent.properties), came


def selector(producing, consuming):
    receiver = consuming.create_receiver("selected", options=Selector("amount > 1 AND region = 'eu'"))
    sender = producing.create_sender("selected")
    for amount, region in ((1, "eu"), (2, "us"), (3, "eu")):
        sender.send(Message(body=amount, properties={"amount": uint(amount), "region": symbol(region)}))
    assert take(receiver).body == 3


def fifo(producing, consuming):
    sender = producing.create_sender("work")
    for number in range(50):
        sender.send(Message(body=number, durable=True))
    receiver = consuming.create_receiver("work", credit=10)
    assert [take(receiver).body for _ in range(50)] == list(range(50))


def request_reply(producing, consuming):
    """The requester has a dynamic receiver."""
    requests = consuming.create_receiver("service")
    client = SyncRequestResponse(producing, "service")
    client.sender.send(Message(body="ping", reply_to=client.reply_to, correlation_id="1"))
    request = take(requests)
    reply = Message(address=request.reply_to, body="pong", correlation_id=request.correlation_id)
    consuming.create_sender(None).send(reply)
    producing.wait(lambda: client.response is not None, timeout=PATIENCE)
    assert (client.response.body, client.response.correlation_id) == ("pong", "1")


class TransactionEvents(TransactionHandler):
    last = None

    def on_transaction_declared(self, event):
        self.last = "declared"

    def on_transaction_aborted(self, event):
        self.last = "abort"

    def on_transaction_committed(self, event):
        self.last = "commit"


def transactions(producing, consuming):
    """Its requests to the coordinator have a header, and symbolic descriptors."""
    sender = producing.create_sender("transacted")
    events = TransactionEvents()
    for ending in ("abort", "commit"):
        transaction = producing.container.declare_transaction(producing.conn, handler=events)
        producing.wait(lambda: events.last == "declared", timeout=PATIENCE)
        delivery = transaction.send(sender.link, Message(body=ending))
        producing.wait(lambda sent=delivery: sent.remote_state, timeout=PATIENCE)
        getattr(transaction, ending)()
        producing.wait(lambda expected=ending: events.last == expected, timeout=PATIENCE)
    assert take(consuming.create_receiver("transacted")).body == "commit"


def main():
    for scenario in (bare_message, selector, fifo, request_reply, transactions):
        connections = [BlockingConnection(address, timeout=PATIENCE) for address in sys.argv[1:3]]
        scenario(*connections)
        for connection in connections:
            connection.close()
        print(f"passed {scenario.__name__}", flush=True)


main()

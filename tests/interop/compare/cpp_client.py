"""Prints what the C++ library observes, through its package for Python: cpp_client.py PREFIX FIRST SECOND."""

import os
import sys
import time

from rocketmq.client import Message, Producer, PushConsumer

PREFIX, FIRST, SECOND = sys.argv[1:]
NAME = f"{PREFIX}-batch"


def message(body):
    made = Message(NAME)
    made.set_body(body)
    made.set_tags("tag")
    made.set_keys("key")
    return made


producer = Producer(NAME, timeout=30_000)
producer.set_namesrv_addr(FIRST)
producer.start()
print("= batch: single:", producer.send_sync(message("a")).status.name)
print("= batch: batch:", producer.send_batch([message(body) for body in "bcd"]).status.name)
print("= batch: compressed:", producer.send_sync(message("e" * 20_000)).status.name)

received = set()
consumer = PushConsumer(NAME)
consumer.set_namesrv_addr(SECOND)
consumer.subscribe(NAME, lambda one: received.add((one.body[:1], len(one.body), one.tags, one.keys)))
consumer.start()
end = time.monotonic() + 90
# A batch that is taken for one message begins with a zero, so the library shows an empty body.
while len(received) < (3 if (b"", 0, b"", b"") in received else 5) and time.monotonic() < end:
    time.sleep(0.1)
print("= batch: consumed:", sorted(received), flush=True)
# The library can hang when it is closed.
os._exit(0)

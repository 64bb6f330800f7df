"""MQTT traffic through the gateways' Service, with mosquitto's clients over TLS. One that exits starts again."""

import itertools
import re
import subprocess
import threading
import time

from network import background
from pod import Pod

PAUSE_SECONDS = 0.05
BATCH_MESSAGES = 10
BATCH_SECONDS_MAX = 5
# The reason codes Success and No matching subscribers.
PUBACK = re.compile(r"received PUBACK \(Mid: (\d+), RC:(?:0|16)\)")


class Traffic:
    def __init__(self, client: Pod, options: list[str]) -> None:
        self.client = client
        self.options = [*options, "-V", "5", "-q", "1", "-t", "sensors/1", "-d"]
        self.acknowledged: set[str] = set()
        self.received: set[str] = set()
        self.numbers = itertools.count()
        self.subscribed = threading.Event()
        self.stopping = threading.Event()
        background(self.subscribe)
        self.publisher = threading.Thread(target=self.publish, daemon=True)
        self.publisher.start()

    def command(self, program: str, *options: str) -> list[str]:
        return ["/usr/bin/stdbuf", "-oL", f"/usr/bin/{program}", *self.options, *options]

    def subscribe(self) -> None:
        """With a persistent session, until the test ends."""
        command = self.client.inside(self.command("mosquitto_sub", "-c", "-i", "subscriber", "-x", "3600"))
        while True:
            with (
                self.client.log.open("a") as log,
                subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as process,
            ):
                assert process.stdout
                for line in process.stdout:
                    if line.startswith("Subscribed") and line.endswith(": 1\n"):
                        self.subscribed.set()
                    elif line.startswith("message-"):
                        self.received.add(line.strip())
            time.sleep(PAUSE_SECONDS)

    def publish(self) -> None:
        """A process for each batch, because `mosquitto_pub -l` neither reconnects nor exits after a DISCONNECT."""
        self.subscribed.wait()
        while not self.stopping.wait(PAUSE_SECONDS):
            batch = [f"message-{next(self.numbers)}" for _ in range(BATCH_MESSAGES)]
            result = self.client.execute(
                self.command("mosquitto_pub", "-l"), "\n".join(batch) + "\n", BATCH_SECONDS_MAX
            )
            # mosquitto numbers the packets of a process from 1.
            self.acknowledged.update(batch[int(packet) - 1] for packet in PUBACK.findall(result.stdout))

    def stop(self) -> set[str]:
        """Stops publishing, and returns what was acknowledged."""
        self.stopping.set()
        self.publisher.join()
        return self.acknowledged.copy()

"""Runs the scenarios of a program at the same time, and prints their facts."""

import os
import sys
import threading
import traceback

PRINTING = threading.Lock()


def run(prefix, scenarios):
    """Each scenario gets its name PREFIX-NAME, and a function that prints a fact."""

    def play(scenario):
        title = scenario.__name__.replace("_", "-")

        def saw(what, value):
            with PRINTING:
                print(f"= {title}: {what}: {value}", flush=True)

        try:
            scenario(f"{prefix}-{title}", saw)
        except Exception as error:  # noqa: BLE001 - any failure is an observation
            traceback.print_exc()
            saw("failed", repr(error))

    threads = [threading.Thread(target=play, args=(scenario,)) for scenario in scenarios]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    sys.stderr.flush()
    # The threads of clients that are still connected would keep the process alive.
    os._exit(0)

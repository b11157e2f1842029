"""A program with a topic function, which runs with 0.11.0 and with this version.

The function fails on the number 13, and writes the others to the file `booked`.
"""

import signal
import threading
from pathlib import Path

from coterie import Cluster, Config

if __name__ == "__main__":
    cluster = Cluster(Config.from_env(repl_retry=0.05, repl_attempts=2))

    @cluster.on("orders", each="node", name="copy")
    def copy(number: int) -> None:
        if number == 13:
            raise ConnectionError("the database is down")
        with Path("booked").open("a") as books:
            books.write(f"{number}\n")

    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    with cluster:
        print("registered all", flush=True)
        stop.wait()

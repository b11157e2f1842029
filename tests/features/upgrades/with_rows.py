"""A worker with a counter and a diary. Its arguments name the classes to run."""

import signal
import sys

import coterie
from coterie import Cluster, ClusterActor


class Counter(ClusterActor[int]):
    def add(self) -> int:
        self.state += 1
        return self.state


class Diary(ClusterActor[int]):
    """Appends each text, and keeps the numbers of the latest two. Its replies name the version that has run."""

    texts = coterie.Rows[int, str]()
    latest = coterie.Rows[str, int]()

    def write(self, text: str) -> tuple[int, str]:
        self.state += 1
        self.latest.put(text, self.texts.append(text))
        if self.state > 2:
            self.latest.delete(self.texts.get(self.state - 2))
        return self.state, coterie.__version__


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with Cluster.from_env() as cluster:
        for name in sys.argv[1:]:
            cluster.register({"counter": Counter, "diary": Diary}[name], name=name, each="key")
        print("registered all", flush=True)
        signal.pause()

"""A fleet of devices, with an alarm for each one that falls silent.

`python -m examples.fleet.app` simulates 10,000 of them. `coterie worker examples.fleet.app:cluster` runs only the actors.
"""

import argparse
import queue
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from coterie import Cluster, ClusterActor, Publish

cluster = Cluster.from_env()


@dataclass
class Health:
    battery: int = 0  # percent, at the last report
    silent: bool = False


@dataclass
class Alarm:
    device: str
    battery: int


@cluster.actor(name="device", each="key", history="7d")
class Device(ClusterActor[Health]):
    def report(self, battery: int, next_within: float) -> None:
        """Take a report, which promises the next one within so many seconds."""
        if self.state.silent:
            self.node.tell(Publish("recoveries", self.key))
        self.state = Health(battery)
        # This replaces the earlier timer, even if that is already due. So a backlog of reports raises no alarm.
        self.timers.set("silence", Device.raise_alarm, after=next_within)

    def raise_alarm(self) -> None:
        self.state.silent = True
        self.node.tell(Publish("alarms", Alarm(self.key, self.state.battery)))

    def retire(self) -> None:
        self.delete_key()


def simulate(devices: int) -> None:
    """Let each device report. Every thousandth one then breaks its promise."""
    alarms: queue.SimpleQueue[Alarm] = queue.SimpleQueue()
    failing = range(0, devices, 1000)

    @cluster.on("alarms", each="process")
    def collect(alarm: Alarm) -> None:
        alarms.put(alarm)

    def report(number: int) -> None:
        device = cluster.actor_named("device", Device, key=number).using(timeout=60)
        if number in failing:
            device.ask(Device.report, battery=1, next_within=2)
        else:
            device.ask(Device.report, battery=80, next_within=24 * 3600)

    with cluster, ThreadPoolExecutor(64) as pool:
        print(len(list(pool.map(report, range(devices)))), "devices have reported")
        for _ in failing:
            alarm = alarms.get()
            print(f"device {alarm.device} is silent; its battery was at {alarm.battery} %")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Simulate a fleet of devices.")
    parser.add_argument("--devices", type=int, default=10_000)
    simulate(parser.parse_args().devices)

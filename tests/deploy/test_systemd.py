"""The systemd unit and the scheduled backup, set up as the guides say."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterator

import pytest

from tests.deploy.booted import Booted, download_wheels, missing_requirement
from tests.guides.page import blocks
from tests.support.processes.commands import ROOT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

UNIT = "coterie@n1"
ADDRESS = "10.0.0.1"  # the address in the guide
NETWORK = f"ip addr add {ADDRESS}/24 dev eth0 && ip route add default via 10.0.0.254"
STATE = "/var/lib/private/coterie/n1"  # where systemd keeps the state directory of a dynamic user


def follow_page(machine: Booted, page: str) -> None:
    """Write the files and run the commands of a page that need their own machine."""
    for block in blocks(ROOT / "docs" / page):
        if "machine" in block.comments and block.title:
            machine.run(f"printf %s {shlex.quote(block.text)} > {block.title}")
        elif "machine" in block.comments:
            for command, _ in block.commands:
                machine.run(command, 300)


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Booted]:
    if reason := missing_requirement():
        pytest.skip(reason)
    made = tmp_path_factory.mktemp("systemd")
    (made / "machine").mkdir()
    with Booted(made / "machine", download_wheels(made)) as machine:
        machine.run(f"ip link add eth0 type veth peer name switch && ip link set switch up && ip link set eth0 up && {NETWORK}")
        follow_page(machine, "reference/platforms.md")
        yield machine


def show(machine: Booted, name: str) -> str:
    return machine.run(f"systemctl show --property={name} --value {UNIT}").strip()


def wait_active(machine: Booted) -> None:
    try:
        eventually(lambda: show(machine, "ActiveState") == "active", "the unit is active", within=60)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{machine.run(f'journalctl --no-pager --lines=40 --unit={UNIT}')}") from None


@pytest.fixture
def stopped(machine: Booted) -> Iterator[Booted]:
    """Return the machine with the unit stopped and its failures reset.

    Restore its settings afterwards.
    """
    machine.run(
        f"systemctl stop {UNIT}; systemctl reset-failed {UNIT} 2>&1; cp /etc/coterie/n1.env /run/n1.env; ip addr flush dev eth0; {NETWORK}"
    )
    yield machine
    machine.run(f"systemctl stop {UNIT}; cp /run/n1.env /etc/coterie/n1.env; ! mountpoint --quiet {STATE} || umount {STATE}")


EVERYWHERE = "COTERIE_RAFT_ADDR=:9520\\nCOTERIE_MEM_BIND=:7946\\nCOTERIE_MGMT_ADDR=:17946\\n"
FAULTS = {
    "no address yet": ("ip addr flush dev eth0", NETWORK),
    "no route yet": (f"printf '{EVERYWHERE}' >> /etc/coterie/n1.env; ip addr flush dev eth0", NETWORK),
    "a name that does not resolve yet": (
        "echo COTERIE_RAFT_ADDR=n1.cluster.test:9520 >> /etc/coterie/n1.env",
        f"echo {ADDRESS} n1.cluster.test >> /etc/hosts",
    ),
    "a full disk": (
        f"mount -t tmpfs -o size=300m disk {STATE} && mkdir {STATE}/lost+found && ! dd if=/dev/zero of={STATE}/lost+found/1 bs=1M",
        f"rm {STATE}/lost+found/1",
    ),
    "a certificate that has not arrived": ("mv /etc/coterie/n1.pem /run/n1.pem", "mv /run/n1.pem /etc/coterie/n1.pem"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_the_unit_recovers_when_a_fault_ends(stopped: Booted, fault: str) -> None:
    begins, ends = FAULTS[fault]
    stopped.run(begins)
    stopped.run(f"systemctl start --no-block {UNIT}")
    eventually(lambda: int(show(stopped, "NRestarts")) > 0, "systemd has tried again", within=60)
    stopped.run(ends)
    wait_active(stopped)
    assert show(stopped, "StartLimitIntervalUSec") == "0", "systemd never stops retrying"


RESTORED = {
    "files of root in the node's directory": f"chown -R root: {STATE}/*",
    "a directory that root created": f"rm /var/lib/coterie/n1 && mv {STATE} /var/lib/coterie/n1 && chown -R root: /var/lib/coterie/n1",
}


@pytest.mark.parametrize("how", RESTORED)
def test_the_unit_starts_with_files_that_root_restored(stopped: Booted, how: str) -> None:
    stopped.run(RESTORED[how])
    stopped.run(f"systemctl start --no-block {UNIT}")
    wait_active(stopped)


def test_an_invalid_configuration_stops_the_unit_for_good(stopped: Booted) -> None:
    stopped.run("echo COTERIE_RAFT_ADDR=nowhere >> /etc/coterie/n1.env")
    stopped.run(f"systemctl start --no-block {UNIT}")
    eventually(lambda: show(stopped, "ActiveState") == "failed", "the unit has failed", within=60)
    assert (show(stopped, "ExecMainStatus"), show(stopped, "NRestarts")) == ("2", "0")


def test_restore_and_scheduled_backup_work_as_documented(stopped: Booted) -> None:
    stopped.run(f"echo COTERIE_JOIN= >> /etc/coterie/n1.env; rm -rf {STATE}/*; systemctl start {UNIT}; rm -f /var/backups/*")
    follow_page(stopped, "reference/recovery.md")
    wait_active(stopped)
    # A time zone in which it is a few seconds before three o'clock.
    west = int(time.time()) % 86400 - (3 * 3600 - 5)
    zone = f"TEST{'-' if west < 0 else ''}{abs(west) // 3600}:{abs(west) // 60 % 60}:{abs(west) % 60}"
    stopped.run(f"systemd-run --unit=cron-at-three --setenv=TZ={zone} cron -f")
    try:
        eventually(lambda: ".backup\n" in stopped.run("ls /var/backups"), "cron has made a backup", within=60)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{stopped.run('journalctl --no-pager --lines=40')}") from None
    finally:
        stopped.run("systemctl stop cron-at-three")
    assert '"sound": true' in stopped.run("/opt/coterie/bin/coterie check --output json /var/backups/coterie-???.backup")

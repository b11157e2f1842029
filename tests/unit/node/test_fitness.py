"""Whether a node can serve, and what follows from it."""

import pytest

from coterie import DiskFull, NoQuorum
from coterie.node.fitness import SICKNESSES, Signs, judge
from coterie.node.metrics.metrics import UNFIT


@pytest.mark.parametrize(
    ("signs", "state", "sickness", "refusal"),
    [
        ("", "running", "", None),
        ("low_disk", "running", "", None),
        ("no_leader", "running", "", None),
        ("behind no_leader", "waiting", "", None),
        ("stopping", "stopping", "", None),
        ("disk_full behind low_disk", "waiting", "disk_full", DiskFull),
        ("disk_full disk_stalled", "stalled", "disk_full", DiskFull),
        ("disk_stalled", "stalled", "disk_stalled", NoQuorum),
        ("disk_stalled no_leader", "stalled", "disk_stalled", None),
        ("unreachable", "waiting", "unreachable", None),
        ("unreachable no_leader", "waiting", "unreachable", NoQuorum),
        ("cut_off", "waiting", "cut_off", None),
    ],
)
def test_the_signs_decide_readiness_the_reported_cause_and_refusals(signs, state, sickness, refusal):
    fitness = judge(Signs(**{name: name for name in signs.split()}))
    error = fitness.refusal("n1")
    assert (fitness.condition.state, fitness.sickness, error and type(error)) == (state, sickness, refusal)


def test_the_metric_has_each_sickness():
    assert set(UNFIT) == {cause.value for cause in SICKNESSES}

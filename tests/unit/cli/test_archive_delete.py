"""`coterie archive delete` spares a lineage that still grows."""

import time

import pytest
from click.testing import CliRunner

from coterie.cli.archive import IN_USE, archive
from coterie.node.archive.lineage import lineages
from coterie.node.archive.stores import open_store

NAME = "20270103T080000Z-5f1c09aa-3b7e21"
SEGMENT = "log/000000000/000000000000-1-2-{time}-9"
PART = "parts/00000000000000000002-{time}/000000000000000-9"


@pytest.mark.parametrize("stem", [SEGMENT, PART])
@pytest.mark.parametrize(("age", "flags", "stays"), [(0, [], True), (0, ["--force"], False), (2 * IN_USE, [], False)])
def test_a_growing_lineage_without_a_base_needs_force(tmp_path, stem, age, flags, stays):
    store = open_store(tmp_path.as_uri())
    store.put(f"{NAME}/{stem.format(time=round(1000 * (time.time() - age)))}-{'0' * 32}", b"x")
    result = CliRunner().invoke(archive, ["delete", store.url, NAME, *flags])
    assert (lineages(store), result.exit_code != 0) == ([NAME] * stays, stays)

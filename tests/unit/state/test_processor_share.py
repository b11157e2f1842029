"""When a node reports that it lacks processor time."""

import pytest

from coterie.state.processor import ProcessorShare, Usage


def after_passes(seconds, share, every=0.1, page_reads=0):
    processor = ProcessorShare("n2")
    for number in range(int(25 / every)):
        processor.worked(Usage(number * every, 0.0, 0), Usage(number * every + seconds, share * seconds, page_reads))
    return processor


def test_a_busy_node_with_a_quarter_of_a_core_is_named_for_a_while():
    processor = after_passes(0.08, 0.25)
    assert processor.warning.facts.code == "processor_short"
    assert processor.warning.startswith("n2 lacks processor time: it gets 0.25 of a core")
    assert processor.ends_at < 55


@pytest.mark.parametrize(
    "passes", [(0.08, 0.9), (0.001, 0.1), (0.08, 0.1, 0.1, 3), (11.0, 0.0, 12.0)], ids=["whole core", "idle", "cold disk", "paused"]
)
def test_other_causes_are_not_blamed_on_the_processor(passes):
    assert not after_passes(*passes).warning

"""Suspects of a death run in ever smaller groups, and at last alone."""

from coterie.durable.turns.suspects import LONGEST_RUN, Admission, Suspects


def admitted(suspects, *deaths):
    admissions = [Admission(each) for each in deaths]
    for each in admissions:
        suspects.add(each, 0.0)
    return admissions


def test_groups_shrink_with_each_death():
    assert [sum(each.granted.done for each in admitted(Suspects(), *[deaths] * 100)) for deaths in range(5)] == [100, 64, 8, 1, 1]


def test_a_frequent_suspect_runs_alone_and_in_its_order():
    suspects = Suspects()
    first, frequent, left, last = admitted(suspects, 0, 3, 3, 0)
    assert (frequent.granted.done, last.granted.done) == (False, False)
    suspects.remove(left, 1.0)
    suspects.remove(first, 1.0)
    assert (frequent.granted.done, last.granted.done) == (True, False)
    suspects.remove(frequent, 2.0)
    assert last.granted.done


def test_a_suspect_that_hangs_holds_up_the_others_only_for_a_while():
    suspects = Suspects()
    _, second = admitted(suspects, 3, 3)
    assert suspects.wake_at == LONGEST_RUN
    suspects.advance(LONGEST_RUN)
    assert second.granted.done

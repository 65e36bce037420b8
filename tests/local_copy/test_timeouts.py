"""When the timeout of a call ends."""

from replidict.local_copy.timeouts import DictTimeout, Timeouts


def test_the_rest_of_a_timeout_starts_again_with_its_whole_length():
    """A call that has used most of the dict's timeout gets all of it again when the copy makes progress."""
    timeouts = Timeouts()
    rest = timeouts.time_left(deadline=110.0, seconds=DictTimeout(10.0), now=108.0)
    assert rest == 2.0
    timeouts.note_progress(109.0)
    assert timeouts.end(110.0, rest) == 119.0


def test_the_rest_of_a_calls_own_timeout_never_starts_again():
    """Progress doesn't extend what is left of a `timeout=` that was passed to the call."""
    timeouts = Timeouts()
    rest = timeouts.time_left(deadline=110.0, seconds=10.0, now=108.0)
    timeouts.note_progress(109.0)
    assert timeouts.end(110.0, rest) == 110.0

"""An error keeps its class on the way to another process, although only released names are sent."""

import pickle
from traceback import format_exception_only

import pytest

from replidict import AccessDenied, EncodingError, Options, errors
from replidict.calls.encoding import encoded_key, encoded_value
from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import Access, Touch
from replidict.fsm.values.codec import DEFAULT_CODEC, encode_key
from replidict.local_copy.proposals import refusal_in
from replidict.messages.failures import pack, unpack
from replidict.node.serving.token_feed import check_encoded

SMALL = Options(max_key_bytes=1024, max_value_bytes=1024)
LONG = "x" * 5000
TOKEN = Access("""it's "web" may not holds or awaits """, (), ())


@pytest.mark.parametrize(
    ("fail", "public", "internal"),
    [
        (lambda: TOKEN.check(Touch("key", "k")), AccessDenied, errors.MissingRight),
        (lambda: errors.raise_copy(TOKEN.ended()), AccessDenied, AccessDenied),
        (lambda: encoded_key(LONG, SMALL), EncodingError, errors.TooLarge),
        (lambda: encoded_value(LONG, DEFAULT_CODEC, SMALL), EncodingError, errors.ValueTooLarge),
        (lambda: check_encoded(cmd.Put(encode_key(LONG), b""), SMALL), EncodingError, errors.TooLarge),
        (lambda: check_encoded(cmd.Put(encode_key("k"), LONG.encode()), SMALL), EncodingError, errors.ValueTooLarge),
    ],
)
def test_the_receiver_knows_the_cause(fail, public, internal):
    """An error is sent under the name of its public class, but the receiver gets the internal subclass back, both from
    an answer and from a write's result. A token name that imitates the error's text doesn't mislead it.
    """
    with pytest.raises(public) as caught:
        fail()
    name, text, _ = pack(caught.value)
    assert name == public.__name__
    received = unpack(name, text)
    assert type(received) is type(refusal_in(f"{name}: {text}")) is internal


def test_an_unknown_outcome_stays_one_in_a_pickle():
    error = pickle.loads(pickle.dumps(errors.StorageOutcomeUnknown("text")))  # noqa: S301
    assert isinstance(error, errors.OutcomeUnknown) and isinstance(error, errors.StorageError)


def test_tracebacks_and_earlier_releases_see_the_public_class(monkeypatch):
    """An internal error subclass appears as its public class in tracebacks, and when an earlier release unpickles it.
    The class itself can be pickled in the same way, which Celery does.
    """
    pickled = pickle.dumps((errors.ValueTooLarge, errors.ValueTooLarge("text")))
    monkeypatch.delattr(EncodingError, "_TooLarge")  # as in an earlier release
    kind, error = pickle.loads(pickled)  # noqa: S301
    assert kind is type(error) is EncodingError and str(error) == "text"
    assert format_exception_only(errors.ValueTooLarge("text")) == format_exception_only(error)

"""Labels the values of a program's own codec, so that no other codec misreads them.

Rules:

1. A stored value is a label (see `codec.LABEL`), followed by the codec's bytes. The built-in codec writes no label, and
   refuses a value that has one.
2. A label describes the format, not the class, because a class may be renamed or improved. It contains a sample: the
   codec's bytes for the first of `PROBES` that it can encode. A codec may read a value if it decodes that sample
   correctly. If either codec has no sample, there may be no way to tell, and the reader's codec gets the value.
3. A value is not labelled if its bytes are those of the built-in codec, as with a codec that only validates.
4. Below `LABEL_LEVEL`, earlier releases wrote no labels. So if anything was written before that level, a value without
   a label may be any codec's, and every codec may read it. Otherwise the dict is *fully labelled*, and such a value is
   the built-in codec's.

The label belongs to the value rather than the dict, for two reasons. Nodes without the codec, such as `replidict
serve`, must be able to run. And nobody knows the codec of an old directory, so recording the codec of the first program
that opens it could lock out the right one.
"""

from collections.abc import Callable
from typing import Any, Final

from replidict.errors import EncodingError
from replidict.fsm.values.codec import DEFAULT_CODEC, LABEL, Codec, FaithfulCodec, without_label
from replidict.signals import reraise_if_from_signal

LABEL_LEVEL: Final = 4
"""The feature level from which stored values have labels."""

PROBES: Final = (7, "7", b"7")
"""The values of which a label may contain a sample. Stored labels refer to them by position."""

SAMPLE_MAX: Final = 64
"""The maximum size of a sample, in bytes."""

_KNOWN_MAX: Final = 1000


def _label(probe: int, sample: bytes) -> bytes:
    return LABEL + bytes([1 + len(sample), probe]) + sample


_NO_SAMPLE: Final = LABEL + b"\0"
"""The label of a codec for which no probe gives a usable sample."""

_BUILT_IN: Final = [_label(number, DEFAULT_CODEC.encode(probe)) for number, probe in enumerate(PROBES)]
"""The labels that a codec has if it encodes the probes as the built-in codec does."""


def labelled(codec: Codec, is_fully_labelled: Callable[[], bool]) -> Codec:
    """Return the codec through which a dict uses `codec`. `is_fully_labelled` returns whether every value without
    a label is the built-in codec's."""
    return codec if isinstance(codec, FaithfulCodec | LabelledCodec) else LabelledCodec(codec, is_fully_labelled)


class LabelledCodec:
    """A program's codec, which labels what it encodes, and checks the label of what it decodes. Thread-safe."""

    def __init__(self, codec: Codec, is_fully_labelled: Callable[[], bool]) -> None:
        self._codec = codec
        self._is_fully_labelled = is_fully_labelled
        self._label = b""  # made on first use, so that opening a dict does not run the program's code
        self._readable_labels = {_NO_SAMPLE}  # labels that have passed the check

    def encode(self, value: Any, /) -> bytes:
        """Return the label and the codec's bytes."""
        data = self._codec.encode(value)
        if type(data) is not bytes:
            raise EncodingError(f"codec= must return bytes, but returned {type(data).__name__}")
        label = self._own_label()
        return data if label in _BUILT_IN and _is_built_in(value, data) else label + data

    def decode(self, data: bytes, /) -> Any:
        """Return the value. Raises `EncodingError` if it was written in another format."""
        encoded = without_label(data)
        label = data[: len(data) - len(encoded)]
        if label:
            if not self._can_read(label):
                raise self._mismatch("another custom codec")
        elif self._is_fully_labelled():  # then only the built-in codec writes values without a label
            return self._decode_built_in(data)
        return self._codec.decode(encoded)

    def _decode_built_in(self, data: bytes) -> Any:
        """Decode a value of the built-in codec with this codec. Raises `EncodingError` if that would misread it."""
        if self._can_read_built_in():
            value = self._codec.decode(data)
            # Check this value, too: any MessagePack codec can read the sample, but misreads a tuple or a `Decimal`.
            if _is_built_in(value, data) or self._would_write(data):
                return value
        raise self._mismatch("the built-in codec")

    def _can_read_built_in(self) -> bool:
        """Whether this codec correctly decodes the built-in codec's sample of the probe that it uses itself."""
        probe, _ = _split_label(self._own_label())
        return self._can_read(_BUILT_IN[probe], built_in=True)

    def _would_write(self, data: bytes) -> bool:
        """Whether this codec could have written these unlabelled bytes: it encodes the value that the built-in codec
        reads from them as the same bytes."""
        try:
            return self._codec.encode(DEFAULT_CODEC.decode(data)) == data
        except Exception:  # noqa: BLE001 -- a program's codec may raise anything
            reraise_if_from_signal()
            return False

    def _mismatch(self, writer: str) -> EncodingError:
        return EncodingError(f"it was written with {writer}, and this program has codec={type(self._codec).__name__}")

    def _own_label(self) -> bytes:
        if not self._label:
            self._label = self._make_label()
        return self._label

    def _make_label(self) -> bytes:
        """Return the label that is stored in front of this codec's values, so that a reader can tell whether its own
        codec understands them.

        The label contains a *sample*: this codec's bytes for one of the test values in `PROBES`. It is the first sample
        that is short, and the same each time.
        """
        for probe_index, probe in enumerate(PROBES):
            try:
                sample = self._codec.encode(probe)
                second_sample = self._codec.encode(probe)
            except Exception:  # noqa: BLE001 -- a codec need not support this type
                reraise_if_from_signal()
                continue
            # A codec that encrypts has no stable sample, and a later key might not be able to read it.
            if type(sample) is bytes and len(sample) <= SAMPLE_MAX and sample == second_sample:
                return _label(probe_index, sample)
        return _NO_SAMPLE

    def _can_read(self, label: bytes, *, built_in: bool = False) -> bool:
        """Whether this codec may read a value with this label. A label has a sample: the writer's bytes for one of
        `PROBES`. This codec must decode them correctly. `built_in` says that the writer is the built-in codec."""
        if label in self._readable_labels or label == self._own_label():
            return True
        probe_index, sample = _split_label(label)
        try:
            decoded = self._codec.decode(sample)
            # A codec may change the type of what it stores, so also compare with its own round trip.
            probe = PROBES[probe_index]
            is_readable = decoded == probe or decoded == self._codec.decode(self._codec.encode(probe))
        except Exception:  # noqa: BLE001 -- a program's codec may raise anything
            reraise_if_from_signal()
            # A codec without a sample may be a stricter version of the one that wrote the value.
            return self._label == _NO_SAMPLE and not built_in
        if is_readable and len(self._readable_labels) < _KNOWN_MAX:
            self._readable_labels.add(label)
        return bool(is_readable)


def _is_built_in(value: Any, data: bytes) -> bool:
    """Whether the built-in codec encodes the value as these bytes. Such a value needs no label."""
    try:
        return DEFAULT_CODEC.encode(value) == data
    except EncodingError:
        return False


def _split_label(label: bytes) -> tuple[int, bytes]:
    """Return the position of a label's probe, and its sample. Without a sample, returns 0 and empty bytes."""
    body = label[len(LABEL) + 1 :]
    return (body[0], body[1:]) if body else (0, b"")

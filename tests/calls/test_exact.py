"""`exact=`: a typed value is read back as it was written, or its write is refused."""

import asyncio
import random
import re
import warnings
from collections import Counter, deque
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer

from replidict import DecodingError, EncodingError
from replidict.calls.typed.conversion import converter_for
from tests.support.clusters import emptied
from tests.support.random_classes import content, random_case


def outcome(t, prefix, kind, value, exact):
    """Write a value, and say what became of it."""
    view = t.sub(prefix, type=kind, exact=exact)
    try:
        view["k"] = value
    except EncodingError:
        return "refused"
    return "equal" if content(view["k"]) == content(value) else "changed"


@pytest.fixture
def d(dict_of_module):
    return emptied(dict_of_module)


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("first", range(0, 600, 200))
def test_no_value_changes_silently(replidict_dict, first):
    """For random classes and values, a typed write is refused if the value would be read back changed.
    `exact=False` stores the changed value, and `exact=True` either keeps the value or refuses it."""
    d = replidict_dict
    seen = Counter()
    for seed in range(first, first + 200):
        try:
            kind, value = random_case(random.Random(seed))
            converter_for(kind)
        except TypeError, ValueError, pydantic.PydanticUserError:
            continue
        with d.transaction() as t, warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*has no tag")
            found = tuple(outcome(t, f"{seed}/{exact}/", kind, value, exact) for exact in (None, False, True))
            if found[0] == "equal":
                assert repr(t[f"{seed}/None/k"]) == repr(t[f"{seed}/False/k"]), seed
        assert found in {
            ("equal", "equal", "equal"),
            ("refused", "changed", "equal"),
            ("refused", "changed", "refused"),
            ("refused", "refused", "equal"),
            ("refused", "refused", "refused"),
        }, (seed, value)
        seen[found] += 1
    assert len(seen) == 5 and seen["equal", "equal", "equal"] > 40


class Payment(BaseModel):
    account: Annotated[str, PlainSerializer(lambda text: "****" + text[-4:])]
    proof: pydantic.Base64Bytes = b"abc"
    pin: str = Field("", exclude=True)


PAYMENT = Payment(account="123456789012", pin="1234")


def test_a_masked_field_is_refused_until_the_program_chooses(d):
    """If fields of a model would be read back changed, nothing is stored. The error names each field once, and both
    values of `exact=`. It doesn't show the value."""
    # `Payment` masks its account number, and leaves out its pin, when it is serialized.
    view = d.sub("a/", type=list[Payment])
    for write in (
        lambda value: view.set("k", value),
        lambda value: view.update(k=value),
        lambda value: view.transact(lambda t: t.set("k", value)),
        lambda value: asyncio.run(view.aio.set("k", value)),
        view.queue("jobs/").put,
        view.stream("log/").append,
    ):
        with pytest.raises(EncodingError, match=r"'a/.*exact=True.*exact=False") as caught:
            write([PAYMENT, PAYMENT])
        assert sorted(re.findall(r"Payment\.\w+", str(caught.value))) == ["Payment.account", "Payment.pin"]
        assert "9012" not in str(caught.value)
    assert not d
    d.sub("a/", type=list[Payment], exact=False)["k"] = [PAYMENT]
    assert d["a/k"][0] == {"account": "****9012", "proof": b"YWJj"}


def test_exact_stores_a_fields_own_value(d):
    """With `exact=True`, a field whose serializer would lose data is stored with its own value. Other fields keep their
    serializers. Sub-dicts, queues and streams inherit the option."""
    payments = d.sub("p/", exact=True).sub("new/", type=Payment)
    payments["set"] = PAYMENT
    payments.transact(lambda t: t.sub("in/").set("transaction", PAYMENT))
    asyncio.run(payments.aio.sub("in/").set("coroutine", PAYMENT))
    payments.queue("jobs/").put(PAYMENT)
    asyncio.run(d.aio.stream("p/new/log/", type=Payment, exact=True).append(PAYMENT))
    assert list(payments.values()) == [PAYMENT] * 5
    assert d["p/new/set"] == {"account": "123456789012", "proof": b"YWJj", "pin": "1234"}
    assert payments.compare_and_set("set", PAYMENT, PAYMENT)


@dataclass
class Ticket:
    code: str = ""

    def __post_init__(self):
        self.code = uuid4().hex


@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (Ticket, Ticket(), "another value would be read back - at `$.code`"),
        (deque[int], deque([1], maxlen=3), "maxlen"),
        (re.Pattern, re.compile("a", re.IGNORECASE), "flags"),
        (dict[int, str], {1: "a", "1": "b"}, "the key would be lost"),
    ],
)
def test_exact_refuses_what_can_not_be_read_back(d, kind, value, text):
    with pytest.raises(EncodingError, match=f"'v/k'.*{re.escape(text)}.*exact=True"):
        d.sub("v/", type=kind, exact=True)["k"] = value
    assert not d


def test_a_relationship_of_sqlmodel_is_not_lost_silently(d):
    """With `exact=True`, writing a SQLModel object whose relationship is set raises an error, because it would be
    lost."""

    class Hero(BaseModel):
        """SQLModel keeps a relationship that is set or loaded in the instance, but not as a field."""

        __sqlmodel_relationships__ = ("team",)

    view = d.sub("v/", type=Hero, exact=True)
    hero = Hero()
    view["k"] = hero
    vars(hero)["team"] = "Preventers"
    with pytest.raises(EncodingError, match=r"would be lost - at `\$\.team`"):
        view["k"] = hero


class Tidy(BaseModel):
    email: Annotated[str, AfterValidator(str.lower)]
    tags: Annotated[list[str], AfterValidator(lambda tags: sorted(set(tags)))]
    scores: tuple[float, ...]
    role: Annotated[str, AfterValidator(str.lower)] = "guest"
    folder: Path = "/srv"
    proof: pydantic.Base64Bytes = b"abc"


@pytest.mark.parametrize("exact", [None, True])
def test_coercion_and_tidying_pass(d, exact):
    """A value that is only normalized by the model's own validators and type coercion is stored without an error."""
    view = d.sub("v/", type=Tidy, exact=exact)
    view["k"] = Tidy.model_construct(email="Ann@Example.com", tags=["b", "a", "b"], scores=[1], role="Guest")
    assert view["k"] == Tidy(email="ann@example.com", tags=["a", "b"], scores=(1.0,), folder=Path("/srv"))


class Kind(Enum):
    CARD = "card"
    CASH = "cash"


class Card(BaseModel):
    kind: Literal[Kind.CARD] = Kind.CARD


class Cash(BaseModel):
    kind: Literal[Kind.CASH] = Kind.CASH
    notes: dict[str, Any] = {"kind": "cash"}
    zone: ZoneInfo = ZoneInfo("Asia/Tokyo")


class Upload(msgspec.Struct):
    file: Path
    source: pydantic.HttpUrl


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (list[Annotated[Card | Cash, Field(discriminator="kind")]], [Cash(), Card()]),
        (Card | Cash, Cash()),
        (Upload, Upload(Path("a.png"), pydantic.HttpUrl("https://example.com/"))),
    ],
)
def test_enum_tags_zones_and_paths_are_stored(d, kind, value):
    """Values with enum tags, time zones, paths and URLs are read back unchanged. Stored data that doesn't fit the type
    raises `DecodingError`."""
    view = d.sub("v/", type=kind)
    view["k"] = value
    assert view["k"] == value
    d["v/k"] = [{"kind": "cheque"}]
    with pytest.raises(DecodingError):
        view["k"]


@pytest.mark.parametrize("name", ["exact", "keep_unknown"])
def test_the_arguments_are_flags(d, name):
    with pytest.raises(ValueError, match=f"{name}='no': must be True or False"):
        d.sub("v/", type=int, **{name: "no"})

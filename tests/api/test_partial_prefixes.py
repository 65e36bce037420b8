"""A prefix that ends in a letter or digit also covers its neighbours, so it must be marked with `partial=True`."""

import asyncio

import pytest

from replidict.prefixes import is_complete

CARTS = {"cart/1/tea": 1, "cart/12/jam": 2}


@pytest.mark.parametrize(
    "prefix",
    [
        "cart/1",
        "users",
        "заказ",
        "用户",
        "cart/\N{ARABIC-INDIC DIGIT THREE}",
        "part/\N{ROMAN NUMERAL FOUR}",
        "cafe\N{COMBINING ACUTE ACCENT}",
        "हिंदी",  # ends in a vowel sign
        "ที่",  # ends in two marks
        "نامه\N{ZERO WIDTH NON-JOINER}",
    ],
)
def test_a_letter_or_digit_of_any_script_is_no_separator(prefix):
    """A mark or a joiner belongs to the letter before it."""
    assert not is_complete(prefix)


@pytest.mark.parametrize("prefix", ["", "cart/", "cart:1:", "tmp_", "a.", "a-", "seat ", "用户、", "a\0", "❤\ufe0f"])
def test_any_other_character_is_a_separator(prefix):
    """The empty prefix is complete, too: it plainly means everything."""
    assert is_complete(prefix)


@pytest.mark.parametrize("where", ["dict", "sub-dict", "aio", "transaction"])
def test_a_sub_dict_needs_a_separator(d, where):
    """The error names both ways out. With `partial=True`, the sub-dict has all keys that begin with the prefix."""
    d.update(CARTS)
    with d.transaction() as t:
        parent = {"dict": d, "sub-dict": d.sub("cart/"), "aio": d.aio, "transaction": t}[where]
        prefix = "1" if where == "sub-dict" else "cart/1"
        with pytest.raises(ValueError, match=r"'cart/1' also covers 'cart/12'.*'cart/1/'.*partial=True"):
            parent.sub(prefix)
        assert list(parent.sub(prefix, partial=True)) == ["/tea", "2/jam"]


def test_a_transaction_takes_a_partial_sub_dict(d):
    """The program has already said that it means the prefix."""
    d.update(CARTS)
    assert d.transact(lambda t: len(t.sub(d.sub("cart/1", partial=True)))) == 2


def test_text_does_not_count_as_true(d):
    """A "false" from a settings file must not turn the check off."""
    with pytest.raises(ValueError, match="must be True or False"):
        d.sub("cart/1", partial="false")


@pytest.mark.parametrize("right", ["read", "write"])
def test_a_token_needs_separators(d, right):
    """Neither `create_token` nor `update_token` grants a prefix without one, unless it is meant."""
    bare = {right: ["flags/", "tenant/1"]}
    with pytest.raises(ValueError, match=r"'tenant/1/'.*partial=True"):
        d.create_token("app", **bare)
    with pytest.raises(ValueError, match="'tenant/1/'"):
        d.sub("tenant/1", partial=True).create_token("app", **{right: ""})
    d.create_token("app", write="tenant/")
    with pytest.raises(ValueError, match="'tenant/1/'"):
        d.update_token("app", **bare)
    assert [(each.read, each.write) for each in d.tokens()] == [((), ("tenant/",))]
    asyncio.run(d.aio.update_token("app", **bare, partial=True))
    asyncio.run(d.aio.create_token("other", **bare, partial=True))
    assert [getattr(each, right) for each in d.tokens()] == [("flags/", "tenant/1")] * 2


def test_a_token_keeps_its_partial_prefixes(d):
    """An update may repeat them, or take away the right to write. Adding that right is a new grant."""
    d.create_token("app", read="flag", write="tenant/1", partial=True)
    d.update_token("app", write=["tenant/1", "mail/"])
    d.update_token("app", read=["flag", "tenant/1"], write=[])
    with pytest.raises(ValueError, match="'flag/'"):
        d.update_token("app", write="flag")
    with pytest.raises(KeyError):
        d.update_token("typo", write="flag")
    assert [(each.read, each.write) for each in d.tokens()] == [(("flag", "tenant/1"), ())]


def test_a_star_is_no_pattern(d):
    """`sub("cart/*").clear()` would delete nothing, and a token for it would see no carts. Keys that do have a star
    there stay reachable."""
    d.update({**CARTS, "cart/*tea": 3})
    d.create_token("app", read="flags/")
    for call in (
        lambda: d.sub("cart/*"),
        lambda: d.aio.sub("cart/*"),
        lambda: d.transact(lambda t: t.sub("cart/*")),
        lambda: d.create_token("other", read="cart/*"),
        lambda: d.update_token("app", write="cart/*"),
    ):
        with pytest.raises(ValueError, match=r"'cart/\*' is not a pattern.*partial=True"):
            call()
    assert d.sub("cart/*", partial=True) == {"tea": 3} and not d.sub("cart/*/")
    d.update_token("app", write="cart/*", partial=True)
    d.update_token("app", write=["cart/*", "mail/"])
    assert [(each.name, each.write) for each in d.tokens()] == [("app", ("cart/*", "mail/"))]


def test_a_quota_needs_a_separator_to_begin_evicting(d):
    """One that only refuses writes needs none. Neither does one that evicts already."""
    d["cached_orders/1"] = bytes(2000)
    with pytest.raises(ValueError, match=r"'cache/'.*partial=True"):
        d.set_quota("cache", 1000, evict=True)
    d.set_quota("cache", 1000)
    with pytest.raises(ValueError, match="'cache/'"):
        d.set_quota("cache", 1000, evict=True)
    assert "cached_orders/1" in d
    asyncio.run(d.aio.set_quota("cache", "1MB", evict=True, partial=True))
    d.set_quota("cache", 1000, evict=True)
    assert not d

"""The checks that stop a program are never wrong: random correct programs that look like each mistake run as they
would with a plain mapping of copies."""

import asyncio
import random
from collections import UserDict
from contextlib import contextmanager
from copy import deepcopy
from textwrap import indent

import pytest

from tests.support.tiers import EFFORT

VALUES = {"list": [2, 1], "dict": {"n": 1, "list": [1], "dict": {"list": [3]}}, "n": 1, "other": 0}

LISTS = [
    "M['list']",
    "M[names[0]]",
    "M['list' if x else 'dict']",
    "M.get('list')",
    "M.get('list', x)",
    "M.setdefault('list', [])",
    "M['dict']['list']",
    "M['dict'].get('list')",
    "M.get('dict', {})['dict']['list']",
]
"""Expressions that read a list from the mapping M."""

CHANGES = [
    "@.append(1)",
    "@.extend([each for each in x[:1]])",
    "@.sort(key=abs)",
    "@.insert(0, 1 if x else 2)",
    "@[0] = 5",
    "@[0] += 1",
    "@[1:] = [7]",
    "@[:0] += [1]",
]
"""Statements that change the list @."""

OTHER_LISTS = [
    "x",
    "[*READ]",
    "list(READ)",
    "READ[:]",
    "READ.copy()",
    "(READ + [1])",
    "sorted(READ)",
    "(READ and x)",
    "(x if READ else READ)",
    "(x or READ)",
    "(READ, x)[1]",
    "[each for each in READ]",
    "{1: x}.get(1, READ)",
    "{bool(READ): x}[bool(READ)]",
    "M.get('absent', x)",
    "M['dict'].get('absent', x)",
    "first(x, READ)",
    "first(x, other=READ)",
    "(lambda value: x)(READ)",
]
"""Expressions that read from the mapping, but give a list that the program may change."""

KEEPING = [
    "y = READ; CHANGE(y); M['list'] = y; M['dict'] = M['dict']",
    "y = z = READ; CHANGE(z); M['list'] = y; M['dict'] = M['dict']",
    "CHANGE((y := READ)); M['list'] = y; M['dict'] = M['dict']",
    "y, z = READ, READ; CHANGE(y); M['list'] = y + z; M['dict'] = M['dict']",
    "y = M['dict']; CHANGE(y['list']); M['other'] = y",
    "y = M['dict']['list']; CHANGE(y); M['other'] = {'copy': y}",
    "CHANGE(OTHER)",
    "CHANGE(OTHER); CHANGE(OTHER)",
    "x.append(len(READ))",
    "x[0 * len(READ)] += 1",
    "x[0], y = len(READ), READ",
    "x[:1] = READ",
    "for x[0] in READ: pass",
    "seen.append(M['list'].pop()); M['list'] = M['list']",
    "seen.append(READ.count(1))",
    "M['list'] += READ[:1]",
    "M['n'] += len(READ)",
    "M['n'] += M['n']",
    "M['n'] = M['n'] + 1",
    "M['n'], M['other'] = M['n'] + 1, M['n'] - 1",
    "M['dict'] |= {'n': M['n']}",
    "M[names[1]] -= first(1, READ)",
    "with suppress(TypeError): M['n'] += None\nM['n'] = 1; M['n'] = 2",
]

KEEPING_A_COPY = "y = M['list']; CHANGE(y); seen.append(y)"
"""Only a transaction refuses this."""

EDITS = [
    "CHANGE(y)",
    "y += [1]",
    "y[:] = sorted(y)",
    "y.append(1); y = sorted(y)",
    "y = sorted(y); seen.append(y)",
    "y = len(y)",
    "y = sorted(y); seen.append('{y}'.format(**locals()))",
    "if not y:\n y = []",
    "try:\n y = sorted(y); int('x')\nexcept ValueError:\n seen.append(y)",
    "y = sorted(y)\ndef show():\n return y\nseen.append(show())",
    "for y in [[1], [2]]:\n seen.append(y)",
]
"""The blocks of an edit whose variable is y."""

BLOCKS = [
    "BODY",
    "if x:\n BODY",
    "for _ in 'ab':\n BODY",
    "try:\n BODY\nfinally:\n seen.append(0)",
    "with suppress(OSError):\n BODY",
    "match x:\n case [*_]:\n  BODY",
]

PLACES = [
    "BODY",
    "def program():\n BODY\nprogram()",
    "def program(d=d, x=x):\n BODY\nprogram()",
    "def program():\n yield\n BODY\n yield\nlist(program())",
    "async def program():\n await asyncio.sleep(0)\n BODY\nasyncio.run(program())",
]

PRELUDE = """
from contextlib import suppress
def first(value, other): return value
x, seen, names = [1, 2], [], ['list', 'n']
"""


class Model(UserDict):
    """A mapping of copies, with the blocks of a dict, and without any checks."""

    def __getitem__(self, key):
        return deepcopy(self.data[key])

    def __setitem__(self, key, value):
        self.data[key] = deepcopy(value)

    @contextmanager
    def edit(self, key):
        value = self[key]
        yield value
        self[key] = value

    @contextmanager
    def transaction(self):
        yield self


def fill(template, body):
    """Put a body into a template, at the indentation of the word BODY."""
    line = next(line for line in template.splitlines() if line.strip() == "BODY")
    return template.replace(line, indent(body, line.removesuffix("BODY")))


def expand(rng, template, mapping):
    """Replace each word in capitals with a random choice."""
    while "CHANGE(" in template:
        before, _, rest = template.partition("CHANGE(")
        statement, separator, after = rest.partition(";")
        template = before + rng.choice(CHANGES).replace("@", statement.removesuffix(")")) + separator + after
    for word, choices in (("OTHER", OTHER_LISTS), ("READ", LISTS)):
        while word in template:
            template = template.replace(word, rng.choice(choices), 1)
    return template.replace("M", mapping)


def random_statement(rng):
    kind = rng.choice(["plain", "transaction", "edit"])
    if kind == "edit":
        return fill("with d.edit('list') as y:\n BODY", expand(rng, rng.choice(EDITS), "d"))
    if kind == "plain":
        return expand(rng, rng.choice([*KEEPING, KEEPING_A_COPY]), "d")
    return fill("with d.transaction() as t:\n BODY\n t['n'] += 1", expand(rng, rng.choice(KEEPING), "t"))


def random_program(rng):
    statements = [fill(rng.choice(BLOCKS), random_statement(rng)) for _ in range(rng.randint(1, 3))]
    return PRELUDE + fill(rng.choice(PLACES), "\n".join(statements))


def outcome(code, d):
    d.update(VALUES)
    names = {"d": d, "asyncio": asyncio}
    exec(code, names)
    return names["x"], names["seen"], dict(d.items())


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", [0, 10_000])
def test_a_correct_program_is_never_stopped(d, first_seed):
    """Each program changes values that it has read, reuses the variable of an edit or uses `+=`, and loses nothing. It
    raises no error and no warning, and has the results of the model. Some programs run often enough for Python to
    specialize their instructions."""
    for seed in range(first_seed, first_seed + 300 * EFFORT):
        source = random_program(random.Random(seed))
        code = compile(source, f"<program {seed}>", "exec")
        expected = outcome(code, Model())
        for _ in range(12 if seed % 10 == 0 else 1):
            try:
                assert outcome(code, d) == expected
            except Exception as error:
                error.add_note(source)
                raise

"""Lists the mutants of a file, and puts them, or probes for them, into the functions of this process.

A mutant forces a condition, drops an operand, a filter or a call, moves a boundary or deletes a statement.
"""

import ast
import builtins
import copy
import re
import zlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from types import CodeType, FunctionType

PACKAGE = Path(__file__).parents[2] / "replidict"
OTHER_EDGE = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
LOGGING = re.compile(r"[\w.]*\.(debug|info|warning|warn|error|exception)\(")
NO_WRAPPER = re.compile(
    r"(.*\.)?(_?[A-Z]\w*|_?(is|has)_\w+|cls|bool|int|str|len|sum|type|isinstance|range|enumerate|zip|map|iter|next"
    r"|partial|cast|suppress|get|pop|setdefault|startswith|bisect_\w+|execute)"
)
"""Classes, predicates and common functions whose result is nothing like their argument."""


@dataclass(frozen=True)
class Change:
    """A replacement for a node. It only matters if `probed` is evaluated, and is true or false as `when` says."""

    words: str
    replacement: ast.AST
    probed: ast.AST
    when: tuple[bool, ...] = (False, True)


def quoted(node: ast.AST) -> str:
    return f"`{ast.unparse(node)[:70]}`"


def has_walrus(condition: ast.expr) -> bool:
    return any(isinstance(node, ast.NamedExpr) for node in ast.walk(condition))


def fixed_to(value: bool, condition: ast.expr) -> ast.expr:
    """Return a condition that always has this value. If the original has a walrus, it is still evaluated, because an
    unbound name would fail every test."""
    if has_walrus(condition):
        return ast.BoolOp(ast.Or() if value else ast.And(), [condition, ast.Constant(value)])
    return ast.Constant(value)


def without(dropped: ast.expr, conditions: list[ast.expr], *, neutral: bool) -> list[ast.expr]:
    """Drop one of the conditions. If it has a walrus, it stays, fixed to the value that leaves the result open."""
    if has_walrus(dropped):
        return [fixed_to(neutral, each) if each is dropped else each for each in conditions]
    return [each for each in conditions if each is not dropped]


def changes(node: ast.AST) -> Iterator[Change]:
    """Yield the mistakes that could be made at this node."""
    match node:
        case ast.If(test) | ast.IfExp(test):
            for word, value in ("never", False), ("always", True):
                forced = copy.copy(node)
                forced.test = fixed_to(value, test)
                yield Change(f"{word} {quoted(test)}", forced, test, when=(not value,))
        case ast.BoolOp(operator, operands):
            for operand in operands:
                others = without(operand, operands, neutral=isinstance(operator, ast.And))
                rest = others[0] if len(others) == 1 else ast.BoolOp(operator, others)
                # An operand matters if it ends the evaluation. A default, as in `x or 0.0`, always does.
                is_default = isinstance(operand, ast.Constant | ast.List | ast.Tuple | ast.Dict)
                when = (False, True) if is_default else (isinstance(operator, ast.Or),)
                yield Change(f"without {quoted(operand)}", rest, operand, when)
        case ast.comprehension(target, iterable, filters, is_async):
            for condition in filters:
                others = without(condition, filters, neutral=True)
                unfiltered = ast.comprehension(target, iterable, others, is_async)
                yield Change(f"no filter {quoted(condition)}", unfiltered, condition, when=(False,))
        case ast.Compare(left, operators, comparators):
            for position, old in enumerate(operators):
                if other := OTHER_EDGE.get(type(old)):
                    edge = ast.Compare(left, [*operators[:position], other(), *operators[position + 1 :]], comparators)
                    yield Change(f"edge {quoted(edge)}", edge, node)
        case ast.BinOp(left, ast.Add() | ast.Sub(), ast.Constant(1)):
            yield Change(f"no 1 in {quoted(node)}", left, node)
        case ast.Call(ast.Name("min" | "max" as function), [_, _] as arguments):
            for argument in arguments:
                yield Change(f"{function} is {quoted(argument)}", argument, node)
        case ast.Call(function, arguments) if not NO_WRAPPER.fullmatch(ast.unparse(function)):
            for argument in arguments:
                if not isinstance(argument, ast.Constant | ast.JoinedStr | ast.Starred | ast.GeneratorExp | ast.Lambda):
                    yield Change(f"{quoted(function)} is {quoted(argument)}", argument, argument)
        case ast.Assign([ast.Name() | ast.Tuple()]) | ast.AugAssign(ast.Name()):
            pass  # without a local variable, most functions only crash
        case ast.Assign() | ast.AugAssign() | ast.Delete() | ast.Expr(ast.Call()):
            yield Change(f"delete {quoted(node)}", ast.If(ast.Constant(False), [node], []), node)


def nodes_with_effect(node: ast.AST) -> Iterator[ast.AST]:
    """Walk a tree, without its assertions, log messages and f-strings."""
    is_logging = isinstance(node, ast.Expr) and LOGGING.match(ast.unparse(node))
    if is_logging or isinstance(node, ast.Assert | ast.JoinedStr):
        return
    yield node
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        node = node.value  # to replace this call is the same as to delete the statement
    for child in ast.iter_child_nodes(node):
        yield from nodes_with_effect(child)


@dataclass(frozen=True, eq=False)
class Mutant:
    """One mistake in one function. Its name has no line number, so it outlives changes elsewhere in the file."""

    source: Source
    function: str
    name: str
    node: ast.AST
    change: Change
    code: str
    """The function's source. If that changes, the mutant counts as a new one."""

    @cached_property
    def place(self) -> str:
        return f"{self.source.name}:{self.function}"

    @cached_property
    def function_key(self) -> int:
        return zlib.crc32(self.place.encode())

    @cached_property
    def key(self) -> int:
        return zlib.crc32(f"{self.place} {self.name} {self.code}".encode())


class Source:
    """A file of the package, such as `raft/engine.py`. Its module must have been imported."""

    def __init__(self, name: str, objects: list[object]) -> None:
        self.name = name
        self._path = str(PACKAGE / name)
        self._tree = ast.parse(Path(self._path).read_text())
        functions = (each for each in objects if type(each) is FunctionType)
        self._loaded = [each for each in functions if each.__code__.co_filename == self._path]
        self.mutants = list(self._find_mutants())

    def _functions(self) -> Iterator[tuple[str, ast.FunctionDef]]:
        for top in self._tree.body:
            prefix, members = (f"{top.name}.", top.body) if isinstance(top, ast.ClassDef) else ("", [top])
            for member in members:
                if isinstance(member, ast.FunctionDef) and member.name != "__init__":
                    yield prefix + member.name, member

    def _find_mutants(self) -> Iterator[Mutant]:
        seen = Counter[tuple[str, str]]()
        for function, tree in self._functions():
            code = ast.unparse(tree)
            for node in nodes_with_effect(tree):
                for change in changes(node):
                    seen[function, change.words] += 1
                    count = seen[function, change.words]
                    name = change.words if count == 1 else f"{change.words} #{count}"
                    yield Mutant(self, function, name, node, change, code)

    def apply(self, mutant: Mutant) -> None:
        """Put a mutant into this process, for good."""

        class Replace(ast.NodeTransformer):
            def visit(self, node: ast.AST) -> ast.AST:
                if node is mutant.node:
                    return ast.copy_location(mutant.change.replacement, node)
                return self.generic_visit(node)

        for function, tree in self._functions():
            if function != mutant.function:
                tree.body = [ast.Pass()]  # compiling it would take longer than most tests
            elif "super()" in ast.unparse(tree):
                tree.body.insert(0, ast.Expr(ast.Name("super", ast.Load())))  # the new code needs the same closure
        self._loaded = [each for each in self._loaded if each.__code__.co_qualname == mutant.function]
        self._load(Replace().visit(self._tree))

    def add_probes(self) -> None:
        """From now on, note in `evaluated` which functions of this file run, and what their conditions say."""
        probed = {id(mutant.change.probed) for mutant in self.mutants}
        conditions.update(id(mutant.change.probed) for mutant in self.mutants if len(mutant.change.when) == 1)

        def call(label: object, value: ast.AST) -> ast.Call:
            return ast.Call(ast.Name("_probe", ast.Load()), [ast.Constant(label), value], [])

        class Wrap(ast.NodeTransformer):
            def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
                self.generic_visit(node)
                if id(node) not in probed:
                    return node
                if isinstance(node, ast.expr):
                    return call(id(node), node)
                return [ast.Expr(call(id(node), ast.Constant(True))), node]

        builtins._probe = probe
        Wrap().visit(self._tree)
        for function, tree in self._functions():
            tree.body.insert(0, ast.Expr(call(f"{self.name}:{function}", ast.Constant(True))))
        self._load(self._tree)

    def _load(self, tree: ast.Module) -> None:
        """Swap the functions' code in place, so that imported names, properties and bound methods get it, too."""
        module = compile(ast.fix_missing_locations(tree), self._path, "exec", dont_inherit=True)
        new = {(code.co_qualname, code.co_firstlineno): code for code in nested_code(module)}
        for function in self._loaded:
            old = function.__code__
            if "<" not in old.co_qualname:  # lambdas and inner functions are part of the outer function's code
                function.__code__ = new.get((old.co_qualname, old.co_firstlineno), old)


def nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from nested_code(constant)


evaluated = set[tuple[object, bool]]()
conditions = set[int]()
"""The probes for which the truth of a value matters. For other values, `bool` might fail or have an effect."""


def probe(label: object, value: object) -> object:
    evaluated.add((label, label not in conditions or bool(value)))
    return value


def has_run(mutant: Mutant) -> bool:
    """Whether the mutant's function has run since the probes were added."""
    return (mutant.place, True) in evaluated


def would_have_mattered(mutant: Mutant) -> bool:
    return any((id(mutant.change.probed), truth) in evaluated for truth in mutant.change.when)

"""Reads from a program's source, at its first optimizer step, how long its loop is and what ends it.

`prepare` does not learn that, and a scheduler's length is often another. Only names, attributes, items, lengths and
arithmetic are evaluated, so that reading changes nothing.
"""

import ast
import linecache
import math
import re
import sys
from collections.abc import Iterator, Sequence, Sized
from contextlib import suppress
from dataclasses import dataclass
from types import CodeType, FrameType
from typing import Any

from gossip.torch.program_variables import program_frames

PURE_FUNCTIONS = ("range", "len", "int", "min", "max", "math.ceil", "math.floor")
WRAPPERS = ("enumerate", "iter", "tqdm", "track", "progress_bar")  # they iterate over their first argument
LOOPS = ast.For, ast.While
SCHEDULED_NAME = re.compile(r"(?<![a-z])(lr|rate|decay|warmup)(?![a-z])")  # of what a loop may compute from its count


@dataclass(frozen=True, slots=True)
class Code:
    """A node of the source, with the function that it is in."""

    node: Any
    function: CodeType

    def frame(self) -> FrameType | None:
        return next((frame for frame in program_frames() if frame.f_code is self.function), None)

    def has_line(self, function: CodeType, line: int | None) -> bool:
        return function is self.function and self.node.lineno <= (line or 0) <= self.node.end_lineno

    @property
    def is_running(self) -> bool:
        return any(self.has_line(frame.f_code, frame.f_lineno) for frame in program_frames())

    def value(self, expression: ast.expr) -> Any:
        """Return the current value of an expression in this function, or None if it cannot safely be had."""
        calls = {ast.unparse(node.func) for node in ast.walk(expression) if isinstance(node, ast.Call)}
        iterates = any(isinstance(node, ast.comprehension | ast.Starred) for node in ast.walk(expression))
        if (frame := self.frame()) is not None and calls <= set(PURE_FUNCTIONS) and not iterates:
            with suppress(Exception):
                return eval(ast.unparse(expression), frame.f_globals, dict(frame.f_locals))
        return None

    def iterated(self) -> tuple[Any, ast.expr | None]:
        """Return what a `for` loop iterates over, without progress bars and `enumerate`, and its expression."""
        if not isinstance(self.node, ast.For):
            return None, None
        expression = self.node.iter
        while isinstance(expression, ast.Call) and expression.args:
            name = ast.unparse(expression.func).rpartition(".")[2]
            if name == "trange":
                expression = ast.Call(ast.Name("range"), expression.args, [])
            if name not in WRAPPERS:
                break
            expression = expression.args[0]
        value = self.value(expression)
        while isinstance(value, enumerate) or getattr(value, "iterable", None) is not None:  # the latter is tqdm
            value = value.__reduce__()[1][0] if isinstance(value, enumerate) else value.iterable
        return value, expression


@dataclass(frozen=True, slots=True)
class Counter:
    """A variable or attribute that the loop raises by `+= 1`, and that ends it or sets its schedule."""

    increment: Code
    stride: int  # how much it grows with each optimizer step
    steps_done: int
    steps: int  # at its limit; 0 without one

    def add(self, steps: int) -> None:
        target, frame = self.increment.node.target, self.increment.frame()
        if frame is None or not steps:
            return
        value = self.increment.value(target) + steps * self.stride
        if isinstance(target, ast.Attribute):
            setattr(self.increment.value(target.value), target.attr, value)
        elif target.id not in frame.f_locals:
            frame.f_globals[target.id] = value
        else:
            frame.f_locals[target.id] = value


class LoopSource:
    """The statements that enclose the optimizer step which is under way.

    Args:
        prepared_at: The functions and lines that prepared the optimizer. A loop around them is none of this training.

    Attributes:
        loops: The enclosing loops, innermost first. There are none if the source cannot be read.
    """

    def __init__(self, prepared_at: Sequence[tuple[CodeType, int]]) -> None:
        self._enclosing: list[Code] = []  # innermost first
        for code in (code for frame in program_frames() for code in _enclosing(frame)):
            if isinstance(code.node, LOOPS) and any(code.has_line(*site) for site in prepared_at):
                break
            self._enclosing.append(code)
        self.loops = [code for code in self._enclosing if isinstance(code.node, LOOPS)]
        self._in_iteration = self._enclosing[: self._enclosing.index(self.loops[0]) + 1] if self.loops else []

    def accumulation(self) -> tuple[int, bool]:
        """Return N of an `if i % N ...` around the step or else 1, and whether an `or` adds an epoch's last step."""
        for code in self._in_iteration:
            if (period := _period(code)) is not None:
                return period, any(isinstance(node, ast.Or) for node in ast.walk(code.node.test))
        return 1, False

    def repetitions(self, number: int) -> tuple[int, int] | None:
        """Return how many iterations of one of `loops` a checkpoint has saved, and all of them; None if unknown."""
        value, expression = self.loops[number].iterated()
        if not isinstance(value, range) or value.step != 1:
            return (0, len(value)) if isinstance(value, range | list | tuple) else None
        origin = value.start
        if isinstance(expression, ast.Call) and len(expression.args) > 1:
            start, stop = expression.args[:2]
            if not isinstance(start, ast.Constant):  # as in range(first_epoch, epochs)
                origin = min(value.start, int(ast.unparse(stop).endswith(" + 1")))
        return value.start - origin, value.stop - origin

    def has_exit(self, number: int) -> bool:
        """Return whether one of `loops` may be left before its last iteration."""
        return any(_exit_tests(self.loops[number].node))

    def cuts_epochs(self) -> bool:
        """Return whether the innermost loop stops at a count that begins anew in each epoch."""
        loop = self.loops[0].node
        counts = {ast.unparse(code.node.target) for code, _ in self._increments() if self._is_reset(code)}
        if isinstance(loop, ast.For) and isinstance(loop.target, ast.Tuple):
            counts.add(ast.unparse(loop.target.elts[0]))
        return any(name in counts and (self.loops[0].value(limit) or 0) for name, limit, _ in _limits(loop))

    def counters(self, accumulation: int) -> list[Counter]:
        """Find the counts that must follow the run. `accumulation` is the number of batches in a step."""
        found = []
        for code, is_per_step in self._increments():
            stride, count = 1 if is_per_step else accumulation, code.value(code.node.target)
            if type(count) is not int or self._is_reset(code):
                continue
            frame, name = code.frame(), ast.unparse(code.node.target)
            count -= frame is not None and code.node.lineno < frame.f_lineno
            limit = min(self._limits_of(name), default=0)
            if limit or self._sets_schedule(name):
                found.append(Counter(code, stride, count // stride, math.ceil(limit / stride)))
        return found

    def _limits_of(self, counter: str) -> Iterator[float]:
        for loop in self.loops:
            for name, limit, beyond in _limits(loop.node):
                value = loop.value(limit) if name == counter else None
                if isinstance(value, int | float) and 0 < value < sys.maxsize:
                    yield value + beyond

    def _sets_schedule(self, counter: str) -> bool:
        statements = [node for node in ast.walk(self.loops[0].node) if isinstance(node, ast.Assign | ast.Expr)]
        return any(
            SCHEDULED_NAME.search(ast.unparse(node)) and counter in map(ast.unparse, ast.walk(node.value))
            for node in statements
        )

    def _increments(self) -> Iterator[tuple[Code, bool]]:
        """Yield each `+= 1` that comes with every batch or step, and whether it is the latter."""

        def search(statements: Sequence[ast.stmt], code: Code, is_per_step: bool) -> Iterator[tuple[Code, bool]]:
            for node in statements:
                if isinstance(node, ast.AugAssign) and ast.unparse(node).endswith(" += 1"):
                    if isinstance(node.target, ast.Name | ast.Attribute):
                        yield Code(node, code.function), is_per_step
                elif isinstance(node, ast.With | ast.Try):
                    yield from search(node.body, code, is_per_step)
                elif isinstance(node, ast.If) and ast.unparse(node.test).endswith("sync_gradients"):
                    yield from search(node.body, code, is_per_step=True)
                elif isinstance(node, ast.If) and Code(node, code.function) in self._in_iteration:
                    yield from search(node.body, code, is_per_step or _period(Code(node, code.function)) is not None)

        for code in self._in_iteration[-1:]:
            yield from search(code.node.body, code, is_per_step=False)

    def _is_reset(self, increment: Code) -> bool:
        """Return whether a constant is assigned to a counter within the outermost loop."""
        name = ast.unparse(increment.node.target)
        within = self._enclosing[: self._enclosing.index(self.loops[-1]) + 1]
        return any(
            isinstance(node, ast.Assign)
            and isinstance(node.value, ast.Constant | ast.Tuple)
            and any(ast.unparse(part) == name for target in node.targets for part in ast.walk(target))
            for code in within
            for node in ast.walk(code.node)
        )


def is_pass_over(value: Any, loader: Sized, iterator: Any) -> bool:
    """Return whether what a loop iterates over is this loader, or this iterator over it."""
    return value is loader or (isinstance(value, Iterator) and value == iterator)


def _enclosing(frame: FrameType) -> list[Code]:
    """Return the compound statements around a frame's line, innermost first and up to its function."""
    try:
        node: Any = ast.parse("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))
    except SyntaxError, ValueError:
        return []
    found: list[Code] = []
    while node is not None:
        children = [child for child in ast.iter_child_nodes(node) if isinstance(child, ast.stmt | ast.excepthandler)]
        node = next((child for child in children if child.lineno <= frame.f_lineno <= (child.end_lineno or 0)), None)
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            found.clear()
        if node is not None:
            found.insert(0, Code(node, frame.f_code))
    return found


def _period(code: Code) -> int | None:
    for node in ast.walk(code.node.test) if isinstance(code.node, ast.If) else ():
        if (
            isinstance(node, ast.BinOp)
            and isinstance(node.op, ast.Mod)
            and type(period := code.value(node.right)) is int
        ):
            return period
    return None


def _exit_tests(loop: ast.AST) -> Iterator[ast.expr]:
    """Yield the test of each `if` that leaves this loop."""
    for node in ast.iter_child_nodes(loop):
        if isinstance(node, ast.If) and any(isinstance(part, ast.Break | ast.Return) for part in node.body):
            yield node.test
        if isinstance(node, LOOPS):
            ifs = [part for part in ast.walk(node) if isinstance(part, ast.If)]
            yield from (part.test for part in ifs if any(isinstance(line, ast.Return) for line in part.body))
        elif isinstance(node, ast.If | ast.With | ast.Try):
            yield from _exit_tests(node)


def _limits(loop: ast.AST) -> Iterator[tuple[str, ast.expr, int]]:
    """Yield what is compared to end this loop, its limit, and 1 if it must exceed the limit or else 0."""
    tests: list[tuple[ast.expr, dict[type, int]]] = [
        (test, {ast.GtE: 0, ast.Eq: 0, ast.Gt: 1}) for test in _exit_tests(loop)
    ]
    if isinstance(loop, ast.While):
        tests.append((loop.test, {ast.Lt: 0, ast.LtE: 1}))
    for test, beyond in tests:
        for node in ast.walk(test):
            if isinstance(node, ast.Compare) and type(node.ops[-1]) in beyond:
                *_, counted, limit = node.left, *node.comparators
                yield ast.unparse(counted).removesuffix(" + 1"), limit, beyond[type(node.ops[-1])]

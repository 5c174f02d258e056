"""Reads the statements of one function, and follows what each variable may hold. Both sides of each branch count."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial

from wavelet.engine.runner.effects.writes.operations import Operations
from wavelet.engine.runner.effects.writes.scope import FunctionScope
from wavelet.engine.runner.effects.writes.sources import Definition
from wavelet.engine.runner.effects.writes.values import (
    OTHER,
    SLICE,
    CallArguments,
    Literal,
    Made,
    NestedFunction,
    Values,
    union,
)
from wavelet.engine.runner.effects.writes.writer import WriteKind

_MAX_PASSES = 8
"""A loop is read until its variables stay the same. This many passes follow a linked list further than `Reach` does."""
_OPERATORS = {
    ast.Add: "add",
    ast.Sub: "sub",
    ast.Mult: "mul",
    ast.Div: "truediv",
    ast.BitOr: "or",
    ast.LShift: "lshift",
}
"""The operators for which a meter or a table may have a method that writes."""


class Frame:
    """One call of a function."""

    def __init__(self, definition: Definition, scope: FunctionScope, operations: Operations) -> None:
        self._definition = definition
        self._scope = scope
        self._operations = operations
        self._objects = operations.objects
        self._results: Values = ()
        self._made: dict[ast.AST, Made] = {}  # one for each expression, so that a loop's variables stop changing

    def read(self, arguments: CallArguments) -> Values:
        """Read the function, and return what it may return. A generator returns a container of what it yields."""
        self._scope.bind(self._definition.args, arguments)
        if isinstance(self._definition, ast.Lambda):
            self._operations.note_line(self._definition.lineno)
            return self._evaluate(self._definition.body)
        self._run(self._definition.body)
        return self._results or OTHER

    def _run(self, statements: Iterable[ast.stmt]) -> None:
        for statement in statements:
            self._operations.note_line(statement.lineno)
            self._run_statement(statement)

    def _run_statement(self, statement: ast.stmt) -> None:
        match statement:
            case ast.Assign(targets=targets, value=value):
                values = self._evaluate(value)
                for target in targets:
                    self._assign(target, values, _change_by(target, value))
            case ast.AnnAssign(target=target, value=ast.expr() as value):
                self._assign(target, self._evaluate(value), _change_by(target, value))
            case ast.AugAssign(target=target, op=operator, value=value):
                name = _OPERATORS.get(type(operator), "")
                result = self._operations.augment(name, self._evaluate(target), self._evaluate(value))
                self._assign(target, result, WriteKind.ACCUMULATES)
            case ast.Delete(targets=targets):
                for target in targets:
                    self._assign(target, OTHER, WriteKind.ASSIGNS)
            case ast.Return(value=ast.expr() as value):
                self._results = union([self._results, self._evaluate(value)])
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                self._scope.assign(name, self._closure(statement), WriteKind.ASSIGNS)
            case ast.Import() | ast.ImportFrom():
                self._scope.run_import(statement)
            case ast.Global() | ast.Nonlocal():
                self._scope.declare(statement)
            case ast.Raise() | ast.ClassDef() | ast.AnnAssign():
                pass  # an error ends the run, and its message may name anything
            case _:
                self._run_block(statement)

    def _run_block(self, statement: ast.stmt) -> None:
        match statement:
            case ast.If(test=test, body=body, orelse=otherwise):
                self._evaluate(test)
                self._run_any_of([body, otherwise])
            case ast.For() | ast.AsyncFor() | ast.While():
                self._run_loop(statement)
            case ast.With(items=items, body=body) | ast.AsyncWith(items=items, body=body):
                for item in items:
                    entered = self._operations.enter(self._evaluate(item.context_expr))
                    if item.optional_vars is not None:
                        self._assign(item.optional_vars, entered, WriteKind.ASSIGNS)
                self._run(body)
            case ast.Match(subject=subject, cases=cases):
                self._capture(cases, self._evaluate(subject))
                self._run_any_of([[], *(case.body for case in cases)])
            case _:
                self._run_parts(statement)

    def _run_parts(self, node: ast.AST) -> None:
        """Read an expression's statement or a ``try``, any statement of which may be the last that runs."""
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.expr):
                self._evaluate(child)
            elif isinstance(child, ast.stmt):
                self._run_any_of([[child], []])
            else:
                self._run_parts(child)

    def _run_any_of(self, branches: Sequence[Sequence[ast.stmt]]) -> None:
        self._scope.take_any_of([partial(self._run, branch) for branch in branches])

    def _run_loop(self, loop: ast.For | ast.AsyncFor | ast.While) -> None:
        for _ in range(_MAX_PASSES):
            if isinstance(loop, ast.While):
                self._evaluate(loop.test)
            else:
                self._assign(loop.target, self._operations.iterate(self._evaluate(loop.iter)), WriteKind.ASSIGNS)
            before = self._scope.outline()
            self._run_any_of([loop.body, []])
            if self._scope.outline() == before:
                break
        self._run_any_of([loop.orelse, []])

    def _capture(self, cases: Iterable[ast.match_case], subject: Values) -> None:
        """Let each variable of a pattern be the subject or one of its items."""
        for node in (node for case in cases for node in ast.walk(case.pattern)):
            if isinstance(node, (ast.MatchAs, ast.MatchStar)) and node.name:
                self._scope.assign(node.name, union([subject, self._objects.contents(subject)]), WriteKind.ASSIGNS)

    def _assign(self, target: ast.expr, values: Values, change: WriteKind) -> None:
        match target:
            case ast.Name(id=name):
                self._scope.assign(name, values, change)
            case ast.Attribute(value=owner, attr=name):
                self._operations.assign_attribute(self._evaluate(owner), self._scope.mangled(name), values, change)
            case ast.Subscript(value=container, slice=index):
                self._operations.assign_item(self._evaluate(container), self._evaluate(index), values, change)
            case ast.Starred(value=inner):
                self._assign(inner, self._container(target, values), change)
            case ast.Tuple(elts=parts) | ast.List(elts=parts):
                has_positions = not any(isinstance(part, ast.Starred) for part in parts)
                tuples = tuple(
                    value for value in values if isinstance(value, Made) and value.is_tuple and has_positions
                )
                items = self._operations.iterate(tuple(value for value in values if value not in tuples))
                for position, part in enumerate(parts):
                    self._assign(part, union([items, self._objects.subscript(tuples, (Literal(position),))]), change)

    def _evaluate(self, expression: ast.expr) -> Values:
        match expression:
            case ast.Name(id=name):
                return self._scope.look_up(name)
            case ast.Constant(value=str() | int() as value):
                return (Literal(value),)
            case ast.Attribute(value=ast.Call(func=ast.Name(id="super")), attr=name):
                return self._objects.inherited(self._scope.first_argument(), self._scope.look_up("__class__"), name)
            case ast.Attribute(value=owner, attr=name):
                return self._objects.attribute(self._evaluate(owner), self._scope.mangled(name))
            case ast.Subscript(value=container, slice=ast.Slice() as bounds):
                self._evaluate(bounds)
                return self._slice(expression, self._evaluate(container))
            case ast.Subscript(value=container, slice=index):
                return self._objects.subscript(self._evaluate(container), self._evaluate(index))
            case ast.Call(func=ast.Name(id="globals"), args=[]):
                return self._scope.all_globals()
            case ast.Call(func=callee):
                return self._operations.call(self._evaluate(callee), self._arguments(expression))
            case ast.Tuple() | ast.List() | ast.Set() | ast.Dict():
                return self._display(expression)
            case ast.ListComp() | ast.SetComp() | ast.GeneratorExp() | ast.DictComp():
                return self._comprehension(expression)
            case _:
                return self._evaluate_operator(expression)

    def _evaluate_operator(self, expression: ast.expr) -> Values:
        match expression:
            case ast.BinOp(left=left, op=operator, right=right):
                name = _OPERATORS.get(type(operator), "")
                return self._operations.combine(name, self._evaluate(left), self._evaluate(right))
            case ast.BoolOp(values=operands):
                return union(map(self._evaluate, operands))
            case ast.IfExp(test=test, body=first, orelse=second):
                self._evaluate(test)
                return union([self._evaluate(first), self._evaluate(second)])
            case ast.NamedExpr(target=target, value=value):
                values = self._evaluate(value)
                self._assign(target, values, WriteKind.ASSIGNS)
                return values
            case ast.Starred(value=value):
                return self._operations.iterate(self._evaluate(value))
            case ast.Yield(value=ast.expr() as value) | ast.YieldFrom(value=value):
                values = self._evaluate(value)
                items = self._operations.iterate(values) if isinstance(expression, ast.YieldFrom) else values
                self._results = union([self._results, self._container(self._definition, items)])
            case ast.Lambda():
                return self._closure(expression)
            case ast.JoinedStr(values=parts):
                self._run_parts(expression)
                pieces = (re.escape(str(part.value)) if isinstance(part, ast.Constant) else ".*" for part in parts)
                return (Literal("".join(pieces), is_pattern=True),)
            case _:
                self._run_parts(expression)
        return OTHER

    def _arguments(self, call: ast.Call) -> CallArguments:
        positional: list[Values] = []
        keywords: list[tuple[str, Values]] = []
        rest: list[Values] = []
        for argument in call.args:
            (rest if rest or isinstance(argument, ast.Starred) else positional).append(self._evaluate(argument))
        for keyword in call.keywords:
            values = self._evaluate(keyword.value)
            if keyword.arg is None:
                rest.append(self._objects.contents(values))
            else:
                keywords.append((keyword.arg, values))
        return CallArguments(tuple(positional), tuple(keywords), union(rest))

    def _container(self, node: ast.AST, items: Values) -> Values:
        made = self._made.setdefault(node, Made())
        made.put(items)
        return (made,)

    def _slice(self, node: ast.AST, sequences: Values) -> Values:
        """A slice of a list is a new list, whereas that of an array is a view, which counts as the array itself."""
        items = self._objects.subscript(sequences, SLICE)
        views = tuple(item for item in items if item in sequences)
        return union([views, self._container(node, items)])

    def _display(self, display: ast.Tuple | ast.List | ast.Set | ast.Dict) -> Values:
        is_tuple = isinstance(display, ast.Tuple) and not any(isinstance(item, ast.Starred) for item in display.elts)
        made = self._made.setdefault(display, Made(is_tuple=is_tuple))
        if isinstance(display, ast.Dict):
            for key, value in zip(display.keys, display.values, strict=True):
                values = self._evaluate(value)
                if key is None:
                    made.put(self._objects.contents(values))
                else:
                    self._operations.assign_item((made,), self._evaluate(key), values, WriteKind.ASSIGNS)
            return (made,)
        for position, item in enumerate(display.elts):
            made.put(self._evaluate(item), position if made.is_tuple else None)
        return (made,)

    def _comprehension(self, node: ast.ListComp | ast.SetComp | ast.GeneratorExp | ast.DictComp) -> Values:
        outside = dict(self._scope.variables)
        for loop in node.generators:
            self._assign(loop.target, self._operations.iterate(self._evaluate(loop.iter)), WriteKind.ASSIGNS)
            for condition in loop.ifs:
                self._evaluate(condition)
        if isinstance(node, ast.DictComp):
            self._evaluate(node.key)
        items = self._evaluate(node.value if isinstance(node, ast.DictComp) else node.elt)
        self._scope.variables.update(outside)
        return self._container(node, items)

    def _closure(self, definition: Definition) -> Values:
        read = self._operations.later(definition, partial(self._read_closure, definition))
        return (NestedFunction(definition, self, read),)

    def _read_closure(self, definition: Definition, arguments: CallArguments) -> Values:
        parameters = definition.args
        names = [parameter.arg for parameter in (*parameters.posonlyargs, *parameters.args)]
        defaults = dict(zip(reversed(names), map(self._evaluate, reversed(parameters.defaults)), strict=False))
        scope = replace(self._scope, defaults=defaults, outer=self._scope)
        return Frame(definition, scope, self._operations).read(arguments)


def _change_by(target: ast.expr, value: ast.expr) -> WriteKind:
    """An assignment accumulates if it reads what it writes, as ``counts[key] = counts.get(key, 0) + 1`` does."""
    written = target.value if isinstance(target, ast.Subscript) else target
    name = _last_name_of(written)
    read = [value, target.slice] if isinstance(target, ast.Subscript) else [value]
    is_read = any(
        type(node) is type(written) and _last_name_of(node) == name for part in read for node in ast.walk(part)
    )
    return WriteKind.ACCUMULATES if name and is_read else WriteKind.ASSIGNS


def _last_name_of(node: ast.AST) -> str:
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""

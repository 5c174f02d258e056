"""Describes the public surface of the importable `wavelet`: names, parameters and command-line flags."""

import inspect
import pkgutil
import re

import typer.main

try:
    from wavelet.tools.cli import app as command_line
except ImportError:  # an early release, which `record` runs
    from wavelet.cli import app as command_line

# The library constructs these and hands them out, so their constructors are not public.
RESULTS = {"wavelet.Step", "wavelet.Profile", "wavelet.Plan", "wavelet.planning.ShardingPlan"}


def members(kind):
    bases = [base for base in getattr(kind, "__mro__", ()) if base.__module__.startswith("wavelet")]
    names = {name for base in bases for name in (*vars(base), *inspect.get_annotations(base))}
    return {name for name in names if not name.startswith("_")}


def exists(name):
    owner, _, last = name.rpartition(".")
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return exists(owner) and last in members(pkgutil.resolve_name(owner))
    return True


def documented(root):
    """The names in a checkout's API reference, with their members, and those that its other pages name or import."""
    names = set()
    for name, options in re.findall(r"^::: (\S+)\n((?: .*\n)*)", (root / "docs/api.md").read_text("utf-8"), re.M):
        names.add(name)
        if "members: []" not in options and name != "wavelet.exchange.Alone":  # only the engine calls Alone's methods
            names |= {f"{name}.{member}" for member in members(pkgutil.resolve_name(name))}
    for page in (root / "README.md", *root.glob("docs/*.md")):
        text = page.read_text("utf-8")
        dotted = re.findall(r"\bwavelet(?:\.[A-Za-z]\w*)+", text)
        for module, imported in re.findall(r"\bfrom (wavelet[\w.]*) import ([\w, ]+)", text):
            dotted += [f"{module}.{entry.split()[0]}" for entry in imported.split(",") if entry.strip()]
        names |= set(filter(exists, dotted))
    return sorted(names)


def parameters(name):
    """Map each parameter to its position (None if keyword-only) and its default (None if required)."""
    try:
        found = {} if name in RESULTS else inspect.signature(pkgutil.resolve_name(name)).parameters
    except (AttributeError, TypeError, ValueError):
        return {}
    return {
        each.name: [
            None if each.kind is each.KEYWORD_ONLY else position,
            None if each.default is each.empty else _literal(each.default),
        ]
        for position, each in enumerate(found.values())
        if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    }


def commands():
    """Map each command to its flags and their defaults."""
    return {
        name: {flag: _literal(each.default) for each in command.params for flag in each.opts if flag.startswith("-")}
        for name, command in typer.main.get_command(command_line.app).commands.items()
    }


def _literal(value):
    value = getattr(value, "value", value)
    is_literal = value is None or isinstance(value, (str, int, float, tuple))
    return repr(value) if is_literal and " at 0x" not in repr(value) else "object"  # a tuple may hold functions

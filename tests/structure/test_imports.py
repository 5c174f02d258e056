"""The structure of the source: no cycles between files, layered packages, and no use of the engine's private parts."""

import ast
import graphlib
import re
import subprocess
import sys
from collections import Counter
from importlib.util import resolve_name
from pathlib import Path

import pytest
import torch

import wavelet
from tests.support.texts import Text, next_token, texts

SOURCE = Path(__file__).parents[2] / "src"
LAYERS = {
    "": "_utils devices exchange model exact_waves batch tape optimizers waves budget "
    "microbatches engine checkpoints jobs planning integrations tools",
    "engine": "common runner synchronous asynchronous",
    "tools": "report bench compare cli",
}
"""The subpackages of each package from the bottom up. Each may import only those before it."""
APART = [
    {"checkpoints", "jobs", "planning", "integrations"},
    {"waves.schedules", "waves.rules", "waves.overlap"},
    {"engine.synchronous", "engine.asynchronous"},
]
"""Packages that do not import each other at all."""
ACROSS_PACKAGES = {
    "architectures",
    "benchmarks",
    "compat",
    "docs",
    "families",
    "mutants",
    "platforms",
    "programs",
    "programs/images",
    "stability",
    "structure",
    "support",
    "tiers",
    "upstream",
}
"""The folders of tests that are about no single package."""


@pytest.fixture(scope="module")
def trees():
    return {
        ".".join(path.relative_to(SOURCE).with_suffix("").parts): ast.parse(path.read_text("utf-8"))
        for path in (SOURCE / "wavelet").rglob("*.py")
    }


def import_graph(trees):
    """Map each file to those that it imports anywhere, also in functions and under TYPE_CHECKING."""
    files = {name.removesuffix(".__init__"): name for name in trees}

    def imported(name):
        for node in ast.walk(trees[name]):
            if isinstance(node, ast.Import):
                yield from (each.name for each in node.names)
            elif isinstance(node, ast.ImportFrom):
                base = resolve_name("." * node.level + (node.module or ""), name.rpartition(".")[0])
                yield from (path if (path := f"{base}.{each.name}") in files else base for each in node.names)

    return {name: {files[each] for each in imported(name) if each.split(".")[0] == "wavelet"} for name in trees}


def cycle_in(trees):
    try:
        graphlib.TopologicalSorter(import_graph(trees)).prepare()
    except graphlib.CycleError as error:
        return error.args[1][::-1]
    return []


def test_no_import_cycle(trees):
    assert not cycle_in(trees)


def test_a_hidden_cycle_is_found():
    sources = {
        "wavelet.__init__": "from . import a",
        "wavelet.a": "def f():\n    import wavelet.b",
        "wavelet.b": "if TYPE_CHECKING:\n    from wavelet import Name",
    }
    assert set(cycle_in({name: ast.parse(text) for name, text in sources.items()})) == set(sources)


def relations(trees, depth):
    """Yield the pairs of different packages, or subpackages, of which the first imports the second."""
    for name, others in import_graph(trees).items():
        for pair in ((name.split(".")[1:-1][:depth], other.split(".")[1:-1][:depth]) for other in others):
            if len(pair[0]) == len(pair[1]) == depth and pair[0] != pair[1]:
                yield tuple(map(".".join, pair))


@pytest.mark.parametrize("package", LAYERS)
def test_no_import_points_upwards(trees, package):
    prefix = f"{package}." if package else ""
    places = {prefix + name: place for place, name in enumerate(LAYERS[package].split())}
    folders = {prefix + path.parent.name for path in (SOURCE / "wavelet" / package).glob("*/__init__.py")}
    assert folders == places.keys()
    pairs = [pair for pair in relations(trees, 2 if package else 1) if {*pair} <= folders]
    assert pairs
    assert not {(name, other) for name, other in pairs if places[other] > places[name]}


@pytest.mark.parametrize("packages", APART, ids=min)
def test_independent_packages_do_not_import_each_other(trees, packages):
    assert all(f"wavelet.{name}.__init__" in trees for name in packages)
    assert not {pair for depth in (1, 2) for pair in relations(trees, depth) if {*pair} <= packages}


def test_of_the_tools_only_compare_uses_an_integration_and_that_is_the_launcher(trees):
    graph = import_graph(trees)
    uses = [(name, other) for name in graph if ".tools." in name for other in graph[name] if ".integrations" in other]
    assert uses
    assert all(".tools.compare." in name and ".integrations.launcher" in other for name, other in uses)


def test_each_package_names_the_file_to_read_first():
    for path in (SOURCE / "wavelet").rglob("__init__.py"):
        named = re.search(r"Read `(\S+)` first", ast.get_docstring(ast.parse(path.read_text("utf-8"))))
        assert named, path
        assert (path.parent / named[1]).exists(), path


def test_each_folder_of_tests_follows_the_source_or_is_known():
    tests = SOURCE.with_name("tests")
    folders = {path.parent.relative_to(tests) for path in tests.rglob("test_*.py")}
    own_folders = {folder for folder in folders if not (SOURCE / "wavelet" / folder).is_dir()}
    assert {folder.as_posix() for folder in own_folders} == ACROSS_PACKAGES
    assert Path() not in folders


def test_microbatches_inside_modules_do_not_import_the_budget(trees):
    inside, budget = "engine.runner.inside", "engine.runner.budget"
    pairs = set(relations(trees, 3))
    assert (budget, inside) in pairs
    assert (inside, budget) not in pairs


DEFAULT_PATH = (
    *(f"wavelet.{name}." for name in ("batch", "microbatches")),
    *(f"wavelet.engine.{name}." for name in ("runner", "synchronous")),
    "wavelet.model.outputs",
)


def test_no_decision_of_the_default_path_reads_a_message(trees):
    """Messages are in ``.text`` and ``.reason``, or come from an exception."""
    decisions = []
    for name, tree in trees.items():
        is_deciding = name.startswith(DEFAULT_PATH) and not name.endswith(".describing")
        for node in ast.walk(tree) if is_deciding else ():
            if isinstance(node, ast.Compare):
                decisions.append(ast.unparse(node))
            elif isinstance(node, (ast.If, ast.IfExp, ast.While)):
                decisions.append(ast.unparse(node.test))
    assert len(decisions) > 500
    assert not [code for code in decisions if re.search(r"\.(text|reason)\b|str\(error\)", code)]


def test_no_object_of_the_default_path_sets_an_attribute_of_another(trees):
    """An object may set those of the records that it owns."""
    owners = {
        ast.unparse(node.value)
        for name, tree in trees.items()
        for node in ast.walk(tree)
        if name.startswith(DEFAULT_PATH) and isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if node.attr not in ("grad", "data", "cell_contents")  # the user's tensors and variables
    }
    owned = {"finding", "savings", "self.chooser", "self.meter", "self._room"}
    assert owners == {"self", "ctx", *owned}  # autograd's functions keep their state in ctx


def test_the_library_does_not_load_the_tools():
    code = "import sys, wavelet; print(*sorted(name for name in sys.modules if name.startswith('wavelet.tools')))"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout.strip() == b""


DEFAULT_STEPS = """
import sys, torch, wavelet.testing
from tests.support.texts import Text, next_token, path_of, texts
model = Text()
with wavelet.testing.as_large_model():
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), next_token) as engine:
        engine.step(texts())
assert path_of(engine.schedule) == "whole skipping"
print(*sys.modules)
"""
ON_DEMAND = (
    *("engine.asynchronous", "engine.runner.budget", "engine.runner.inside", "budget.plan", "waves.rules"),
    *("exchange.algorithms", "exchange.compression", "exchange.sync", "integrations", "jobs", "planning", "tools"),
)


def test_the_default_path_loads_no_asynchronous_rule_budget_or_strategy():
    process = subprocess.run(
        [sys.executable, "-c", DEFAULT_STEPS], capture_output=True, text=True, cwd=SOURCE.parent, check=True
    )
    assert not {f"wavelet.{name}" for name in ON_DEMAND}.intersection(process.stdout.split())


def test_a_batch_on_one_rank_crosses_only_the_engine_and_its_own_layers(large_models):
    crossed, model = set(), Text()

    def note(frame, event, _):
        if event == "call":
            crossed.update(re.findall(r"^wavelet\.(\w+)", frame.f_globals.get("__name__", "")))

    with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), next_token) as engine:
        engine.step(texts(0))
        sys.setprofile(note)
        try:
            engine.step(texts(1))
        finally:
            sys.setprofile(None)
    assert engine.schedule.name == "serial"
    assert engine.schedule.computed < 1
    layers = {"engine", "microbatches", "waves", "optimizers", "tape", "batch", "model", "devices", "_utils"}
    assert crossed == layers


def test_no_two_classes_share_a_name(trees):
    """The strategies for Lightning's two import names do, on purpose."""
    found = (node for tree in trees.values() for node in tree.body if isinstance(node, ast.ClassDef))
    counts = Counter(node.name for node in found if not node.name.startswith("_"))
    assert {name for name, count in counts.items() if count > 1} == {"WaveletStrategy", "WaveletDDPStrategy"}


@pytest.mark.parametrize(
    ("part", "allowed"),
    [
        ("transport", {"errors", "groups", "exchange", "runtime"}),
        ("compression", {"buckets"}),
        ("algorithms", {"choice", "groups", "exchange", "runtime", "compression"}),
    ],
)
def test_transport_compression_and_algorithms_are_separate(trees, part, allowed):
    """Imports through other files count too."""
    graph = import_graph(trees)
    reached = [name for name in graph if name.startswith(f"wavelet.exchange.{part}.")]
    for name in reached:
        reached.extend(graph[name] - {*reached})
    assert {name.split(".")[2] for name in reached if name.startswith("wavelet.exchange.")} - allowed == {part}


def private_attributes(trees):
    for name, tree in trees.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.Attribute) and re.match("_[^_]", node.attr):
                yield name, ast.unparse(node)


def test_nobody_reads_private_attributes_of_an_engine(trees):
    assert not [use for use in private_attributes(trees) if re.search(r"(engine|runtime)\._\w+$", use[1])]


def test_private_names_of_torch_are_used_in_one_package(trees):
    uses = [use for use in private_attributes(trees) if use[1].startswith(("torch.", "dist.", "nn."))]
    assert {name.split(".")[2] for name, _ in uses} == {"_torch"}, uses

"""The remembered lists of a model follow every change, and are not made again without one."""

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrize

from tests.support.torch_versions import needs_torchscript
from wavelet.model.module_tree import ModuleTree
from wavelet.model.snapshot import Snapshot


def model():
    inner = nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 2), nn.BatchNorm1d(2))
    inner.settings = {"warm-up": 1.0}
    inner.history = [1]
    return nn.ModuleDict({"first": nn.Linear(2, 2), "inner": inner})


def rename_last_child(root):
    root["other"] = root.pop("inner")


def rename_setting(root):
    root.inner.settings["later"] = root.inner.settings.pop("warm-up")


def change_class(root):
    root.first.__class__ = type("Table", (nn.Linear, nn.Embedding), {})


OF_STRUCTURE = {
    "new child": lambda root: root.first.add_module("adapter", nn.Linear(2, 2)),
    "replaced child": lambda root: root.inner.__setitem__(1, nn.Linear(2, 2)),
    "deleted child": lambda root: root.inner.__delitem__(0),
    "renamed child": rename_last_child,
    "replaced parameter": lambda root: setattr(root.first, "bias", nn.Parameter(torch.ones(2))),
    "tied parameter": lambda root: setattr(root.first, "weight", root.inner[1].weight),
    "new buffer": lambda root: root.first.register_buffer("steps", torch.zeros(())),
    "parametrization": lambda root: parametrize.register_parametrization(root.first, "weight", nn.Tanh()),
    "other class": change_class,
}
OF_CONTENTS = {
    "attribute": lambda root: root.first.eval(),
    "new attribute": lambda root: setattr(root.first, "steps", 0),
    "equal value": lambda root: root.inner.settings.update({"warm-up": 1}),
    "renamed item": rename_setting,
    "appended item": lambda root: root.inner.history.append(2),
    "hook": lambda root: root.first.register_forward_hook(print),
}


def state_of(root):
    return [{name: repr(value) for name, value in vars(module).items()} for module in root.modules()]


def test_the_lists_are_torchs_after_each_change():
    for case, change in OF_STRUCTURE.items():
        root = model()
        tree = ModuleTree(root)
        tree.of_kind(nn.Embedding)
        change(root)
        tree.update()
        assert tree.named_modules == list(root.named_modules()), case
        assert list(map(id, tree.parameters)) == list(map(id, root.parameters())), case
        assert list(map(id, tree.buffers.values())) == list(map(id, root.buffers())), case
        tables = [module for module in root.modules() if isinstance(module, nn.Embedding)]
        assert tree.of_kind(nn.Embedding) == tables, case


def test_restoring_after_a_forward_keeps_what_the_user_has_changed_before_it():
    for case, change in (OF_CONTENTS | OF_STRUCTURE).items():
        root = model()
        tree = ModuleTree(root)
        tree.contents()
        change(root)
        wanted = state_of(root)
        snapshot = Snapshot(tree.contents())
        root.steps = 1
        assert [change.name for change in snapshot.changes(by_value=True)] == [".steps"], case
        snapshot.restore()
        assert state_of(root) == wanted, case


def test_an_unchanged_model_is_not_walked_again(monkeypatch):
    tree = ModuleTree(model())
    contents = tree.contents()
    monkeypatch.delattr(nn.Module, "named_modules")
    tree.update()
    assert tree.contents() is contents


@needs_torchscript
@pytest.mark.filterwarnings("ignore:`torch.jit:DeprecationWarning")
def test_a_scripted_module_is_followed_too():
    root = nn.Sequential(torch.jit.script(nn.Linear(2, 2)))
    tree = ModuleTree(root)
    root[0].bias = nn.Parameter(torch.ones(2))
    tree.update()
    assert list(map(id, tree.parameters)) == list(map(id, root.parameters()))

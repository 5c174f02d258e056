"""Every patch to torch is in the registry, is documented, and is gone once the engines have ended."""

import ast
import re
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils import checkpoint

import wavelet
import wavelet.engine.runner.inside.modules
import wavelet.integrations.launcher.first_call
import wavelet.integrations.launcher.models
import wavelet.integrations.updates.request  # these register their patches, and the tape's
import wavelet.tools.compare.first_update
from tests.support.logs import Log
from tests.support.texts import Text, next_token, texts
from wavelet._utils._torch.patches import PATCHES, lend_attribute
from wavelet.exact_waves import ddp  # noqa: F401  (it registers the patches of the waves)

ROOT = Path(__file__).parents[2]


def patchable():
    import torch._dynamo

    owners = (
        torch.distributed.ProcessGroup,
        torch.random,
        torch.cuda.random,
        torch.autograd.Function,
        checkpoint,
        torch._dynamo.eval_frame,
    )
    functions = {(id(owner), name): value for owner in owners for name, value in vars(owner).items() if callable(value)}
    hooks = nn.modules.module._global_forward_pre_hooks, nn.modules.module._global_buffer_registration_hooks
    stance = torch._dynamo.eval_frame._stance.stance
    return functions, type(torch.random), torch.random.default_generator, [dict(table) for table in hooks], stance


def train(update, fails):
    """Return the patches that were installed during the forwards."""
    model, seen = Text(reentrant=False, dropout=0.1), Log()

    def loss(model, batch):
        seen.extend(name for name, patch in PATCHES.items() if patch._num_users)
        if fails and not engine.checking and len(batch["ids"]):
            raise KeyboardInterrupt
        return next_token(model, batch)

    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), loss, update=update) as engine:
        for seed in range(3):
            engine.step(texts(seed))
    return set(seen)


def test_all_are_used_and_then_restored(large_models):
    train("synchronous", fails=False)  # torch imports some of its modules only now
    before = patchable()
    used = train("synchronous", fails=False) | train("predicted", fails=False)
    for_ranks = {"collectives", "lookups", "ddp calls", "ddp waves", "steps", "norms", "script updates"}
    for_others = {
        "first update",
        *for_ranks,
        "fabric",
        "draws",
        "random state",
        "first call",
        "fused adam",
        "fused adam on gpu",
    }
    assert used - {"fabric", "draws"} == PATCHES.keys() - for_others
    assert patchable() == before
    for update in ("synchronous", "predicted"):
        with pytest.raises(KeyboardInterrupt):
            train(update, fails=True)
    assert patchable() == before
    assert not any(patch._num_users for patch in PATCHES.values())


def test_the_design_page_lists_each():
    page = (ROOT / "docs/design.md").read_text("utf-8")
    table = page.partition("## What is patched")[2].partition("\n## ")[0]
    assert set(re.findall(r"^\| `([a-z ]+)` \|", table, re.M)) == PATCHES.keys()


def test_nothing_else_assigns_to_torch():
    assignments = set()
    for file in (ROOT / "src/wavelet").rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            is_stored = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
            if is_stored and ast.unparse(node).startswith(("torch.", "nn.", "dist.", "F.", "Tensor.")):
                assignments.add((file.name, ast.unparse(node)))
    assert assignments == {("replays.py", "torch.random.__class__")}  # inside its patch


def test_lent_attributes_may_end_in_any_order():
    owner, first, second = type("Owner", (), {"call": len}), ExitStack(), ExitStack()
    lend_attribute(first, owner, "call", min)
    lend_attribute(second, owner, "call", max)
    first.close()
    assert owner.call is max
    second.close()
    assert owner.call is len

"""What counts as dropout does not depend on the dispatch modes, which differ between the two sides of an audit."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.safety.checks.test_dropout import DROPOUT, OTHERS
from tests.support.texts import Text, path_of, pooled, texts
from wavelet.safety.checks.sandbox import Sandbox

pytestmark = pytest.mark.usefixtures("large_models")


class PassingOn(TorchDispatchMode):
    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        return self.run(func, args, kwargs or {})

    def run(self, func, args, kwargs):
        return func(*args, **kwargs)


@pytest.mark.parametrize("apply", [nn.AlphaDropout(0.3), nn.FeatureAlphaDropout(0.3), *DROPOUT, *OTHERS])
def test_modes_above_the_sandbox_do_not_change_what_counts_as_dropout(apply):
    features = torch.rand(64, 4)
    torch.manual_seed(0)
    with Sandbox(nn.Module()):
        expected = apply(features)
    torch.manual_seed(0)
    with Sandbox(nn.Module()), PassingOn(), PassingOn():
        result = apply(features)
    assert torch.equal(result, expected)


@pytest.mark.parametrize("is_reentrant", [True, False])
def test_recomputed_alpha_dropout_passes_the_audit(is_reentrant):
    """Only the plain side of an audit runs the backward of a cross-entropy under a further mode."""

    def loss(model, batch):
        logits = checkpoint(nn.AlphaDropout(0.3), pooled(model, batch), use_reentrant=is_reentrant)
        return F.cross_entropy(logits, batch["classes"])

    with wavelet.Wavelet(Text(), None, loss) as engine:
        engine.backward(texts(size=32))
    assert "skipping" in path_of(engine.schedule), engine.schedule
    assert engine.schedule.audit.batch == 0
    assert "audit" not in str(engine.schedule)

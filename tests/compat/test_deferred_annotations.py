"""Python computes an annotation only when asked, so valid code may annotate with names that it never imports."""

import copy
from typing import TYPE_CHECKING

import pytest
import torch
from torch import nn

import wavelet
from wavelet.exchange import LocalSGD
from wavelet.jobs.loading import load

if TYPE_CHECKING:
    from torch import Tensor


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(9, 8), nn.Linear(8, 3)

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> Tensor:
        return self.head(self.embedding(input_ids))


class Descent(torch.optim.SGD):
    def step(self, closure=None) -> Tensor | None:
        return super().step(closure)


def loss(model, batch):
    return model(*batch)[batch[1].bool()].square().mean()


@pytest.mark.usefixtures("large_models")
@pytest.mark.parametrize("front_end", ["optimize", "engine"])
def test_such_a_model_and_optimizer_train_as_in_the_plain_loop(front_end):
    mask = (torch.arange(12) < torch.tensor([12, 3, 5, 4])[:, None]).long()
    batch = torch.randint(1, 9, mask.shape) * mask, mask
    plain = Tagger()
    model = copy.deepcopy(plain)

    def step(model):
        loss(model, batch).backward()
        Descent(model.parameters(), lr=0.1).step()

    step(plain)
    if front_end == "optimize":
        step(wavelet.optimize(model))
        assert wavelet.savings(model).computed < 1
    else:
        with wavelet.Wavelet(model, Descent(model.parameters(), lr=0.1), loss) as engine:
            engine.step(batch)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_such_a_job_file_gets_its_seed(tmp_path):
    path = tmp_path / "annotated.py"
    path.write_text("from tests.compat.job import build\ndef job(seed: Seed = 0) -> Job: return build(seed)\n")
    first, second = (load(str(path), seed=seed).model[0].weight for seed in (1, 2))
    assert not torch.equal(first, second)


def test_such_a_strategy_is_told_to_be_a_dataclass():
    class Weighted(LocalSGD):
        weights: Tensor

    with pytest.raises(ValueError, match="has settings of its own"):
        Weighted(period=2)

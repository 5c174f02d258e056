"""The experts of a mixture skip the padding, however they get their tokens, and ``computed`` counts their products."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.texts import WORDS, assert_plain, classify, texts
from tests.support.torch_versions import IS_OLDEST

WIDTH, EXPERTS = 16, 4


def in_a_loop(weights, tokens, choices, gates):
    total = torch.zeros_like(tokens)
    for expert, weight in enumerate(weights):
        (rows,) = torch.where(choices == expert)
        total.index_add_(0, rows, F.linear(F.linear(tokens[rows], weight).tanh(), weight) * gates[rows])
    return total


def sorted_products(weights, tokens, choices):
    if IS_OLDEST:
        pytest.skip("this torch has no grouped product on a CPU")
    order = choices.argsort()
    offsets = choices.bincount(minlength=EXPERTS).cumsum(0).int()
    hidden = F.grouped_mm(tokens[order], weights, offs=offsets)[..., :WIDTH].tanh()
    return F.grouped_mm(hidden, weights, offs=offsets), order


def indexed_back(weights, tokens, choices, gates):
    outputs, order = sorted_products(weights, tokens, choices)
    return outputs[order.argsort()] * gates


def scattered_back(weights, tokens, choices, gates):
    outputs, order = sorted_products(weights, tokens, choices)
    return torch.zeros(tokens.shape).index_copy(0, order, outputs) * gates


class Mixture(nn.Module):
    """Each token has one expert, so the sorted tokens have the shape of the original ones."""

    def __init__(self, experts):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.router = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, EXPERTS)
        self.weights = nn.Parameter(torch.randn(EXPERTS, WIDTH, WIDTH) / 4)
        self.head = nn.Parameter(torch.randn(WORDS, WIDTH))
        self.experts = experts

    def forward(self, ids, _mask):
        tokens = self.words(ids).view(-1, WIDTH)
        gates, choices = self.router(tokens).softmax(-1).topk(1)
        return (self.experts(self.weights, tokens, choices[:, 0], gates) @ self.head.T).view(*ids.shape, -1)


def recomputed(*args):
    return checkpoint(indexed_back, *args, use_reentrant=False)


@pytest.mark.parametrize("experts", [in_a_loop, indexed_back, scattered_back, recomputed])
def test_only_real_tokens_are_computed(experts):
    model, batch = Mixture(experts), texts()
    classify(model, batch)  # this may skip the test
    with wavelet.Wavelet(model, None, classify, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, classify, batch, path="whole skipping")
    assert engine.schedule.computed == pytest.approx(batch["attention_mask"].float().mean().item())


def test_under_a_budget_the_experts_compute_all_tokens_and_count_as_such():
    model, batch = Mixture(indexed_back), texts()
    classify(model, batch)
    with wavelet.Wavelet(model, None, classify, microbatches=1, skip=True, budget="8MiB") as engine:
        assert_plain(engine, model, classify, batch, path="whole skipping")
    real = batch["attention_mask"].float().mean().item()
    assert engine.schedule.computed == pytest.approx(
        (real * (EXPERTS + WORDS) + 2 * WIDTH) / (EXPERTS + WORDS + 2 * WIDTH)
    )


def test_experts_that_mix_their_tokens_skip_nothing():
    def centered(*args):
        outputs = in_a_loop(*args)
        return outputs - outputs.mean(0)

    model = Mixture(centered)
    with wavelet.Wavelet(model, None, classify, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, classify, texts(), path="whole")


@pytest.mark.parametrize("equation", ["ti,eoi->to", "...i, eoi -> ...o"])
def test_experts_in_an_einsum_count_as_computed(equation):
    model, batch = Mixture(lambda weights, tokens, _, gates: torch.einsum(equation, tokens, weights) * gates), texts()
    with wavelet.Wavelet(model, None, classify, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, classify, batch, path="whole skipping")
    real, skipping, dense = batch["attention_mask"].float().mean().item(), EXPERTS + WORDS, EXPERTS * WIDTH
    assert engine.schedule.computed == pytest.approx((real * skipping + dense) / (skipping + dense))


def test_a_capacity_that_overflows_only_later():
    def limited(weights, tokens, choices, gates):
        places = F.one_hot(choices, EXPERTS).cumsum(0).gather(1, choices[:, None])
        return in_a_loop(weights, tokens, choices, gates * (places <= 12 * 14))

    model = Mixture(limited)
    with wavelet.Wavelet(model, None, classify) as engine:
        for longest in (14, 60):
            assert_plain(engine, model, classify, texts(longest=longest), path="whole")
    assert "applies a running count across the samples" in engine.schedule.reason
    assert "ranks or counts tokens" in engine.schedule.reason


class ExpertsAsModules(nn.Module):
    """Each word has its expert, and the padding has the first to itself unless ``padding_shares``."""

    def __init__(self, *, padding_shares):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS)
        self.experts = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.routes = (
            torch.arange(WORDS) % 3
            if padding_shares
            else (torch.arange(WORDS) % 2 + 1).index_fill(0, torch.tensor(0), 0)
        )

    def forward(self, ids, _mask):
        tokens, choices = self.words(ids).view(-1, WIDTH), self.routes[ids].flatten()
        total = torch.zeros_like(tokens)
        for number, expert in enumerate(self.experts):
            (rows,) = torch.where(choices == number)
            if len(rows):
                total.index_add_(0, rows, expert(tokens[rows]))
        return self.head(total).view(*ids.shape, -1)


@pytest.mark.parametrize(("padding_shares", "path"), [(False, "split"), (True, "split skipping")])
def test_an_expert_that_only_padding_reaches_gets_the_plain_loops_zeros(padding_shares, path):
    """Sorted by length, the microbatches of these texts have no padding left."""
    batch = texts(size=8, padding="none")
    batch["ids"][4:, 5:] = batch["attention_mask"][4:, 5:] = 0
    del batch["labels"]
    model = ExpertsAsModules(padding_shares=padding_shares)
    with wavelet.Wavelet(model, None, classify) as engine:
        for _ in range(2):
            assert_plain(engine, model, classify, batch, path={path, "split trimmed"} if padding_shares else path)
    assert padding_shares or "no real token reaches 'experts.0'" in engine.schedule.reason


def test_an_unused_table_in_a_list_is_no_expert():
    model = ExpertsAsModules(padding_shares=True)
    model.tables = nn.ModuleList([model.words, nn.Embedding(WORDS, WIDTH)])
    with wavelet.Wavelet(model, None, classify, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, classify, texts(), path="whole skipping")

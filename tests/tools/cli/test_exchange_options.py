"""`wavelet train --exchange`: what was typed, as one would write it in Python, or one sentence."""

import pytest
import torch.distributed as dist

from wavelet import exchange
from wavelet.tools.cli.options import CommandError
from wavelet.tools.cli.train import _exchange


@pytest.fixture
def two_ranks(tmp_path, monkeypatch):
    """As torchrun would have it, but alone."""
    monkeypatch.setattr("wavelet.tools.cli.train.num_ranks", lambda: 2)
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/meet", rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def test_what_was_typed_is_the_exchange(two_ranks):
    for text in (
        "AllReduce()",
        "AllReduce(compress='bf16')",
        "LocalSGD(period=4, warmup=10)",
        "CELGC(period=4, max_norm=0.5)",
        "BMUF(period=4, block_momentum=0.9, nesterov=True)",
        "BiasedLocalSGD(period=32)",
        "DreamDDP(period=10)",
    ):
        assert str(_exchange(text)) == text
    assert str(_exchange("AllReduce")) == "AllReduce()"
    assert str(_exchange("DreamDDP(10)")) == "DreamDDP(period=10)"


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("dreamdp", "is not known: give one of AllReduce, .*DreamDDP"),
        ("Choice()", "is not known"),
        ("Alone()", "is not known"),
        ("DreamDDP", "makes no sense: .*period"),
        ("DreamDDP(period=4, warmup=3)", "makes no sense: .*warmup"),
        ("DreamDDP(period=4", "makes no sense"),
        ("DreamDDP(period=4).plan", "makes no sense"),
        ("LocalSGD(period=exit())", "makes no sense"),
        ("LocalSGD(8),EASGD(4)", "give one name with its arguments"),
        ("LocalSGD(8).foo(3)", "give one name with its arguments"),
        ("LocalSGD(period=8, period=4)", "each argument once"),
        ("LocalSGD(2*4)", r"2\*4 is not a number"),
        ("AllReduce(compress='int8')", "compress='int8' is not known"),
    ],
)
def test_what_makes_no_sense_is_refused(two_ranks, text, sentence):
    with pytest.raises(CommandError, match=sentence):
        _exchange(text)


def test_one_rank_has_nobody_to_agree_with():
    assert _exchange(None) is None
    with pytest.raises(CommandError, match="--exchange is for several ranks"):
        _exchange("DreamDDP(period=3)")


def test_case_and_quotes_are_optional(two_ranks):
    assert str(_exchange(" localsgd (8, Compress=INT8) ")) == "LocalSGD(period=8, compress='int8')"
    assert str(_exchange("BMUF(4, nesterov=true)")) == "BMUF(period=4, nesterov=True)"


def test_every_exported_exchange_can_be_typed():
    kinds = {each for each in vars(exchange).values() if isinstance(each, type) and issubclass(each, exchange.Choice)}
    for kind in kinds - {exchange.Choice, exchange.Strategy}:
        assert exchange.choice_of(kind.__name__).func is kind

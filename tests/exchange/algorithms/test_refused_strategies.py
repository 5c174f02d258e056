"""Tests that invalid strategy settings are refused, and the function that computes a period."""

import pytest
import torch
import torch.distributed as dist

import wavelet
from tests.exchange.training import model
from tests.support import models
from wavelet.exchange import (
    BMUF,
    CELGC,
    EASGD,
    SSDSGD,
    BiasedLocalSGD,
    DiLoCo,
    DreamDDP,
    LocalSGD,
    ParameterServer,
    ParzenSGD,
    PrivateGossip,
    pr_sgd_period,
)


@pytest.mark.usefixtures("asynchronous_rule")
def test_what_has_no_meaning_is_refused_by_name(tmp_path):
    with pytest.raises(ValueError, match="LocalSGD needs"):
        LocalSGD(4)
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/meet", rank=0, world_size=1)
    try:
        for kind, wrong in (
            (LocalSGD, {"period": 0}),
            (LocalSGD, {"period": 2, "warmup": -1}),
            (LocalSGD, {"period": 2, "weights": "bytes"}),
            (LocalSGD, {"period": 2, "weights": [1.0, -1.0]}),
            (CELGC, {"period": 2, "max_norm": 0}),
            (BMUF, {"period": 2, "block_momentum": 1.0}),
            (BMUF, {"period": 2, "block_scale": 0}),
            (BiasedLocalSGD, {"period": 2, "periods": [1, 3]}),
            (BiasedLocalSGD, {"period": 2, "weights": [1.0]}),
            (DreamDDP, {"period": 1.5}),
            (DreamDDP, {"period": len}),
            (DiLoCo, {"period": 2, "outer_lr": 0}),
            (DiLoCo, {"period": 2, "outer_momentum": 1.0}),
            (EASGD, {"period": 2, "moving_rate": 1.1}),
            (DreamDDP, {"period": 2, "measure": "yes"}),
            (DreamDDP, {"period": 2, "fill": 1}),
            (ParameterServer, {"period": 2, "moving_rate": 0}),
            (ParzenSGD, {"period": 2, "seed": -1}),
            (SSDSGD, {"period": len}),
            (SSDSGD, {"alike": -1}),
            (SSDSGD, {"momentum": 1.0}),
            (PrivateGossip, {"period": 1, "noise": 1.0, "max_norm": float("inf")}),
            (PrivateGossip, {"period": 1, "max_norm": 1.0, "noise": -1}),
        ):
            with pytest.raises(ValueError, match=list(wrong)[-1]):
                kind(**wrong)
        net = model()
        plain = torch.optim.SGD(net.parameters(), lr=0.1)
        heavy = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
        adam = torch.optim.Adam(net.parameters())
        small_numbers = torch.optim.SGD(model().half().parameters(), lr=0.1)
        for optimizer, exchange, more, text in (
            (small_numbers, LocalSGD(2, weights="samples"), {}, "can overflow float16"),
            (adam, CELGC(period=2, max_norm=1.0), {}, "CELGC bounds steps of plain SGD, and the optimizer is Adam"),
            (heavy, CELGC(period=2, max_norm=1.0), {}, "momentum=0.9"),
            (adam, SSDSGD(), {}, "SSDSGD makes steps of plain SGD, and the optimizer is Adam"),
            (plain, SSDSGD(), {"clip_grad_norm": 1.0}, "SSDSGD needs one learning rate"),
            (plain, SSDSGD(), {"update": "delayed"}, "SSDSGD needs one learning rate"),
            (plain, CELGC(period=2, max_norm=1.0), {"clip_grad_norm": 1.0}, "leave clip_grad_norm out"),
            (plain, DreamDDP(2), {"update": "delayed"}, "DreamDDP .* update='delayed'"),
            (plain, LocalSGD(2, weights=[1.0, 2.0]), {}, "weights has 2 numbers for 1 ranks"),
            (plain, BiasedLocalSGD(2, periods=[2, 1]), {}, "periods has 2 numbers for 1 ranks"),
        ):
            with pytest.raises(ValueError, match=text):
                wavelet.Wavelet(net, optimizer, models.loss, exchange=exchange, **more)
        private = PrivateGossip(1, max_norm=1.0, noise=1.0)
        for private_model, more, text in (
            (models.mlp(), {"waves": 1}, "buffers, such as BatchNorm's statistics"),
            (net, {}, "use update='synchronous', or waves=1"),
        ):
            with pytest.raises(ValueError, match=text):
                wavelet.Wavelet(private_model, plain, models.loss, exchange=private, **more)
        with wavelet.Wavelet(net, plain, models.loss, exchange=DreamDDP(2)) as engine:
            engine.step(models.batches(1)[0])  # one rank is no rank
    finally:
        dist.destroy_process_group()


def test_the_period_of_parallel_restarted_sgd():
    assert pr_sgd_period(10_000, 1) == 10
    assert pr_sgd_period(16**4, 16) == 2
    assert pr_sgd_period(10, 64) == 1


def test_ranks_of_torchrun_that_have_not_met_do_not_train_a_model_each_in_silence(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    monkeypatch.setenv("WORLD_SIZE", "2")
    net = model()
    with pytest.raises(ValueError, match="torchrun has started 2 ranks, but there is no process group"):
        wavelet.Wavelet(net, torch.optim.SGD(net.parameters(), lr=0.1), models.loss)
    wavelet.Wavelet(
        net, torch.optim.SGD(net.parameters(), lr=0.1), models.loss, exchange=wavelet.exchange.Alone()
    ).close()
    monkeypatch.setenv("WORLD_SIZE", "1")
    wavelet.Wavelet(net, torch.optim.SGD(net.parameters(), lr=0.1), models.loss).close()

"""The commands let NCCL order its collectives by their launches, without which waves run one after the other."""

import os
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from wavelet.tools.bench.worker import process_group
from wavelet.tools.cli.ranks import meet

VARIABLE = "NCCL_LAUNCH_ORDER_IMPLICIT"


@pytest.mark.parametrize(("users", "expected"), [({}, "1"), ({VARIABLE: "0"}, "0")])
@pytest.mark.parametrize("connect", [meet, partial(process_group, "unused", 0, 2, "cpu:gloo,cuda:nccl")])
def test_it_is_set_before_the_process_group_unless_the_user_has_set_it(monkeypatch, connect, users, expected):
    seen = []
    monkeypatch.delenv(VARIABLE, raising=False)
    monkeypatch.setattr("wavelet.tools.cli.ranks.num_ranks", lambda: 2)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(dist, "rendezvous", lambda _: iter([(dist.HashStore(), 0, 2)]))
    monkeypatch.setattr(dist, "init_process_group", lambda *_, **__: seen.append(os.environ.get(VARIABLE)))
    monkeypatch.setattr(dist, "destroy_process_group", lambda: None)
    with mock.patch.dict(os.environ, users, RANK="0"), connect():
        assert seen == [expected]

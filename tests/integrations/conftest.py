import os
from unittest import mock

import pytest

from wavelet.batch import cost

from .compare import reset_accelerate


@pytest.fixture(autouse=True)
def _tiny_models_split(monkeypatch):
    monkeypatch.setattr(cost, "MIN_WORK", 0)


@pytest.fixture(autouse=True)
def _fresh_tools():
    with mock.patch.dict(os.environ, HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1"):
        yield
    reset_accelerate()

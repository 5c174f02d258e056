import pytest

from wavelet import Wavelet


@pytest.fixture(autouse=True)
def _without_audits(monkeypatch):
    """These tests hold each verification and each check to the plain loop by itself. An audit would cover for it."""
    monkeypatch.setitem(Wavelet.__init__.__kwdefaults__, "audit", None)

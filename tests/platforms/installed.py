"""The pytest plugin for a Wavelet that is installed from a wheel. No kernel may be built, cached or missed."""

from pathlib import Path

import pytest


def pytest_configure(config):
    config.addinivalue_line("filterwarnings", "error::wavelet.KernelWarning")


@pytest.fixture(scope="session", autouse=True)
def _only_packaged_kernels(pytestconfig):
    import wavelet
    from wavelet.devices import building

    assert not Path(wavelet.__file__).is_relative_to(pytestconfig.rootpath / "src"), "install a wheel first"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(building, "kernel_compilers", list)
        yield

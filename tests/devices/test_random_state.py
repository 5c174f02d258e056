"""A saved random state continues NumPy's global generator, whichever bit generator that has."""

import numpy
import pytest
import torch

from wavelet.devices.device import RandomState


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("kind", ["MT19937", "PCG64", "Philox", "SFC64"])
def test_the_draws_continue_after_loading(kind, tmp_path, request):
    usual = numpy.random.get_bit_generator()
    request.addfinalizer(lambda: numpy.random.set_bit_generator(usual))
    numpy.random.set_bit_generator(getattr(numpy.random, kind)(0))
    numpy.random.randn()  # which keeps a second normal draw for later
    torch.save(RandomState().state_dict(), tmp_path / "state.pt")
    wanted = numpy.random.randn(9).tolist()

    loaded = RandomState()
    loaded.load_state_dict(torch.load(tmp_path / "state.pt", weights_only=True))
    loaded.restore()
    assert numpy.random.randn(9).tolist() == wanted

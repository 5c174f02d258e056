"""Offers a single call to the kernels for products."""

from torch import nn

from wavelet.tape.forward import ForwardPass
from wavelet.tape.kernels import products
from wavelet.tape.optimize import new_state
from wavelet.tape.savings import Savings
from wavelet.tape.switches import Switches


def by_kernel(func, args, **kwargs):
    """Return a kernel's result, or None if the call is left to torch."""
    return products.multiply(ForwardPass(new_state(nn.Identity(), Switches()), Savings()), func, tuple(args), kwargs)

"""The padding of a batch, as a forward sees it."""

from wavelet.batch.layouts import Padding
from wavelet.batch.padding import find_sides


def padding_of(batch):
    return Padding(batch, lambda fields: find_sides(fields, [0]))

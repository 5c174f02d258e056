"""The host's time for a forward and a backward on the emulated GPU, with programs and without.

python -m tests.tape.programs.host_time

The models have their real depth but almost no width. The time inside the emulated kernels is left out, and launching a
graph does nothing. So this shows the Python and the dispatch around the kernels, and is no speed on any GPU.
"""

import statistics
import time
from unittest import mock

import torch

from tests import emulated_cuda
from tests.emulated_cuda import graphs, kernels

from .pairs import PACKED, Pair, batch_of, model_of, own_loss, with_programs

MODELS = {
    "BERT": ("bert", {"num_hidden_layers": 12, "dropout": 0.1}),
    "Llama with LoRA": ("llama", {"num_hidden_layers": 30, "lora": True}),
}
NUM_ROUNDS = 15


class KernelClock:
    """Sums the time inside the outermost emulated kernels."""

    def __init__(self):
        self.seconds, self._is_inside = 0.0, False

    def around(self, kernel):
        def timed(*args, **kwargs):
            if self._is_inside:
                return kernel(*args, **kwargs)
            self._is_inside, began = True, time.perf_counter()
            try:
                return kernel(*args, **kwargs)
            finally:
                self._is_inside = False
                self.seconds += time.perf_counter() - began

        return timed


def host_seconds(clock, pair, model, batch):
    model.zero_grad()
    began = time.perf_counter() - clock.seconds
    with pair.autocast():
        loss = own_loss(model, batch)
    loss.backward()
    return time.perf_counter() - clock.seconds - began


def main():
    clock = KernelClock()
    kernels._launch = clock.around(kernels._launch)
    kernels._SPECIAL = {name: clock.around(kernel) for name, kernel in kernels._SPECIAL.items()}
    emulated_cuda.install()
    torch.set_num_threads(1)
    for name, (family, options) in MODELS.items():
        pair, batch = Pair(model_of(family, **options), "bf16"), batch_of(family, 0, size=2, width=12)
        with with_programs():
            host_seconds(clock, pair, pair.optimized, batch)
            with mock.patch.object(graphs.CUDAGraph, "replay", lambda _: None):
                rounds = [[host_seconds(clock, pair, model, batch) for model in pair.models] for _ in range(NUM_ROUNDS)]
        pair.assert_only(PACKED)
        plain, ours = (1000 * statistics.median(column) for column in zip(*rounds, strict=True))
        print(f"{name}: {ours:.1f} ms with programs and {plain:.1f} ms without, which is {ours / plain:.2f} of it")


if __name__ == "__main__":
    main()

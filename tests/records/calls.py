"""Counts the calls of Wavelet's Python functions in a forward and backward: ``python -m tests.records.calls``.

To count those of another commit, put the ``src`` folder of its checkout on ``PYTHONPATH``.
"""

import statistics
import sys
import threading
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import torch

import wavelet
from wavelet.testing import as_large_model
from wavelet.tools.bench import host_time

OWN_CODE = str(Path(wavelet.__file__).parent)
CASES = {
    "BERT, as in the plain loop": (host_time.ENCODER, {"waves": 1}),
    "BERT, skipping": (host_time.ENCODER, {}),
    "BERT, two microbatches in tick-tock": (host_time.ENCODER, {"microbatches": 2}),
    "Llama with LoRA, skipping": (host_time.DECODER, {}),
    "T5, skipping": (host_time.T5, {}),
    "ResNet, image kernels": (host_time.RESNET, {}),
}
NUM_FIRST_STEPS = 3
"""These have the check of microbatches, and the tape's first decisions."""
NUM_COUNTED_STEPS = 5


@contextmanager
def counting_calls():
    """Yield a Counter of Wavelet's functions, and of torch's walk through the modules, by their names.

    It covers this thread and those that start within the context, such as the waves of a new engine.
    """
    calls = Counter()

    def note(frame, event, _):
        code = frame.f_code
        if event == "call" and (code.co_filename.startswith(OWN_CODE) or code.co_name == "named_modules"):
            calls[code.co_name] += 1

    threading.setprofile(note)
    sys.setprofile(note)
    try:
        yield calls
    finally:
        sys.setprofile(None)
        threading.setprofile(None)


def calls_of_steps(name, options):
    """Return the number of calls in each counted step, and the last schedule."""
    torch.manual_seed(0)
    model, batch = host_time.narrow_model(name)
    totals = []
    with (
        as_large_model(),
        counting_calls() as calls,
        wavelet.Wavelet(model, None, host_time.loss_of, **options) as engine,
    ):
        for _ in range(NUM_FIRST_STEPS + NUM_COUNTED_STEPS):
            calls.clear()
            engine.backward(batch)
            totals.append(calls.total())
            model.zero_grad()
    return totals[NUM_FIRST_STEPS:], engine.schedule


def main():
    torch.set_num_threads(2)
    print(f"Wavelet {wavelet.__version__} in {OWN_CODE}. Two waves wait for each other, so their calls vary.")
    for title, (name, options) in CASES.items():
        totals, schedule = calls_of_steps(name, options)
        print(f"{title}: {statistics.median(totals):,} calls ({min(totals):,} to {max(totals):,})\n  {schedule}")


if __name__ == "__main__":
    main()

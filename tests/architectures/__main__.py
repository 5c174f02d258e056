"""Compare Wavelet's gradient with the plain loop's for every architecture of the installed transformers.

    python -m tests.architectures
    python -m tests.architectures llama t5

Each architecture is built from its default configuration, shrunk to about two layers of width 64, with random weights
and no dropout. It gets three or four kinds of batch, under `wavelet.optimize` and again with ``microbatches="auto"``.
It *skips* if it makes under 95% of the multiplications of its linear layers for each of them, and no replay repeats one
of those. Nothing is downloaded.

The exit status is 1 if a run crashes, or if a gradient differs by more than 5e-4. Rounding *flips ReLUs* in a deep
network, so a larger difference is excused if there is none in float64, and every kernel passes an audit in float32.
"""

import argparse
import gc
import os
import sys
import warnings
from collections import Counter

os.environ["HF_HUB_OFFLINE"] = "1"  # some default configurations would download their parts

import torch
import transformers

from wavelet.tools.report.machine import available_cores

from .examining import examine
from .tasks import all_names
from .workers import run_all

SECONDS_FOR_EACH = 180


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=all_names(), metavar="NAME", help="model types; by default all")
    parser.add_argument("--workers", type=int, default=available_cores(), help="processes; by default one per core")
    options = parser.parse_args()

    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    list(examine("mixtral"))  # once, for the imports and the kernels that each process would load
    gc.freeze()
    outcomes = Counter()
    for record in run_all(options.names, examine, num_workers=options.workers, timeout=SECONDS_FOR_EACH):
        outcomes[record["outcome"]] += 1
        print(f"{record['name']:32} {record['outcome']:13} {record['detail']}", flush=True)
    print(", ".join(f"{outcome}: {count}" for outcome, count in outcomes.most_common()))
    return int(bool(outcomes["WRONG"] or outcomes["crashes"]))


if __name__ == "__main__":
    sys.exit(main())

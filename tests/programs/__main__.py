"""Run many programs: ``python -m tests.programs FIRST_SEED END_SEED``."""

import gc
import os
import sys
import traceback
from collections import Counter

os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
os.environ["WAVELET_RAISE_FAULTS"] = "1"

import torch

from wavelet.testing import as_large_model

from .program import Program, compare

torch.set_num_threads(2)
gc.freeze()  # or each collection after a failed attempt walks through all that was imported
outcomes = Counter()
with as_large_model():
    for seed in range(*map(int, sys.argv[1:])):
        try:
            outcomes[compare(seed)] += 1
        except Exception:
            outcomes["failed"] += 1
            print(f"FAILED {Program.of(seed)}\n{traceback.format_exc(-3)}", flush=True)
print(dict(outcomes))
sys.exit(outcomes["failed"] > 0)

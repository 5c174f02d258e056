"""Run many programs: ``python -m tests.programs FIRST_SEED END_SEED [FRONT_END ...]``.

Each program runs through all front ends that are named. Without any, the programs take the four in turn. The name
``evaluation`` runs them through `wavelet.Evaluator`, and ``launcher`` through those four unedited, under
`wavelet.patch`. The name ``optimize`` runs them in a plain loop with `wavelet.optimize`, and counts those that skip.
"""

import gc
import importlib
import logging
import os
import sys
import traceback
from collections import Counter, defaultdict

os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
os.environ["WAVELET_RAISE_FAULTS"] = "1"

import torch

from wavelet.testing import as_large_model

from .front_ends import front_end_of
from .program import Program
from .runs import compare_through

for name in ("lightning", "transformers"):  # before their loggers are silenced, and before the freeze
    importlib.import_module(f"wavelet.integrations.{name}")
for name in ("wavelet", "lightning", "lightning.pytorch", "lightning.pytorch.utilities.rank_zero", "transformers"):
    logging.getLogger(name).setLevel("ERROR")
torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "2")))
gc.freeze()  # or each collection after a failed attempt walks through all that was imported
first, end, *named = sys.argv[1:]
outcomes = defaultdict(Counter)
with as_large_model():
    for seed in range(int(first), int(end)):
        for front_end in named or [front_end_of(seed)]:
            try:
                outcomes[front_end][compare_through(front_end, seed)] += 1
            except Exception:
                outcomes[front_end]["failed"] += 1
                print(f"FAILED {front_end} {Program.of(seed)}\n{traceback.format_exc(-3)}", flush=True)
for front_end, counts in outcomes.items():
    print(front_end, dict(counts))
sys.exit(any(counts["failed"] for counts in outcomes.values()))

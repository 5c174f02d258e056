"""Run many cases: ``python -m tests.tape.rules FIRST_SEED END_SEED [PATTERN ...]``.

Each operator whose name matches a pattern, such as ``Tensor.mul`` or ``"*softmax"``, gets a case for each seed. Without
a pattern, all do. The operators that run on known values have names such as ``known:torch.sort``.
"""

import gc
import sys
from collections import Counter
from fnmatch import fnmatchcase

import torch

import wavelet
from wavelet.testing import as_large_model

from .comparison import compare
from .known_operators import operators_on_known_values
from .sides import Caller
from .subjects import all_subjects

torch.set_num_threads(1)
keeps_torch_patched = wavelet.optimize(Caller())
gc.freeze()
first, end, *patterns = sys.argv[1:]
counts = Counter()
with as_large_model():
    for subject in (*all_subjects(), *operators_on_known_values()):
        if patterns and not any(fnmatchcase(subject.name, pattern) for pattern in patterns):
            continue
        unanswered = subject.entries
        for seed in range(int(first), int(end)):
            try:
                answered = compare(subject, seed)
            except Exception as error:
                counts["failed"] += 1
                print(f"FAILED {subject.name} {seed}: {error}", flush=True)
            else:
                counts["answered by a rule" if answered else "left to torch"] += 1
                unanswered -= answered
        if unanswered:
            print(f"UNANSWERED {subject.name}: {sorted(unanswered)}", flush=True)
print(dict(counts))
sys.exit(counts["failed"] > 0)

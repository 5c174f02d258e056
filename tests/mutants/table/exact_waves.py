"""Mutants of what keeps code from seeing a gradient that is still arriving, or a weight whose update is pending."""

from ..mutant import Mutant

ARRIVAL = "exact_waves/arrival.py"
HOOK = "exact_waves/ddp_hook.py"
RULES = "exact_waves/rules.py"
STEPS = "exact_waves/steps.py"
LOOKUPS = "_utils/_torch/lookups.py"

TESTS = "tests/exact_waves"
HANDLER = f"{TESTS}/test_engine.py::test_a_signal_handler_sees_whole_updates_and_repeats_none"
HAZARDS = f"{TESTS}/test_like_ddp.py::test_the_main_hazards"
SCRIPTS = f"{TESTS}/test_scripts.py::test_the_main_steps"

MUTANTS = [
    Mutant("exact-waits", ARRIVAL, "object]] = [wait]", "object]] = [int]", HAZARDS),
    Mutant("exact-views", STEPS, "if any(found is None for found in others):", "if False:", HAZARDS),
    Mutant("exact-handlers", ARRIVAL, "with interrupts_later(), _lock, plain", "with _lock, plain", HANDLER),
    Mutant("exact-assigned-data", LOOKUPS, 'if name == "data":', "if False:", HAZARDS),
    Mutant("exact-optimizer", STEPS, "type(optimizer) not in SEPARABLE", "False", HAZARDS),
    Mutant("exact-hook", STEPS, "has_observed_step(optimizer, only_inside=True)", "False", HAZARDS),
    Mutant("exact-kept-state", STEPS, "for alias in found or ())", "for alias in ())", SCRIPTS),
    Mutant("exact-kept-gradient", ARRIVAL, "gradients if self._is_borrowed else ()", "()", SCRIPTS),
    Mutant("exact-overflow", RULES, "not all(math.isfinite(gradient.norm) for gradient in arriving) or ", "", SCRIPTS),
    Mutant("exact-same-norm", "exact_waves/norms.py", "if gradient not in _cuts_of:", "if True:", SCRIPTS),
    Mutant("exact-bucket-views", HOOK, "if viewed:", "if False:", SCRIPTS),
    Mutant("exact-unused", HOOK, "or version_of(weight.grad) == version:", "or False:", SCRIPTS),
    Mutant("exact-new-state", STEPS, 'torch.optim.SGD: {"momentum": "momentum_buffer"},', "", SCRIPTS),
    Mutant("exact-shared-state", STEPS, "num_owners[id(tensor)] > 1", "False", SCRIPTS),
]

"""Mutants of what keeps a script's step right under an update rule or a strategy."""

from ..mutant import Mutant

REQUEST = "integrations/updates/request.py"
STALE = "integrations/updates/stale.py"
STEP = "tests/integrations/updates/test_rules.py::test_the_script_keeps_its_step"

MUTANTS = [
    Mutant("script-newest", STALE, "self._withheld.withhold(weights)", "pass", f"{STEP}[read_after_each_step]"),
    Mutant(
        "script-writes",
        STALE,
        "distance = (new - old).abs()",
        "distance = 0",
        f"{STEP}[write_between_steps]",
    ),
    Mutant("script-changes", STALE, "own[index].add_(change)", "pass", f"{STEP}[write_before_a_step]"),
    Mutant("script-loaded-state", STALE, "self._rule.join_waves()", "pass", f"{STEP}[load_a_checkpoint]"),
    Mutant("script-overflow", REQUEST, "flag.copy_(has_overflow)", "flag.fill_(0)", f"{STEP}[use_a_scaler]"),
    Mutant(
        "script-fused-scale",
        "_utils/_torch/optimizers.py",
        "weight.grad.div_(scale.to(weight.device))",
        "pass",
        f"{STEP}[use_a_scaler_with_a_fused_step]",
    ),
    Mutant(
        "script-nested-step",
        "integrations/updates/hooks.py",
        "if self._after is None:",
        "if True:",
        f"{STEP}[step_with_a_subclass]",
    ),
    Mutant(
        "script-unseen-updates",
        REQUEST,
        "self._wrappers[wrapper].unseen_updates.are_found_in(wrapper)",
        "False",
        "tests/integrations/updates/test_failures.py::test_a_refusal_names_its_cause[by_hand]",
    ),
]

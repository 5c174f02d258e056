"""Mutants of the kernels for convolutional networks, and of the audit that judges their own results."""

from ..mutant import Mutant

OPERATORS = "optimizations/kernels/convolutional/operators.py"
ORIGINS = "optimizations/kernels/convolutional/origins.py"
ALGORITHMS = "devices/convolutional/algorithms.py"
TESTS = "tests/optimizations/kernels/convolutional/test_operators.py"
FUSED = f"{TESTS}::test_only_what_is_unchanged_becomes_one_node"
NOTICED = f"{TESTS}::test_a_forward_that_would_notice_them_runs_in_torch"
EARLY = f"{TESTS}::test_a_hook_or_a_write_before_a_fusion_only_prevents_that"
KERNEL_TESTS = "tests/devices/test_convolutional.py"
WRONG = "tests/optimizations/kernels/test_own_results.py::test_a_wrong_kernel_is_named_and_costs_only_its_feature"

MUTANTS = [
    Mutant("images-changed-result", ORIGINS, "version_of(tensor), ", "", f"{FUSED}[a changed result]"),
    Mutant("images-frozen-between", ORIGINS, "tensor.requires_grad, ", "", f"{FUSED}[frozen in between]"),
    Mutant(
        "images-overwritten-residual", OPERATORS, "if is_residual_kept and ", "if ", f"{FUSED}[an overwritten residual]"
    ),
    Mutant(
        "images-scaled-residual", OPERATORS, "if kwargs or len(args)", "if len(args)", f"{FUSED}[a scaled residual]"
    ),
    Mutant(
        "images-recomputed-residual",
        OPERATORS,
        "            origin = None",
        "            pass",
        f"{FUSED}[a residual without an activation]",
    ),
    Mutant("images-direct-access", OPERATORS, "self._ledger.note(Code.HOOK", "(Code.HOOK", f"{NOTICED}[a hook]"),
    Mutant("images-hooked-node", OPERATORS, "if shows_fused_node or ", "if ", f"{NOTICED}[a hook on the node]"),
    Mutant(
        "images-hooked-summand",
        OPERATORS,
        "if total is not normalized:",
        "if False:",
        f"{NOTICED}[a hook behind a sum]",
    ),
    Mutant(
        "images-early-hook",
        OPERATORS,
        "self._origins.clear()\n        shows",
        "shows",
        f"{EARLY}[with_an_early_hook-the user's]",
    ),
    Mutant(
        "images-early-write",
        OPERATORS,
        "self._origins.clear()\n        self._ledger",
        "self._ledger",
        f"{EARLY}[rounded_through_data-the user's]",
    ),
    Mutant("images-written-activation", OPERATORS, "(_FEATURE, output)", "(_FEATURE)", f"{NOTICED}[data]"),
    Mutant("images-assigned-values", OPERATORS, "(_FEATURE, values)", "(_FEATURE)", f"{NOTICED}[assigned data]"),
    Mutant(
        "images-written-input", OPERATORS, "(_FEATURE, images, ", "(_FEATURE, ", f"{NOTICED}[data behind a convolution]"
    ),
    Mutant(
        "images-own-gradient",
        OPERATORS,
        "self._ledger.stop(Code.OWN_BACKWARD",
        "(Code.OWN_BACKWARD",
        f"{NOTICED}[a gradient]",
    ),
    Mutant(
        "images-designed-filters",
        ALGORITHMS,
        " and not _is_designed(weight)",
        "",
        f"{KERNEL_TESTS}::test_filters_that_are_masked_or_count_pixels_get_an_exact_sum",
    ),
    Mutant(
        "images-wrong-result",
        "optimizations/kernels/own_results.py",
        "self._ledger.note_wrong_result(",
        "(",
        f"{WRONG}[winograd]",
    ),
    Mutant(
        "images-second-broadcast",
        "engine/runner/attempts/attempt_verifier.py",
        'raise Refused(Code.COMMUNICATES, f"the loss calls DDP',
        '(Code.COMMUNICATES, f"the loss calls DDP',
        "tests/optimizations/kernels/convolutional/test_ranks.py::test_a_second_call_gets_its_broadcast",
    ),
    Mutant(
        "images-second-call",
        "engine/runner/attempts/gradient.py",
        "self._verifier.require_nothing_to_broadcast()",
        "pass",
        "tests/optimizations/kernels/convolutional/test_ranks.py::test_a_second_call_gets_its_broadcast",
    ),
    Mutant(
        "images-both-modes",
        OPERATORS,
        "self._ledger.note(Code.BATCH_STATISTICS",
        "(Code.BATCH_STATISTICS",
        f"{NOTICED}[both modes]",
    ),
]

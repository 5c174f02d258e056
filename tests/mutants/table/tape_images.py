"""Mutants of what hides channels-last, and of what guards the fused nodes, in an optimized model."""

from ..mutant import Mutant

HIDDEN = "tape/images/hidden.py"
NODES = "tape/images/normalization_nodes.py"
NORMALIZATION = "tape/images/normalization.py"
SAFE = "tape/images/safe_operators.py"
EXPOSURE = "tests/tape/images/test_exposure.py"
GRADIENTS = "tests/tape/images/test_gradients.py"
FUSED = f"{EXPOSURE}::test_only_what_is_unchanged_is_fused"
WRITE = f"{EXPOSURE}::test_the_backward_sees_an_uncounted_write_where_torchs_does"
LATE = f"{GRADIENTS}::test_the_gradient_of_an_activation_can_be_asked_for_after_the_forward"

MUTANTS = [
    Mutant("hidden-gradient", HIDDEN, "values.register_hook(in_usual_order)", "pass", f"{LATE}[late_hook-first-ReLU]"),
    Mutant("hidden-bypass", NODES, "is_any_exposed or may", "may", f"{LATE}[retained-norm-ReLU]"),
    Mutant(
        "hidden-hooked-node",
        NODES,
        " or may_be_hooked(ctx)",
        "",
        f"{GRADIENTS}::test_a_hook_sees_and_changes_the_plain_loops_gradients[node-activation-SiLU]",
    ),
    Mutant(
        "hidden-taken-gradient",
        "tape/images/dispatch.py",
        "in_usual_order(results[place])",
        "results[place]",
        f"{LATE}[taken_with_the_weights-first-ReLU]",
    ),
    Mutant("hidden-relu-result", NODES, "= is_result_exposed or ", "= ", f"{WRITE}[in data-activation-ReLU-usual]"),
    Mutant(
        "hidden-saved-result",
        HIDDEN,
        "redirect_saved_result(values.grad_fn, values.detach())",
        "pass",
        f"{WRITE}[in data-activation-Tanh-usual]",
    ),
    Mutant("hidden-source", HIDDEN, "new = old.clone()", "pass", f"{WRITE}[in data-first-ReLU-channels-last]"),
    Mutant(
        "hidden-recomputation",
        HIDDEN,
        "self._recomputed_memory = old",
        "pass",
        f"{EXPOSURE}::test_a_recomputation_sees_an_uncounted_write",
    ),
    Mutant("hidden-dropped", HIDDEN, " and not self.is_saved and ", " and ", f"{FUSED}[two_readers]"),
    Mutant(
        "hidden-changed-result",
        SAFE,
        "first.origin, first.is_read = None,",
        "first.is_read =",
        f"{FUSED}[changed_result]",
    ),
    Mutant("hidden-scaled-residual", NORMALIZATION, "if kwargs or len", "if len", f"{FUSED}[scaled_residual]"),
    Mutant(
        "hidden-changed-operand",
        "tape/images/origins.py",
        " or origin.stamp != _stamp(origin.steps.operands())",
        "",
        f"{FUSED}[changed_residual]",
    ),
    Mutant(
        "hidden-ordinary-operand",
        SAFE,
        "if not other.requires_grad or not torch.is_grad_enabled():",
        "if True:",
        f"{FUSED}[ordinary_residual]",
    ),
    Mutant(
        "hidden-running-statistics",
        NODES,
        "return not running or ",
        "return True or ",
        f"{GRADIENTS}::test_a_backward_reads_the_running_statistics_as_they_are_then",
    ),
    Mutant(
        "hidden-in-a-block",
        "tape/images/operands.py",
        "return is_in_checkpoint() or (",
        "return (",
        f"{GRADIENTS}::test_a_block_is_recomputed_alike_after_a_hook_that_only_its_forward_had[first]",
    ),
]

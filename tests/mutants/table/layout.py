"""Mutants of what keeps channels-last from other code."""

from ..mutant import Mutant

KERNEL = "optimizations/kernels/channels_last.py"
NODES = "optimizations/kernels/layout/nodes.py"
TENSORS = "optimizations/kernels/layout/tensors.py"
REGISTRY = "optimizations/kernels/registry.py"
BOUNDARIES = "optimizations/skipping/boundaries.py"
TESTS = "tests/optimizations/kernels/layout/test_other_code.py"
USE = f"{TESTS}::test_a_use_gets_the_plain_loops_tensor"
OFF = f"{TESTS}::test_where_a_copy_cannot_help_the_layout_is_off"
ONCE = f"{TESTS}::test_a_backward_hook_runs_once_for_each_batch"
SAFE = "tests/optimizations/kernels/layout/test_safe.py::test_a_safe_operator_is_the_plain_loops"
BACKWARD = "tests/optimizations/kernels/test_channels_last.py::test_a_backward_gets_its_usual_layout"

MUTANTS = [
    Mutant("layout-other-operator", KERNEL, "self._private.restore(operands)", "pass", f"{USE}[a boolean mask]"),
    Mutant(
        "layout-first-operand",
        KERNEL,
        "if func in COMBINING or args[0] in self._private:",
        "if True:",
        f"{USE}[a sum in a slice]",
    ),
    Mutant(
        "layout-of-operand",
        KERNEL,
        "not all(map(has_usual_order, public))",
        "False",
        f"{USE}[an operand in that layout]",
    ),
    Mutant(
        "layout-asked-for",
        "devices/convolutional/safe.py",
        ' or "memory_format" in kwargs',
        "",
        f"{USE}[a layout of the user's]",
    ),
    Mutant("layout-out-of-reach", KERNEL, " and is_in_reach and ", " and ", f"{USE}[an alias of its apply]"),
    Mutant(
        "layout-tangents", KERNEL, "reason = against_image_kernels()", "reason = None", f"{USE}[a forward derivative]"
    ),
    Mutant("layout-dropout", KERNEL, "self._private.restore(args)", "pass", f"{USE}[dropout]"),
    Mutant(
        "layout-script",
        KERNEL,
        "noticing_scripts(self.restore)",
        "noticing_scripts(len)",
        f"{USE}[a scripted function]",
    ),
    Mutant(
        "layout-custom-function",
        BOUNDARIES,
        "self._channels_last.restore((args, kwargs))",
        "pass",
        f"{USE}[a custom function]",
    ),
    Mutant(
        "layout-kept",
        KERNEL,
        "self._private.restore_held(is_in_block=is_in_block)",
        "pass",
        f"{TESTS}::test_what_the_loss_keeps_or_returns_has_the_plain_loops_strides[usual]",
    ),
    Mutant("layout-one-image", KERNEL, "if 1 in images.shape and ", "if False and ", f"{SAFE}[F.batch_norm]"),
    Mutant(
        "layout-frozen-images",
        KERNEL,
        "if may_crash or ",
        "if ",
        f"{TESTS}::test_torchs_group_norm_gets_frozen_images_in_the_usual_layout",
    ),
    Mutant("layout-gradients", KERNEL, "self._nodes.enclose(graph())", "pass", f"{USE}[a custom function]"),
    Mutant(
        "layout-recomputed-gradients",
        BOUNDARIES,
        "if torch.is_grad_enabled():  # a recomputation",
        "if False:  # a recomputation",
        f"{BACKWARD}[that in a reentrant checkpoint]",
    ),
    Mutant(
        "layout-audited-hooks",
        "engine/runner/audit/runs.py",
        "model.has_only_detachable_hooks()",
        "False",
        f"{ONCE}[alone]",
    ),
    Mutant(
        "layout-compared-hooks",
        "engine/runner/audit/real_run.py",
        "model.has_only_detachable_hooks()",
        "False",
        f"{ONCE}[alone]",
    ),
    Mutant(
        "layout-paired-hooks",
        "engine/runner/model.py",
        "has_forward_hooks(module) or ",
        "",
        f"{ONCE}[beside a forward hook]",
    ),
    Mutant("layout-alias", KERNEL, "any(map(self._private.is_alias, public))", "False", f"{OFF}[Variable]"),
    Mutant(
        "layout-unseen-in-audit",
        KERNEL,
        " and _is_in_dispatch_mode()",
        " and False",
        f"{TESTS}::test_an_audit_notices_unseen_code_that_leaves_neither_a_node_nor_an_alias",
    ),
    Mutant("layout-parts", TENSORS, "in entry.parts:", "in ():", f"{USE}[a write to a part]"),
    Mutant(
        "layout-earlier-alias",
        "optimizations/uncounted_writes.py",
        "storage in self._accessed",
        "False",
        f"{OFF}[an earlier alias]",
    ),
    Mutant("layout-hook", NODES, " or number in self._hooked", "", f"{USE}[a late hook]"),
    Mutant("layout-hooked-node", NODES, "if is_on_node:", "if False:", f"{USE}[a hook on a node]"),
    Mutant("layout-hooked-leaf", NODES, "has_gradient_hooks(graph.leaves[node])", "False", f"{USE}[a hook on a leaf]"),
    Mutant(
        "layout-unseen-reader",
        KERNEL,
        "self._ledger.stop(Code.HIDDEN_CODE",
        "(Code.HIDDEN_CODE",
        f"{OFF}[an extension]",
    ),
    Mutant(
        "layout-unseen-code",
        KERNEL,
        "self._ledger.note(Code.HIDDEN_CODE",
        "(Code.HIDDEN_CODE",
        f"{TESTS}::test_an_audit_notices_unseen_code_that_leaves_neither_a_node_nor_an_alias",
    ),
    Mutant(
        "layout-own-gradient", KERNEL, "self._ledger.stop(Code.OWN_BACKWARD", "(Code.OWN_BACKWARD", f"{OFF}[a gradient]"
    ),
    Mutant("layout-uncounted-write", REGISTRY, "ledger.stop(", "(", f"{OFF}[a changed input]"),
    Mutant("layout-saved-result", TENSORS, "old_storage() is not None or ", "", f"{OFF}[a changed result]"),
    Mutant("layout-recomputed-result", TENSORS, " or self._is_in_block", "", f"{OFF}[that in a checkpoint]"),
    Mutant(
        "layout-misread-reference",
        "safety/checks/sandbox.py",
        "if may_be_misread else",
        "if False else",
        f"{TESTS}::test_an_audit_of_one_image_passes_where_torchs_own_backward_is_wrong",
    ),
]

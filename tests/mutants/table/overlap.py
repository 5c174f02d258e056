"""Mutants of overlapping the whole batches of one update."""

from ..mutant import Mutant

HAZARDS = "waves/overlap/hazards.py"
BATCHES = "engine/synchronous/overlap/batches.py"
AUDIT = "engine/synchronous/overlap/audit.py"
VERIFIER = "engine/runner/attempts/attempt_verifier.py"
CUDA = "devices/cuda.py"

TESTS = "tests/engine/synchronous/overlap"
GUARDS = f"{TESTS}/test_guards.py"
DISTURBS = f"{GUARDS}::test_a_forward_that_would_disturb_the_backward"
CARRIED = f"{GUARDS}::test_a_write_to_a_state_that_is_carried_over"
ORDERED = f"{TESTS}/test_streams.py::test_everything_is_ordered[native]"
VALLEY = f"{TESTS}/test_memory.py::test_two_waves_stay_within_a_quarter_above_one"

MUTANTS = [
    Mutant("overlap-any-hazard", HAZARDS, "raise Refused(", "Refused(", f"{DISTURBS}[runs_a_backward]"),
    Mutant("overlap-hook", HAZARDS, "if func in _ON_ANY_TENSOR:", "if False:", f"{DISTURBS}[hooks_an_activation]"),
    Mutant(
        "overlap-freezing", HAZARDS, "if func in _ON_PARAMETERS and", "if False and", f"{DISTURBS}[freezes_for_a_while]"
    ),
    Mutant(
        "overlap-write",
        HAZARDS,
        "if is_write(func, kwargs) or func",
        "if func",
        f"{DISTURBS}[writes_through_data]",
    ),
    Mutant("overlap-numpy", HAZARDS, "if not storage.resizable():", "if False:", f"{DISTURBS}[writes_through_numpy]"),
    Mutant("overlap-statistics", HAZARDS, "list(saved.statistics)", "[]", f"{DISTURBS}[trains_then_evaluates]"),
    Mutant(
        "overlap-max-norm",
        HAZARDS,
        "if func in _MAY_RENORMALIZE and",
        "if False and",
        f"{GUARDS}::test_an_embedding_that_renormalizes_its_weight",
    ),
    Mutant(
        "overlap-version",
        HAZARDS,
        "version_of(parameter) != version",
        "False",
        f"{GUARDS}::test_a_write_to_a_parameter_that_no_call_shows",
    ),
    Mutant(
        "overlap-caught",
        "safety/checks/operator_observer.py",
        "self._refusal = error.refusal",
        "error.refusal",
        f"{DISTURBS}[catches_the_refusal]",
    ),
    Mutant(
        "overlap-parameter",
        BATCHES,
        "changes.require_same_parameters()",
        "pass",
        f"{DISTURBS}[moves_a_teacher]",
    ),
    Mutant("overlap-obstacle", BATCHES, "raise Refused(*obstacle", "Refused(*obstacle", f"{DISTURBS}[recomputes]"),
    Mutant(
        "overlap-verify",
        BATCHES,
        "attempt.verify()",
        "pass",
        f"{GUARDS}::test_a_gradient_at_the_padding_repeats_all_batches",
    ),
    Mutant(
        "overlap-new-line",
        "engine/synchronous/overlap/overlapper.py",
        "refuses_new_program=choice.program is not None",
        "refuses_new_program=False",
        f"{GUARDS}::test_a_new_line_is_audited_before_it_counts",
    ),
    Mutant(
        "overlap-audit",
        AUDIT,
        "raise Refused(Code.DIFFERENT_RESULT",
        "Refused(Code.DIFFERENT_RESULT",
        f"{GUARDS}::test_the_audit_finds_what_no_guard_does",
    ),
    Mutant(
        "overlap-not-finite",
        AUDIT,
        "raise Refused(Code.NOT_AUDITED",
        "Refused(Code.NOT_AUDITED",
        f"{GUARDS}::test_a_pair_that_is_not_finite_permits_nothing",
    ),
    Mutant(
        "overlap-memory",
        "waves/overlap/valley.py",
        "if not is_within():",
        "if True:\n            return\n        else:",
        VALLEY,
    ),
    Mutant(
        "overlap-chunks",
        "waves/backward.py",
        " and self._repeated.isdisjoint(map(id, weight.parameters))",
        "",
        f"{TESTS}/test_memory.py::test_no_helper_gets_a_chunk_of_a_weight_with_several",
    ),
    Mutant(
        "overlap-data",
        HAZARDS,
        " or func in _AS_GOOD_AS_WRITES:",
        ":",
        f"{DISTURBS}[replaces_the_data_of_a_tensor]",
    ),
    Mutant(
        "overlap-weights",
        HAZARDS,
        "self._storages.update(storages_of(saved.parameters))",
        "pass",
        f"{GUARDS}::test_a_write_to_a_weight_outside_the_model_that_begins_inside_a_call",
    ),
    Mutant(
        "overlap-earlier-graph",
        BATCHES,
        "raise Refused(*_EARLIER",
        "Refused(*_EARLIER",
        f"{GUARDS}::test_batches_that_bring_a_graph_of_their_own",
    ),
    Mutant(
        "overlap-own-weights",
        HAZARDS,
        "if not storages.isdisjoint(self._weights):",
        "if False:",
        f"{GUARDS}::test_no_audit_writes_to_a_weight_through_numpy",
    ),
    Mutant(
        "overlap-activations",
        HAZARDS,
        "for tensor in saved.activations:",
        "for tensor in (tensor for tensor in saved.activations if tensor.grad_fn is None):",
        f"{CARRIED}[index]",
    ),
    Mutant(
        "overlap-inplace-option",
        "model/writes.py",
        'if func in WRITERS or kwargs.get("inplace"):',
        "if func in WRITERS:",
        f"{CARRIED}[inplace=True]",
    ),
    Mutant(
        "overlap-operators",
        HAZARDS,
        "self._require_unread(storages_of(_implicitly_written(func, args, kwargs)))",
        "pass",
        f"{CARRIED}[operator]",
    ),
    Mutant("overlap-norms", HAZARDS, "func in _NORMS or ", "", f"{DISTURBS}[scales_by_running_statistics]"),
    Mutant(
        "overlap-audit-integers",
        AUDIT,
        "else buffer.double()",
        "else buffer",
        f"{GUARDS}::test_the_audit_finds_a_forward_that_reads_what_the_backward_before_it_writes[buffers]",
    ),
    Mutant(
        "streams-saved",
        CUDA,
        "_record_stream(tensors, torch.cuda.current_stream(self._device))",
        "pass",
        f"{TESTS}/test_streams.py::test_no_forward_takes_the_memory_of_a_cached_table_that_a_backward_reads",
    ),
    Mutant("streams-additions", CUDA, "self.follow(self._last_additions.get(id(leaf)))", "pass", ORDERED),
    Mutant("streams-forwards", CUDA, "self.follow(self._last_forward)", "pass", ORDERED),
    Mutant("streams-end", CUDA, "self._streams[0].wait_stream(self._streams[1])", "pass", ORDERED),
]

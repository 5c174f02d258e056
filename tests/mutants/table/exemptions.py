"""The refusal sites that need no mutant, since the gradient is right without them."""

from ..mutant import Exemption

SAVES_TIME = "It only saves time."
BOUNDS_MEMORY = "It only bounds memory."
REPORTS = "It only reports a decision that was made before it."
AS_RELEASED = "It repeats the choice of an earlier release, so that a resumed run has the same bits."

SKIPPER = "optimizations/skipping/skipper.py"
CHECK = "optimizations/microbatches/check.py"
SPLITTER = "optimizations/microbatches/splitter.py"
SPLITS = "engine/runner/choosing/split_chooser.py"
CHOOSER = "engine/runner/choosing/chooser.py"
SHARDED = "engine/synchronous/ranks/sharded.py"
RELEASED = "engine/runner/choosing/released.py"
PLANNER = "engine/runner/budget/planner.py"
INDEPENDENCE = "engine/runner/inside/independence.py"
SIZES = "engine/runner/inside/sizes.py"

EXEMPTIONS = [
    Exemption("engine/synchronous/overlap/overlapper.py", "raise error", "only the tests ask for a fault to be raised"),
    Exemption(SKIPPER, "raise Refused(Code.TOO_SMALL", SAVES_TIME),
    Exemption(SKIPPER, "raise Refused(*_why_too_little", SAVES_TIME),
    Exemption(
        "optimizations/skipping/operators.py",
        "self.ledger.stop(Code.READS_PADDING, NEEDS_SKIPPED)",
        "It keeps the budget. Without it torch computes the operator, and the backward verifies the padding.",
    ),
    Exemption(
        "safety/checks/sandbox.py",
        "raise Refused(*self._refusal)\n\n",
        "The sandbox raises again as it ends. This keeps a collective from waiting for ranks that are not checking.",
    ),
    Exemption(
        "optimizations/microbatches/matching.py",
        "raise Refused(*RANDOM_DATA)",
        "The next statement refuses too. This one only names the cause.",
    ),
    Exemption(
        "optimizations/microbatches/matching.py",
        "if size < ZERO:",
        "The next statements refuse too. This one only makes the refusal temporary.",
    ),
    Exemption(SPLITTER, "Split.whole(rows.batch, NOT_FASTER)", SAVES_TIME),
    Exemption(SPLITTER, "if objection and not request.needs_check(objection):", SAVES_TIME),
    Exemption(SPLITTER, "keep_whole(objection)\n        return Split.whole(rows.batch, objection)", SAVES_TIME),
    Exemption(SKIPPER, "raise Refused(*refusal) from None", "It saves an audit, whose attempt would fail alike."),
    Exemption(
        "engine/runner/audit/auditor.py", "BatchChoice.plain(", "It is what an audit compares, and never counts."
    ),
    Exemption(
        SPLITTER,
        "Split.whole(rows.batch, pause)",
        "It only saves the time of attempts that are likely to fail their verification.",
    ),
    Exemption(
        SPLITTER,
        "Split.whole(rows.batch, _TOO_FEW)",
        "Such a batch has no two microbatches. It decides nothing about a split that could run.",
    ),
    Exemption(SPLITTER, "Split.whole(rows.batch, verdict.refusal or", REPORTS),
    Exemption(SPLITTER, "Split.whole(rows.batch, _UNDECIDED)", REPORTS),
    Exemption(
        "optimizations/microbatches/retry.py",
        "raise fault",
        "It raises a fault for tests. Otherwise the batch runs plainly.",
    ),
    Exemption("engine/runner/choosing/choice.py", "Split.whole(batch, refusal), schedules", REPORTS),
    Exemption("engine/runner/choosing/choice.py", "Split.whole(batch, refusal), schedule,", REPORTS),
    Exemption(CHOOSER, "BatchChoice.shortcut(context.batch, refusal)", SAVES_TIME),
    Exemption(SPLITS, "Split.whole(batch, fast_path_refusal or _NOT_WANTED)", "It follows the options."),
    Exemption(
        SPLITS,
        "return Split.whole(batch, refusal), verdict",
        "It only returns early. The same refusal keeps the batch whole further down.",
    ),
    Exemption(SPLITS, "Split.whole(batch, rows)", REPORTS),
    Exemption(SPLITS, "Split.whole(batch, _CASTS)", BOUNDS_MEMORY),
    Exemption("engine/runner/audit/runs.py", "results.require_complete()", "Reading an output raises it too."),
    Exemption(SHARDED, "BatchChoice.plain(self._context.batch, refusal)", REPORTS),
    Exemption(RELEASED, "if not context.is_last or", AS_RELEASED),
    Exemption(RELEASED, "if count < 2:", AS_RELEASED),
    Exemption(SHARDED, "Split.whole(self._context.batch, self._why_not_split)", REPORTS),
    Exemption("engine/runner/budget/plain_loop.py", "Split.whole(context.batch, FITS)", BOUNDS_MEMORY),
    Exemption(PLANNER, "raise Refused(*(FITS", REPORTS),
    Exemption("engine/runner/audit/comparison.py", "model, self.baseline, choice)", BOUNDS_MEMORY),
    Exemption("engine/runner/audit/comparison.py", "model, baseline, choice)", BOUNDS_MEMORY),
    Exemption("engine/runner/budget/gating.py", "raise Refused(Code.NEW_PATH", BOUNDS_MEMORY),
    Exemption(INDEPENDENCE, "raise Refused(Code.MORE_MEMORY", BOUNDS_MEMORY),
    Exemption(INDEPENDENCE, "raise Refused(*TWO_DO_NOT_FIT)", BOUNDS_MEMORY),
    Exemption(INDEPENDENCE, "raise Refused(*EARLIER_GRAPH)", REPORTS),
    Exemption(SIZES, 'samples does not fit")\n        can_overlap', BOUNDS_MEMORY),
    Exemption(SIZES, "if largest > self.room:", BOUNDS_MEMORY),
]

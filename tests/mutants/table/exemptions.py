"""The refusal sites that need no mutant, since the gradient is right without them."""

from ..mutant import Exemption

SAVES_TIME = "It only saves time."
BOUNDS_MEMORY = "It only bounds memory."
REPORTS = "It only reports a decision that was made before it."

EXEMPTIONS = [
    Exemption("waves/skipping/skipper.py", "raise Unchecked(TOO_SMALL_TO_SKIP)", SAVES_TIME),
    Exemption("waves/skipping/skipper.py", 'raise Inconclusive("too few tokens', SAVES_TIME),
    Exemption(
        "waves/skipping/operators.py",
        "self.ledger.stop(READS_PADDING)",
        "It keeps the budget. Without it torch computes the operator, and the backward verifies the padding.",
    ),
    Exemption(
        "waves/microbatches/check.py",
        'raise Inconclusive("the gradient or loss of',
        "The next statement refuses too. This one only makes the refusal temporary.",
    ),
    Exemption("waves/microbatches/splitter.py", "Split.whole(rows.batch, NOT_FASTER)", SAVES_TIME),
    Exemption("waves/microbatches/splitter.py", "Split.whole(rows.batch, TOO_SMALL)", SAVES_TIME),
    Exemption(
        "waves/microbatches/splitter.py",
        "Split.whole(rows.batch, verdict.setback)",
        "It only saves the time of attempts that are likely to fail their verification.",
    ),
    Exemption(
        "waves/microbatches/splitter.py",
        '"the batch has too few samples',
        "Such a batch has no two microbatches. It decides nothing about a split that could run.",
    ),
    Exemption("waves/microbatches/splitter.py", "Split.whole(rows.batch, verdict.refusal or", REPORTS),
    Exemption("engine/synchronous/chooser.py", "Split.whole(batch, reason), schedules", SAVES_TIME),
    Exemption(
        "engine/synchronous/chooser.py",
        "return Split.whole(batch, refusal), verdict",
        "It only returns early. The same refusal keeps the batch whole further down.",
    ),
    Exemption("engine/synchronous/chooser.py", "Split.whole(batch, rows)", REPORTS),
    Exemption("engine/synchronous/chooser.py", "Split.whole(batch, _CASTS)", BOUNDS_MEMORY),
    Exemption(
        "engine/synchronous/runner.py", "raise fault", "It raises a fault for tests. Without it the batch runs plainly."
    ),
    Exemption("engine/synchronous/runner.py", "raise error from retry.cause", BOUNDS_MEMORY),
    Exemption(
        "engine/synchronous/sharded.py",
        "raise Inconclusive(_ELSEWHERE)",
        "It keeps the collectives of a check in step. The ranks vote again before any of them skips.",
    ),
    Exemption("engine/synchronous/sharded.py", "Split.whole(batch, reason or", REPORTS),
    Exemption(
        "engine/synchronous/sharded.py",
        "Split.whole(batch, _SKIPS)",
        "It describes the batch for the check of skipping, and refuses nothing.",
    ),
    Exemption(
        "engine/synchronous/released.py",
        "Split.whole(batch, _REASON)",
        "It repeats the choice of an earlier release, so that a resumed run has the same bits.",
    ),
    Exemption("engine/synchronous/budget/planner.py", "raise error\n", BOUNDS_MEMORY),
    Exemption("engine/synchronous/inside/independence.py", 'raise Unchecked("its outputs take about', BOUNDS_MEMORY),
    Exemption("engine/synchronous/inside/independence.py", 'raise Unchecked("two of its samples', BOUNDS_MEMORY),
    Exemption(
        "engine/synchronous/inside/sizes.py",
        'raise Unchecked("one of its samples does not fit")\n        can_overlap',
        BOUNDS_MEMORY,
    ),
    Exemption("engine/synchronous/inside/sizes.py", "if largest > self.room:", BOUNDS_MEMORY),
]

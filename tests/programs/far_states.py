"""Giving some programs state beyond the limits of `Reach`, which the launcher and evaluation must get right."""

import random

from tests.support.far_state import READ, WRITTEN

KINDS = {name: make for name, make in (WRITTEN | READ).items() if name != "first_import"}
"""The two sides of a comparison would share the module of that one."""
SHARE_OF_PROGRAMS = 0.2
"""Most such programs run plainly, and so test nothing else."""


class FarState:
    """The loss uses it from a seeded step on. The loss has the code for that from its start, or gets it only then."""

    def __init__(self, seed, num_steps, *, is_allowed):
        draw = random.Random(f"far state {seed}")
        is_used = is_allowed and draw.random() < SHARE_OF_PROGRAMS
        self._name = draw.choice(list(KINDS)) if is_used else None
        self._first_step = draw.choice([0, draw.randrange(num_steps)])
        self._comes_late = draw.random() < 0.5
        self._use, self.read = KINDS[self._name]() if is_used else (None, list)

    def __str__(self):
        return f"{self._name} from step {self._first_step}"

    def begin(self, step, loss):
        """Prepare the loss for a step."""
        has_begun, use = step >= self._first_step, self._use
        if use is not None and (has_begun or not self._comes_late):
            loss.far_state = lambda numbers: has_begun and use(numbers)

"""How much each part of a batch counts, under a rule that sums the gradients of all waves."""

from __future__ import annotations


class PartWeights:
    """Weighs the parts of one batch, in their order.

    A batch counts by its samples, and its parts among each other by their targets. Those of the later ones are not
    known when the first is summed: beside other batches it cannot be weighed anew, so there all count by samples.

    Args:
        num_parts: how many have any samples.
        is_alone: whether the batch is the first of its update.
    """

    def __init__(self, num_parts: int, *, is_alone: bool) -> None:
        self.is_divided = num_parts > 1
        self._is_alone = is_alone
        self._parts_left = num_parts
        self._samples_of_targets = 0, 0.0  # in the first part that has any

    def weigh(self, given: float | None, targets: float | None, samples: int | None) -> tuple[float | None, int | None]:
        """Return the weight of the next part, and the number of samples that it stands for.

        Args:
            given: the ``"weight"`` that its loss has returned, if any.
            targets: of its cross-entropy, if the loss is one.
            samples: in it, if they can be told apart.
        """
        if given is not None:
            return given, None
        if not self.is_divided or targets is None or samples is None:
            return samples, None
        if not self._is_alone:
            return samples if targets else 0.0, None
        self._parts_left -= 1
        if targets and not self._samples_of_targets[1]:
            self._samples_of_targets = samples, targets
        first, its_targets = self._samples_of_targets
        if targets:
            return targets * first / its_targets, samples
        return 0.0 if self._parts_left or its_targets else samples, samples  # or a batch without any makes no update

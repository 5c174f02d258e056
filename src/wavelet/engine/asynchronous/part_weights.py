"""Computes the weight of each part of a batch, under an update rule that sums the gradients of all waves."""


class PartWeights:
    """Weights the parts of one batch, in their order.

    A batch is weighted by its number of samples, and its parts relative to each other by their numbers of cross-entropy
    targets. The later parts' targets are unknown when the first part's gradient is accumulated, so the sum must be
    rescaled at the end. That is impossible once it also holds other batches, so with gradient accumulation the parts
    are weighted by their sample counts.

    Args:
        num_parts: The number of non-empty parts.
        is_alone: Whether the batch is the first of its update.
    """

    def __init__(self, num_parts: int, *, is_alone: bool) -> None:
        self.is_divided = num_parts > 1
        self._is_alone = is_alone
        self._parts_left = num_parts
        self._first_counts = 0, 0.0  # the samples and targets of the first part that has targets

    def weigh(self, given: float | None, targets: float | None, samples: int | None) -> tuple[float | None, int | None]:
        """Return the next part's weight, and its number of samples if that weight comes from targets, or else None.

        Args:
            given: The ``"weight"`` that the loss function returned, if any.
            targets: The part's number of targets, if its loss is a cross-entropy.
            samples: The part's number of samples, if it is known.
        """
        if given is not None:
            return given, None
        if not self.is_divided or targets is None or samples is None:
            return samples, None
        if not self._is_alone:
            return samples if targets else 0.0, None
        self._parts_left -= 1
        if targets and not self._first_counts[1]:
            self._first_counts = samples, targets
        first_samples, first_targets = self._first_counts
        if targets:
            return targets * first_samples / first_targets, samples
        # If no part has targets, the last counts by its samples, so that the batch still makes an update.
        return 0.0 if self._parts_left or first_targets else samples, samples

"""What a script's update has been, for the summary. This file does not import torch."""

from collections import Counter
from dataclasses import dataclass, field

_MAX_CAUSES = 3
"""How many causes are printed, so that the summary stays a few lines long."""


@dataclass
class UpdateCounts:
    """The counts of one request for an update rule or a strategy.

    Attributes:
        method: The rule and the exchange, as a phrase.
        num_steps: The optimizer steps that have used it.
        overlapped: The steps whose update went on beside the next batch.
        waited: How many others a further batch has followed, for each line that has waited for them.
    """

    method: str
    num_steps: int = 0
    overlapped: int = 0
    waited: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        if not self.num_steps:
            return f"Update: no optimizer has stepped with {self.method}"
        lines = [f"Update: not DDP's, but {self.method}, in {self.num_steps:,} steps"]
        if self.overlapped or self.waited:
            lines.append(f"  {self.overlapped:,} overlapped the next batch")
        causes = self.waited.most_common(_MAX_CAUSES)
        lines += (f"  {count:,} did not, since {line} has used the newest weights" for line, count in causes)
        return "\n".join(lines)

"""Prints which classes a classifier gets wrong."""

from wavelet._utils.text.tables import Table, ratio, show
from wavelet._utils.text.terminal import printable
from wavelet.jobs.confusions import ConfusionMatrix


def show_class_errors(matrix: ConfusionMatrix, max_rows: int) -> None:
    """Print the worst classes and the most frequent confusions."""
    scores, confusions = matrix.class_scores(), matrix.confusions()
    if not confusions:
        return
    numbers = "examples", "precision", "recall", "F1"
    table = Table("The worst classes", ("class", *numbers), numbers=numbers)
    for score in scores[:max_rows]:
        table.row(printable(score.label), f"{score.examples:,}", *map(ratio, (score.precision, score.recall, score.f1)))
    show(table)

    sizes = {score.label: score.examples for score in scores}
    table = Table("The most frequent confusions", ("class", "taken for", "examples"), numbers=("examples",))
    for label, predicted, count in confusions[:max_rows]:
        table.row(printable(label), printable(predicted), f"{count:,} of {sizes[label]:,}")
    show(table)

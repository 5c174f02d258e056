"""Plots the training loss of a run over its steps, with its validations."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from wavelet.tools.report.style import Colours, axis, layout, plain, rounded

_MAX_POINTS = 1000  # about one for each pixel


class Losses(NamedTuple):
    """The losses of a run, by the step."""

    training: Mapping[int, float]
    validation: Mapping[int, float]

    @property
    def steps_per_point(self) -> int:
        """How many training losses the curve averages."""
        return max(1, math.ceil(len(self.training) / _MAX_POINTS))


def loss_figure(losses: Losses, colours: Colours) -> dict[str, Any]:
    """Draw the training loss as a line, and each validation as a mark. A loss that is not finite leaves a gap."""
    from plotly import graph_objects as go

    steps, size = list(losses.training), losses.steps_per_point
    groups = (steps[start : start + size] for start in range(0, len(steps), size))
    means = {group[-1]: sum(losses.training[step] for step in group) / len(group) for group in groups}
    figure = go.Figure()
    for name, points, mode, marker in (
        ("training", means, "lines+markers", {"color": colours.wave(0), "size": 3}),
        ("validation", losses.validation, "markers", {"color": colours.wave(1), "size": 11}),
    ):
        heights = [rounded(loss) if math.isfinite(loss) else None for loss in points.values()]
        figure.add_trace(go.Scatter(x=list(points), y=heights, name=name, mode=mode, marker=marker))
    figure.update_layout(layout(colours, height=320), dragmode=False)
    axes = axis(colours) | {"fixedrange": True, "zeroline": False}
    figure.update_xaxes(axes, title="step")
    figure.update_yaxes(axes, title="loss")
    return plain(figure)
